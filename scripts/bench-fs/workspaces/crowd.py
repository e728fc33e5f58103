"""Mounts many branches of one server, each with a delegation, and has some of their clients work at once."""

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from . import hub
from .lab import Failure, Lab, fsync
from .table import Table, verdict

MAX_MEMORY_MIB = 1024
FILE_BYTES = 64 << 10
FILES_PER_FSYNC = 50
PARALLEL_COMMANDS = 4


def work(root: Path, deadline: float) -> int:
    """Writes, renames, verifies and removes files until the deadline. Returns how many."""
    new = root / "new"
    kept = root / "kept"
    files = 0
    while time.monotonic() < deadline:
        content = files.to_bytes(8, "little") * (FILE_BYTES // 8)
        new.write_bytes(content)
        new.rename(kept)
        files += 1
        if files % FILES_PER_FSYNC == 0:
            fsync(kept)
        if kept.read_bytes() != content:
            raise Failure("a file has other content than was written")
        kept.unlink()
    return files


def measure(lab: Lab) -> None:
    options = lab.options
    table = Table(f"{options.branches} branches with a client each, {options.busy} busy")
    column = "Result"
    names = [f"task-{number}" for number in range(options.branches)]
    earlier_failures = len(lab.failures)
    earlier_logs = set(Path("/var/log/nexus").glob("*"))
    points: dict[str, Path] = {}
    counts: list[int] = []

    def start(name: str) -> None:
        with lab.attempt(f"starting {name}"):
            points[name] = hub.mount(lab, server.port, server.workspace(name), "delegate")
            (points[name] / name).write_text(name)

    def keep_busy(name: str) -> None:
        with lab.attempt(f"working in {name}"):
            counts.append(work(points[name], deadline))

    def finish(name: str) -> None:
        with lab.attempt(f"finishing {name}"):
            listed = os.listdir(points[name])
            hub.unmount(lab, points[name])
            changes = server.command("diff", name, "--name-status")
            if listed != [name] or changes != f"A\t{name}\n":
                raise Failure(f"the client lists {listed[:5]}, and the server reports {changes[:200]!r}")

    with hub.serve(lab, lab.directory() / "data", "--max-branches", str(options.branches)) as server:
        server.create_project()
        with table.time("create and mount all", column), ThreadPoolExecutor(PARALLEL_COMMANDS) as pool:
            list(pool.map(start, names))
        table.notes["clients mounted", column] = str(len(points))
        table.notes["server's peak memory before the work", column] = f"{server.peak_memory_mib()} MiB"
        print(f"  working for {options.busy_s} s", file=sys.stderr)
        started = time.monotonic()
        deadline = started + options.busy_s
        with ThreadPoolExecutor(options.busy) as pool:
            list(pool.map(keep_busy, list(points)[: options.busy]))
        table.notes[f"files of {FILE_BYTES >> 10} KiB", column] = f"{sum(counts) / (time.monotonic() - started):.0f}/s"
        with table.time("unmount and diff all", column), ThreadPoolExecutor(PARALLEL_COMMANDS) as pool:
            list(pool.map(finish, points))

        peak_mib = server.peak_memory_mib()
        table.notes[f"server's peak memory, ≤{MAX_MEMORY_MIB} MiB", column] = f"{peak_mib} MiB, {verdict(peak_mib <= MAX_MEMORY_MIB)}"
        for log in [server.log, *set(Path("/var/log/nexus").glob("*")) - earlier_logs]:
            lab.failures.extend(f"{log.name}: {line}" for line in hub.errors_in(log))
        errors = len(lab.failures) - earlier_failures
        table.notes["errors", column] = f"{errors}, {verdict(errors == 0)}"
        lab.show(table)
