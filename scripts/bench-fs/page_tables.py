"""What docs/performance.md and the README show of the benchmark's reports."""

from typing import NamedTuple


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
    """The benchmark's arguments, and the tables that are made of its report.

    The titles and the page's text state sizes, which depend on whether the arguments have `--medium`.
    """

    arguments: str
    tables: list[Table]


class Headline(NamedTuple):
    """A row of the README. It repeats cells from one row of the page: of `column`, and of the columns `others`."""

    place: str
    workload: str
    section: str
    row: str
    column: str
    others: list[str]


LOCAL = "--medium --only nexus,ext4 --peers --transport device --runs 3 --groups"
LOCAL_COLUMNS = [
    Column("Nexus", "nexus"),
    Column("ext4", "ext4"),
    Column("Nexus/ext4", "nexus/ext4"),
    Column("bindfs", "bindfs"),
    Column("JuiceFS", "juicefs"),
]
CHANGES = ["create, 1 process", "rename, 1 process", "unlink, 1 process", "create, 4 processes", "unlink, 4 processes"]
PEAK_MEMORY = [Column("Daemon's peak memory", "peak")]
WORKSPACE_COLUMNS = [
    Column("Delegated", "delegated"),
    Column("Not delegated", "undelegated"),
    Column("sshfs", "sshfs"),
    Column("JuiceFS", "juicefs"),
]
WORKSPACE_ROWS = [
    "untar", "git clone", "git status", "grep -r", "unmount after these", "grep -r, new mount, nothing cached",
]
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
    "snapshots": Section("--snapshots scale,copies --runs 3 --medium", [
        Table("Command", [Column(files, files) for files in ("1,000 files", "10,000 files", "100,000 files")], [
            "snapshot create", "branch create --at", "diff of a branch, 100 changes", "merge, 100 changes",
            "first build of the name index (one run)",
        ]),
        Table("For comparison, on ext4", [Column("10,000 files", "10,000 files", "{} on ext4")], [
            "cp -a", "git worktree add",
        ]),
    ]),
    "zone": Section("--cluster --runs 1 --medium", [
        Table("Workload", [Column("Zone", "nexus", "zone: {}"), Column("Zone/local volume", "nexus/one daemon", "zone: {}")], [
            "stat cold on a member", "readdir and stat on a member", "create by 1 process",
            "create by 16 processes on a member", "create by 16 processes on all members", "untar of small files",
            "sequential write and fsync", "sequential read on another member",
        ]),
        Table("Delay", [Column("Zone", "nexus", "zone: {}")], [
            "from create to stat on another member",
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
            Column(name, name.lower()) for name in ("strong", "close", "fast", "JuiceFS", "close/JuiceFS", "fast/JuiceFS")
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
    "many-zones": Section("--many-zones", [
        Table("300 idle zones", [Column("Worst member", "worst member")], [
            "resident memory", "threads", "share of a core", "disk for each zone",
        ]),
        Table("Creates in strong zones", [Column("In total", "in total")], [
            "one writer in the only zone", "one writer beside 300 idle zones", "8 writers in 8 zones",
            "8 writers in the only zone",
        ]),
    ]),
    "s3": Section("--store s3 --parts large,tree --runs 2 --medium", [
        Table("Workload", [Column("Nexus", "nexus", "S3 {}"), Column("Nexus/reference", "nexus/reference", "S3 {}")], [
            "sequential write", "sequential read cold", "random read 4 KiB cold",
            "untar=untar, against a volume on this disk",
        ]),
        Table("Workload", [Column("Nexus", "nexus", "S3 {}")], ["untar until all is in the bucket", "small files read cold"]),
        Table("Workload", [Column("Requests", "fact", "requests, {}")], [
            "sequential write", "sequential read", "untar=untar of 2000 files",
        ]),
    ]),
    "views": Section("--services run,audit,agents --runs 3 --medium", [
        Table("run -- true", [Column("Whole command", "nexus", "run: {}")], ["without paths", "with --write and --hide"]),
        Table("Time relative to a plain mount", [
            Column("In an audited view", "view/plain", "view: {}"),
            Column("With event-log", "event-log/plain", "event-log: {}"),
        ], ["untar", "cargo build"]),
        Table("Load", PEAK_MEMORY, ["50 agents under run=memory with 50 agents under `run`, each having copied 50 files"]),
    ]),
    "agents-work": Section("--services work --runs 3 --medium", [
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
            *(Column(f"Added by --{flag}", "fact", f"added by {flag} to {{}}") for flag in ALLOW_FLAGS),
        ], ["run -- true", "connection"]),
        Table("Bandwidth", [
            Column("Open network", "open", "network: {}"),
            *(Column(f"With --{flag}", flag, "network: {}") for flag in ALLOW_FLAGS),
        ], ["download"]),
    ]),
    "tracked-work": Section("--tracked work --runs 3", [
        Table("Workload", [
            Column(name, name, "tracked: {}")
            for name in ("run", "ext4", "run/ext4", "fuse-overlayfs", "bindfs")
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
    "secret": Section("--tracked secret --runs 3 --medium", [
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
    "remote": Section("--remote loopback --runs 2 --medium", [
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
    "workspace": Section("--remote workspaces programs", [
        Table("Loopback", [*WORKSPACE_COLUMNS, Column("Local view", "view")], WORKSPACE_ROWS),
        Table("Round trip of 10 ms", [
            column._replace(row="Round trip of 10 ms: {}") for column in WORKSPACE_COLUMNS
        ], WORKSPACE_ROWS),
    ]),
    "workspace-files": Section("--remote workspaces reads copies", [
        Table("1,300 files, delegated", [Column("Round trips", "round trips"), Column("With 10 ms for each", "time")], [
            "cold grep -r", "first git status under another user id",
        ]),
        Table("1,300 files, loopback", [
            Column("Delegated", "delegated"), Column("Local view", "view"), Column("Delegated/view", "delegated/view"),
        ], [f"cp -r {where} the mount{then}" for where in ("into", "within") for then in ("", ", and fsync")]),
    ]),
    "workspace-fork": Section("--remote workspaces fork", [
        Table("100,000 files, round trip of 10 ms", [
            Column(way, way) for way in ("Forked on the server", "Forked by the client")
        ], ["branch create", "mount", "in all, with the token=fork and mount"]),
    ]),
    "workspace-scale": Section("--remote workspaces scale", [
        Table("Loopback", [Column(files, files) for files in ("100,000 files", "10,000,000 files")], [
            "start the server", "branch create", "mount the branch", "make 100 changes, and unmount", "round trips",
            "entries fetched", "merge", "server's peak memory=server's peak memory, ≤256 MiB",
        ]),
    ]),
    "workspace-crowd": Section("--remote workspaces crowd", [
        Table("500 branches with a delegated client each", [Column("Result", "Result")], [
            "server's peak memory, all idle=server's peak memory before the work",
            "server's peak memory, 20 busy=server's peak memory, ≤1024 MiB",
            "files of 64 KiB that those 20 write, rename, read and remove=files of 64 KiB",
        ]),
    ]),
    "production": Section("--production overhead --groups files --runs 2 --medium", [
        Table("Time relative to a plain mount", [
            Column("Scraped every second", "metrics/plain", "overhead: {}"),
            Column("Under a quota", "quota/plain", "overhead: {}"),
        ], CHANGES),
    ]),
    "archives": Section("--production archives --runs 3 --medium", [
        Table("Time relative to tar", [Column("On a mounted volume", "nexus-fuse/tar")], ["import", "export"]),
    ]),
    "clients": Section("--remote visibility,crowd --runs 1 --medium", [
        Table("From a close to a stat on another client", [
            Column("Loopback", "remote", "change visible, loopback: {}"),
            Column("Round trip of 10 ms", "remote", "change visible, 10 ms: {}"),
        ], ["median", "longest"]),
        Table("Load", PEAK_MEMORY, ["200 clients, 20 busy"]),
    ]),
    "branches": Section("--snapshots branch,overhead --groups tree --runs 2 --medium", [
        Table("Time relative to a plain mount", [Column("In a new branch", "branch/plain", "branch: {}")], [
            "first git status, cold", "git status", "untar", "cargo build",
        ]),
        Table("Time relative to no snapshots", [Column("With 100 snapshots", "100 snapshots/none", "snapshots: {}")], [
            "untar", "cp -r", "grep -r cold", "rm -rf",
        ]),
    ]),
}

HEADLINES = [
    Headline("Plain mount", "Create empty files", "small-files", "create, 1 process", "Nexus", ["ext4", "JuiceFS"]),
    Headline("Plain mount", "`cp -r` of 2,000 files", "small-files", "cp -r", "Nexus", ["ext4", "JuiceFS"]),
    Headline("Plain mount", "Read a large file, cold", "large-files", "sequential read cold", "Nexus", ["ext4", "JuiceFS"]),
    Headline("Zone of three", "Untar small files", "zone-store", "small files: untar", "strong", ["JuiceFS"]),
    Headline("Zone of three", "Write and sync a large file", "zone-store", "large file: write and fsync", "strong", ["JuiceFS"]),
    Headline("Tracked directory", "`cargo build`", "tracked-work", "cargo build", "run", ["ext4", "fuse-overlayfs"]),
    Headline("Tracked directory", "`cp -r` of 5,000 files", "tracked-work", "cp -r", "run", ["ext4", "fuse-overlayfs"]),
    Headline("Tracked directory", "`rg` in them, warm", "tracked-work", "rg, warm", "run", ["ext4", "fuse-overlayfs"]),
    Headline("Workspace, loopback", "Untar 500 files", "workspace", "untar", "Delegated", ["Local view", "sshfs", "JuiceFS"]),
]
