"""`scripts/bench --page [SECTION...]`: runs sections of the benchmark, and writes their tables into docs/performance.md.

A section is one run of the benchmark. Its tables are a selection of the cells in that run's Markdown report.
"""

import datetime
import functools
import hashlib
import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path
from typing import NamedTuple

PAGE = Path("docs/performance.md")
TARGET = Path(os.environ.get("CARGO_TARGET_DIR") or "target")
# A section that takes longer is stopped, so that the others still run.
TIME_LIMIT_S = 1500
# A marker is followed by the stamp of the run that has filled it: the build and machine, and the date.
BLOCK = re.compile(r"<!-- bench (?P<name>[\w-]+)(?:: (?P<build>.*); (?P<date>\S+))? -->\n(?P<body>(?s:.*?))<!-- end -->")
OTHER_BUILD = "*From another build or machine: "


class Column(NamedTuple):
    """A column of the page. It shows the report's column `source`, in the report's row that `row` formats."""

    title: str
    source: str
    row: str = "{}"


class Table(NamedTuple):
    """A table of the page. A row is a name in the report, or "LABEL=NAME"."""

    title: str
    columns: list[Column]
    rows: list[str]


class Section(NamedTuple):
    """The benchmark's arguments, and the tables that are made of its report."""

    arguments: str
    tables: list[Table]


LOCAL = "--only nexus,ext4 --peers --transport device --runs 3 --groups"
LOCAL_COLUMNS = [
    Column("Nexus", "nexus"),
    Column("ext4", "ext4"),
    Column("Nexus/ext4", "nexus/ext4"),
    Column("bindfs", "bindfs"),
    Column("JuiceFS", "juicefs"),
]
CHANGES = ["create, 1 process", "rename, 1 process", "unlink, 1 process", "create, 4 processes", "unlink, 4 processes"]
PEAK_MEMORY = [Column("Daemon's peak memory", "peak")]
SCATTERED = ["make 100 changes, and unmount", "round trips", "entries fetched"]
ALLOW_FLAGS = ("allow-host", "allow-local")

