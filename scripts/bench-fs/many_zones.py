"""Measures what idle zones cost three members, and creates in several zones at once and beside idle ones."""

import argparse
import os
import statistics
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from workspaces.lab import SCRATCH_VARIABLE, Failure, Word, daemon, isolate, run
from workspaces.report import write_report
from workspaces.table import Table, verdict

MEMBERS = 3
FIRST_PORT = 7420
MODES = ["strong", "fast", "eventual"]
BUSY_ZONES = 8
PARALLEL_JOINS = 8
RUNS = 3
MEMORY_MIB = 256
# A dormant zone has closed its connections and returned their memory by then.
SETTLE_S = 60
WATCH_S = 15


@dataclass(frozen=True)
class Member:
    point: Path
    data: Path
    pid: int

    def status(self, key: str) -> int:
        lines = Path(f"/proc/{self.pid}/status").read_text().splitlines()
        return next(int(line.split()[1]) for line in lines if line.startswith(f"{key}:"))

    def descriptors(self) -> int:
        return len(os.listdir(f"/proc/{self.pid}/fd"))

    def cpu_s(self) -> float:
        fields = Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def disk_mib(self) -> float:
        blocks = 0
        for path in self.data.rglob("*"):
            with suppress(FileNotFoundError):
                blocks += path.lstat().st_blocks
        return blocks / 2048


def add_zones(program: Path, members: list[Member], modes: dict[str, str]) -> list[Path]:
    """Makes a zone of each name and mode, with one file. Returns their directories on the first member."""

    def add(name: str) -> Path:
        shared = members[0].point / name
        shared.mkdir()
        invitation = run(program, "share", shared, "--mode", modes[name])
        for member in members[1:]:
            invitation = invitation or run(program, "zone", "invite", name, "--mount", members[0].point)
            run(program, "join", invitation.strip(), member.point / name)
            invitation = ""
        (shared / "file").write_text(name)
        return shared

    with ThreadPoolExecutor(PARALLEL_JOINS) as pool:
        return list(pool.map(add, modes))


def create_rate(zones: list[Path], seconds: float) -> float:
    """The creates per second, in total, of one writer in each of `zones`. It is the median of several runs."""

    def create(zone: Path) -> int:
        directory = tempfile.mkdtemp(dir=zone)
        until = time.monotonic() + seconds
        count = 0
        while time.monotonic() < until:
            os.close(os.open(f"{directory}/{count}", os.O_CREAT | os.O_WRONLY))
            count += 1
        return count

    rates = []
    with ThreadPoolExecutor(len(zones)) as pool:
        for _ in range(RUNS):
            started = time.monotonic()
            rates.append(sum(pool.map(create, zones)) / (time.monotonic() - started))
    return statistics.median(rates)


def idle_cost(members: list[Member], zones: int, disk_before_mib: list[float]) -> Table:
    before = [member.cpu_s() for member in members]
    time.sleep(WATCH_S)
    cpu = max(member.cpu_s() - start for member, start in zip(members, before, strict=True)) / WATCH_S
    memory_mib = max(member.status("VmRSS") for member in members) / 1024
    threads = max(member.status("Threads") for member in members)
    disk_mib = max(member.disk_mib() - start for member, start in zip(members, disk_before_mib, strict=True)) / zones
    table = Table(f"{zones} idle zones, of all modes")

    def add(row: str, worst: str, target: str, is_met: bool) -> None:
        table.notes[row, "worst member"] = worst
        table.notes[row, "target"] = f"{target}, {verdict(is_met)}"

    add("resident memory", f"{memory_mib:.0f} MiB", f"{MEMORY_MIB} MiB", memory_mib <= MEMORY_MIB)
    add("threads", str(threads), "under 100", threads < 100)
    add("share of a core", f"{cpu:.1%}", "under 2%", cpu < 0.02)
    add("disk for each zone", f"{disk_mib:.2f} MiB", "under 1 MiB", disk_mib < 1)
    table.notes["descriptors", "worst member"] = str(max(member.descriptors() for member in members))
    return table


def measure(program: Path, members: list[Member], zones: int, seconds: float) -> list[Table]:
    busy = add_zones(program, members, {"busy0": "strong"})
    alone = create_rate(busy, seconds)
    together = create_rate(busy * BUSY_ZONES, seconds)
    busy += add_zones(program, members, {f"busy{number}": "strong" for number in range(1, BUSY_ZONES)})
    apart = create_rate(busy, seconds)

    disk_before_mib = [member.disk_mib() for member in members]
    add_zones(program, members, {f"idle{number}": MODES[number % len(MODES)] for number in range(zones)})
    print(f"  made {zones} zones; waiting until they are dormant", file=sys.stderr)
    time.sleep(SETTLE_S)
    idle = idle_cost(members, zones, disk_before_mib)
    print(idle.markdown(), flush=True)
    beside = create_rate(busy[:1], seconds)

    creates = Table("Creates in strong zones")
    rows = {
        "one writer in the only zone": alone,
        f"one writer beside {zones} idle zones": beside,
        f"{BUSY_ZONES} writers in {BUSY_ZONES} zones": apart,
        f"{BUSY_ZONES} writers in the only zone": together,
    }
    for row, rate in rows.items():
        creates.notes[row, "in total"] = f"{rate:.0f}/s"
        creates.compare(row, "against the first row", rate, alone, None)
    print(creates.markdown(), flush=True)
    return [idle, creates]


def main() -> int:
    target = Path(os.environ.get("CARGO_TARGET_DIR") or "target")
    parser = argparse.ArgumentParser(prog="scripts/bench --many-zones", description="Needs root. Prints Markdown.")
    parser.add_argument("--zones", type=int, default=300, help="idle zones (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=1.5, help="of each run of creates (default: %(default)s)")
    parser.add_argument("--bin", type=Path, default=target / "release/nexus-fuse", help="the program (default: %(default)s)")
    parser.add_argument("--dir", type=Path, default=Path("/var/tmp"), help="for temporary files (default: %(default)s)")
    parser.add_argument("--markdown", type=Path, metavar="FILE", help="also write a report for --page")
    flags = parser.parse_args()
    if flags.zones < 1 or flags.seconds <= 0:
        parser.error("--zones and --seconds must be positive")
    if not flags.bin.is_file():
        parser.error(f"{flags.bin} does not exist: build it, or give --bin")
    if os.geteuid() != 0:
        parser.error("mounting needs root")
    if SCRATCH_VARIABLE not in os.environ:
        return isolate(flags.dir.resolve())

    for name in list(os.environ):
        if name.startswith("NEXUS_") and name != SCRATCH_VARIABLE:
            del os.environ[name]
    program = flags.bin.resolve()
    run("ip", "link", "set", "lo", "up")
    with ExitStack() as daemons:
        members = []
        for number in range(MEMBERS):
            home = Path(os.environ[SCRATCH_VARIABLE]) / str(number)
            (home / "mount").mkdir(parents=True)
            words: list[Word] = ["mount", home / "mount", "--data", home / "data", "--foreground", "--config", "/dev/null"]
            words += ["--listen", f"127.0.0.1:{FIRST_PORT + number}", "--memory", f"{MEMORY_MIB}M"]
            process = daemons.enter_context(daemon(home / "log", "mounted at ", program, *words))
            members.append(Member(home / "mount", home / "data", process.pid))
        tables = measure(program, members, flags.zones, flags.seconds)
    if flags.markdown:
        write_report(flags.markdown, Path(os.environ[SCRATCH_VARIABLE]), tables, failures=[])
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (Failure, OSError) as error:
        sys.exit(f"FAILED: {error}")