SECTIONS = {
    "large-changes": Section("--snapshots large --runs 1", [
        Table("Command", [
            Column("20,000 files", "20,000 files", "large, time: {}"),
            Column("200,000 files", "200,000 files", "large, time: {}"),
            Column("Ratio of CPU times", "200,000 files/20,000 files", "large, CPU time: {}"),
            Column("Longest wait outside", "200,000 files", "large, longest wait outside: {}"),
            Column("Peak memory", "peak", "memory for {}, 200,000 files"),
            Column("Memory afterwards", "after", "memory for {}, 200,000 files"),
        ], [
            "diff", "merge", "branch rm and gc", "restore that deletes", "restore that creates", "undo",
            "three-way undo", "snapshot rm and gc",
        ]),
    ]),
    "small-files": Section(f"{LOCAL} files,tree,appends", [
        Table("Workload", LOCAL_COLUMNS, [
            *CHANGES, "stat cold, 1 process", "stat warm, 1 process", "readdir+stat cold, 1 process",
            "untar", "cp -r", "grep -r cold", "grep -r warm", "find cold", "rm -rf", "small appends",
        ]),
    ]),
    "large-files": Section(f"{LOCAL} big,sync,sqlite", [
        Table("Workload", LOCAL_COLUMNS, [
            "sequential write+fsync", "sequential read cold", "sequential read warm", "random read 4 KiB cold",
            "random write 4 KiB+fsync", "write+fsync+close 4 KiB, 1 process", "write+fsync+close 4 KiB, 16 processes",
            "SQLite WAL, one insert each", "SQLite rollback, one insert each",
        ]),
    ]),
    "snapshots": Section("--snapshots scale,copies --runs 3", [
        Table("Command", [Column(files, files) for files in ("1,000 files", "10,000 files", "100,000 files")], [
            "snapshot create", "branch create --at", "diff of a branch, 100 changes", "merge, 100 changes",
            "first build of the name index (one run)", "cp -a on ext4 (one run)", "git worktree add on ext4 (one run)",
        ]),
    ]),
    "zone": Section("--cluster --runs 1", [
        Table("Workload", [Column("Zone", "nexus", "zone: {}"), Column("Zone/local volume", "nexus/one daemon", "zone: {}")], [
            "stat cold on a member", "readdir and stat on a member", "create by 1 process",
            "create by 16 processes on a member", "create by 16 processes on all members", "untar of small files",
            "sequential write and fsync", "sequential read on another member", "from create to stat on another member",
            "slowest file while the leader is killed=slowest file while a member is killed",
        ]),
    ]),
    "zone-commit": Section("--zone-store commit", [
        Table("Small files", [
            Column(name, name, "small files: {}") for name in ("strong", "close", "fast", "close/strong", "fast/strong")
        ], ["untar", "untar with another owner"]),
    ]),
    "zone-store": Section("--zone-store speed", [
        Table("Workload", [
            Column(name, name) for name in ("strong", "close", "fast", "juicefs", "close/juicefs", "fast/juicefs")
        ], [
            "large file: write and fsync", "large file: first read on another node", "small files: untar",
            "small files: untar and flush", "small files: first read on another node",
        ]),
    ]),
    "zone-capacity": Section("--zone-store capacity", [
        Table("5 GB on members with 500 MB of disk each", [Column("Speed", "nexus")], [
            "write and upload", "read and verify, without the writer",
        ]),
        Table("Afterwards", [Column("Size", "fact")], ["bucket"]),
    ]),
    "s3": Section("--store s3 --parts large,tree --runs 2", [
        Table("Workload", [Column("Nexus", "nexus", "S3 {}"), Column("Nexus/reference", "nexus/reference", "S3 {}")], [
            "sequential write", "sequential read cold", "random read 4 KiB cold",
            "untar=untar, against a volume on this disk", "untar until all is in the bucket", "small files read cold",
        ]),
        Table("Workload", [Column("Requests", "fact", "requests, {}")], [
            "sequential write", "sequential read", "untar=untar of 2000 files",
        ]),
    ]),
    "views": Section("--services run,audit,agents --runs 3", [
        Table("run -- true", [Column("Whole command", "nexus", "run: {}")], ["without paths", "with --write and --hide"]),
        Table("Time relative to a plain mount", [
            Column("In an audited view", "view/plain", "view: {}"),
            Column("With event-log", "event-log/plain", "event-log: {}"),
        ], ["untar", "cargo build"]),
        Table("Load", PEAK_MEMORY, ["50 agents under run=memory with 50 agents under `run`, each having copied 50 files"]),
    ]),
    "agents-work": Section("--services work --runs 3", [
        Table("Workload", [
            Column("ext4", "ext4", "work: {}"),
            Column("run/ext4", "run/ext4", "work: {}"),
            Column("run", "run", "work: {}"),
            Column("Plain mount", "plain mount", "work: {}"),
            Column("bubblewrap", "bubblewrap", "work: {}"),
            Column("fuse-overlayfs", "fuse-overlayfs", "work: {}"),
        ], [
            "git status, warm", "grep -r, warm", "rg, warm", "create", "untar", "cp -r", "npm ci", "python -m venv",
            "cargo build",
        ]),
    ]),
    "tracked": Section("--tracked start,network --runs 3", [
        Table("Whole command", [Column(files, files, "tracked: {}") for files in ("100 files", "500,000 files")], [
            "run -- true", "run -- true, starting the daemon", "run -- true, a user's first", "exec -- true",
        ]),
        Table("Time", [
            Column("Open network", "open", "network: {}"),
            *(Column(f"Added by --{flag}", "fact", f"added by {flag} to {{}}") for flag in ("no-network", *ALLOW_FLAGS)),
        ], ["run -- true", "connection"]),
        Table("Bandwidth", [
            Column("Open network", "open", "network: {}"),
            *(Column(f"With --{flag}", flag, "network: {}") for flag in ALLOW_FLAGS),
        ], ["download"]),
    ]),
    "tracked-work": Section("--tracked work --runs 3", [
        Table("Workload", [
            Column(name, name, "tracked: {}")
            for name in ("run", "ext4", "run/ext4", "run/fuse-overlayfs", "run/bindfs")
        ], ["git status, warm", "rg, warm", "untar", "cp -r", "cargo build", "npm ci", "rm -rf node_modules"]),
    ]),
    "tracked-large": Section("--tracked rename,save,frozen --runs 3", [
        Table("Renaming the directory", [
            Column("Time", "run", "rename, time: {}"),
            Column("Daemon's CPU time", "run", "rename, CPU time: {}"),
        ], ["run -- mv", "undo"]),
        Table("Saving the file", [Column("Time", "run", "save: {}")], [
            "first write to the large file", "longest small write",
        ]),
        Table("With --frozen", [
            Column(name, name, "frozen: {}") for name in ("run", "git worktree add", "run/git worktree add")
        ], ["a new branch"]),
    ]),
    "steps": Section("--tracked steps,volume-steps --runs 1", [
        Table("Whole command, 1,000 steps", [
            Column("Tracked directory", "run", "steps: {}"), Column("Volume", "run", "volume steps: {}"),
        ], [
            "checkpoint, one of the first ten=one of the first", "checkpoint, one of the last ten=one of the last",
            "the first timeline", "a later timeline", "undo --step",
        ]),
    ]),
    "secret": Section("--tracked secret --runs 3", [
        Table("Time", [
            Column("With --env", "env"), Column("With --secret", "secret"),
            Column("Added", "fact", "added by secret to {}"),
        ], ["request", "request on a new connection", "run -- true"]),
    ]),
    "python": Section("--python --runs 5", [
        Table("Sandbox", [
            Column("Python", "python", "python: {}"),
            Column("nexus-fuse exec", "command", "python: {}"),
            Column("Python/command", "python/command", "python: {}"),
        ], ['box.exec("true")=exec true']),
        Table("10,000 files of 1 KiB", [
            Column("Embedded", "embedded", "python: {} small files"),
            Column("Through a mount", "mount", "python: {} small files"),
            Column("Embedded/mount", "embedded/mount", "python: {} small files"),
        ], ["write", "read", "write and read"]),
        Table("Reading 1 GiB from a server", [
            Column("Python", "python", "python: read from a server, {}"),
            Column("Rust library", "rust", "python: read from a server, {}"),
            Column("Python/Rust", "python/rust", "python: read from a server, {}"),
        ], ["in chunks", "whole"]),
    ]),
    "remote": Section("--remote loopback --runs 2", [
        Table("Workload", [
            Column("Remote mount", "remote"),
            Column("Local view", "view"),
            Column("sshfs", "sshfs"),
            Column("JuiceFS", "juicefs"),
        ], [
            *(f"{name}=loopback: {name}" for name in ("untar", "git clone", "git status", "grep -r cold", "grep -r warm")),
            *(f"{name}=loopback, {name}" for name in ("sequential write+fsync", "sequential read cold")),
        ]),
    ]),
    "workspace-files": Section("--remote workspaces reads copies", [
        Table("1,300 files, delegated", [Column("Round trips", "round trips"), Column("With 10 ms for each", "time")], [
            "cold grep -r", "first git status under another user id",
        ]),
        Table("1,300 files, loopback", [
            Column("Delegated", "delegated"), Column("Local view", "view"), Column("Delegated/view", "delegated/view"),
        ], [f"cp -r {where} the mount{then}" for where in ("into", "within") for then in ("", ", and fsync")]),
    ]),
    "workspace-paths": Section("--remote workspaces paths", [
        Table("Loopback", [Column("Thin volume", "thin volume")], SCATTERED),
    ]),
    "workspace-scale": Section("--remote workspaces scale", [
        Table("Loopback", [Column(files, files) for files in ("100,000 files", "10,000,000 files")], [
            "start the server", "branch create", "mount the branch", *SCATTERED, "merge",
            "server's peak memory=server's peak memory, ≤256 MiB",
        ]),
    ]),
    "production": Section("--production overhead,zones --groups files --runs 2", [
        Table("Time relative to a plain mount", [
            Column("Scraped every second", "metrics/plain", "overhead: {}"),
            Column("Under a quota", "quota/plain", "overhead: {}"),
        ], CHANGES),
        Table("Load", [Column("Daemon's memory", "fact")], ["empty zones=memory with empty zones"]),
    ]),
    "archives": Section("--production archives --runs 3", [
        Table("Time relative to tar", [Column("On a mounted volume", "nexus-fuse/tar")], ["import", "export"]),
    ]),
    "clients": Section("--remote visibility,crowd --runs 1", [
        Table("From a close to a stat on another client", [
            Column("Loopback", "remote", "change visible, loopback: {}"),
            Column("Round trip of 10 ms", "remote", "change visible, 10 ms: {}"),
        ], ["median", "longest"]),
        Table("Load", PEAK_MEMORY, ["200 clients, 20 busy"]),
    ]),
    "branches": Section("--snapshots branch,overhead --groups tree --runs 2", [
        Table("Time relative to a plain mount", [Column("In a new branch", "branch/plain", "branch: {}")], [
            "first git status, cold", "git status", "untar", "cargo build",
        ]),
        Table("Time relative to no snapshots", [Column("With 100 snapshots", "100 snapshots/none", "snapshots: {}")], [
            "untar", "cp -r", "grep -r cold", "rm -rf",
        ]),
    ]),
}

# A report's cells, by row and column. A fact is a row with the column "fact", and "peak" and "after" if it states memory.
Cells = dict[str, dict[str, str]]


def parse(report: str) -> Cells:
    """Reads the facts and all tables of a Markdown report."""
    cells: Cells = {}
    header: list[str] = []
    for line in report.splitlines():
        if line.startswith("- "):
            what, _, fact = line[2:].partition(": ")
            cells[what] = {"fact": fact}
            if peak := re.search(r"peak (?:memory )?(\d+ MiB)", fact):
                cells[what]["peak"] = peak[1]
            if after := re.search(r"(\d+ MiB) after", fact):
                cells[what]["after"] = after[1]
        elif line.startswith("| "):
            name, *values = (cell.strip().removesuffix(" ±0%") for cell in line[1:-1].split("|"))
            if name == "workload":
                header = values
            else:
                cells.setdefault(name, {}).update(zip(header, values))
    return cells


def render(table: Table, cells: Cells) -> str:
    """Formats a table as Markdown, with a dash for each cell that the report lacks."""
    lines = [f"| {' | '.join([table.title, *(column.title for column in table.columns)])} |"]
    lines.append("|---" + "|---:" * len(table.columns) + "|")
    for row in table.rows:
        label, _, name = row.partition("=")
        values = (cells.get(column.row.format(name or label), {}).get(column.source, "-") for column in table.columns)
        lines.append(f"| {' | '.join([label, *values])} |")
    return "\n".join(lines)


@functools.cache
def describe_program() -> str:
    """Names the build. The hash tells apart builds of one version."""
    program = TARGET / "release/nexus-fuse"
    version = subprocess.check_output([program, "--version"], text=True).strip()
    return f"{version} (release build {hashlib.sha256(program.read_bytes()).hexdigest()[:8]})"


def describe_build(cells: Cells) -> str:
    """Names the build and the machine."""
    processor, memory, kernel, folder = (cells[what]["fact"] for what in ("processor", "memory", "kernel", "folder"))
    return f"{describe_program()} on {processor}, {memory}, Linux {kernel.split('-')[0]}, {folder.split()[0]}"


def name_builds(page: str) -> str:
    """Names the most common build at the top of the page, and any other one above its tables."""
    measured = [block for block in BLOCK.finditer(page) if block["build"]]
    common = Counter(block["build"] for block in measured).most_common(1)[0][0]
    date = max(block["date"] for block in measured if block["build"] == common)

    def annotate(block: re.Match[str]) -> str:
        marker = block[0].partition("\n")[0]
        body = re.sub(f"\n{re.escape(OTHER_BUILD)}.*\n", "", block["body"])
        if block["name"] == "build":
            body = f"\nMeasured with {common}, on {date}.\n\n"
        elif block["build"] not in (None, common):
            body = f"\n{OTHER_BUILD}{block['build']}, on {block['date']}.*\n{body}"
        return f"{marker}\n{body}<!-- end -->"

    return BLOCK.sub(annotate, page)


def write(name: str, cells: Cells) -> None:
    """Replaces a section's tables in the page."""
    parts = [render(table, cells) for table in SECTIONS[name].tables]
    if peers := [cells[peer]["fact"] for peer in ("bindfs", "sshfs", "juicefs") if peer in cells]:
        parts.append(f"Peers: {'; '.join(peers)}.")
    if "failed" in cells:
        parts.append("*A part of this run failed or was stopped, so figures are missing.*")
    body = "\n\n".join(parts)
    today = datetime.datetime.now(datetime.UTC).date()
    block = f"<!-- bench {name}: {describe_build(cells)}; {today} -->\n\n{body}\n\n<!-- end -->"
    page = BLOCK.sub(lambda old: block if old["name"] == name else old[0], PAGE.read_text(encoding="utf-8"))
    PAGE.write_text(name_builds(page), encoding="utf-8")


def measure(name: str) -> bool:
    """Runs a section and writes what it has measured. Returns whether that is all of it."""
    report = TARGET / "bench" / f"{name}.md"
    report.parent.mkdir(exist_ok=True)
    report.unlink(missing_ok=True)
    arguments = [*SECTIONS[name].arguments.split(), "--medium", "--markdown", str(report)]
    started = time.monotonic()
    with subprocess.Popen(["scripts/bench", "--no-build", *arguments]) as bench:
        try:
            bench.wait(TIME_LIMIT_S)
        except subprocess.TimeoutExpired:
            print(f"bench: stopping {name} after {TIME_LIMIT_S} s", file=sys.stderr)
        finally:
            # The benchmark unmounts and removes everything before it exits.
            bench.terminate()
            bench.wait()
    print(f"== {name}: {time.monotonic() - started:.0f} s", file=sys.stderr)
    if not report.exists():
        return False
    cells = parse(report.read_text(encoding="utf-8"))
    write(name, cells)
    return "failed" not in cells


def main() -> None:
    names = sys.argv[1:] or list(SECTIONS)
    if not SECTIONS.keys() >= set(names):
        sys.exit(f"usage: scripts/bench [--no-build] --page [SECTION...]\nsections: {' '.join(SECTIONS)}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        failed = [name for name in names if not measure(name)]
    except KeyboardInterrupt:
        sys.exit("bench: interrupted; the page has the sections that were done")
    if failed:
        sys.exit(f"bench: some sections are incomplete: repeat them with `scripts/bench --page {' '.join(failed)}`")


if __name__ == "__main__":
    main()
