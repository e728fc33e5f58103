"""Times untar, git and grep in a delegated branch and on the other systems, on loopback and over a distant link."""

import random
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from pathlib import Path

from . import systems
from .lab import ROUND_TRIP_MS, Failure, Lab, run, sync_file_system
from .table import Table

SUBJECTS: dict[str, Callable[[Lab, int], AbstractContextManager[systems.Mount]]] = {
    "delegated": systems.delegated,
    "undelegated": systems.branch,
    "view": systems.view,
    "ext4": systems.host,
    "sshfs": systems.sshfs,
    "juicefs": systems.juicefs,
}
LOCAL = ("view", "ext4")
NEEDLE = "needle_in_the_hay"
FILES_PER_NEEDLE = 100
FILES_PER_DIRECTORY = 20
# A delegation defers work until the unmount, so the table shows its time too.
UNMOUNT = "unmount after these"
COLD_GREP = "grep -r, new mount, nothing cached"
WITHOUT_TARGET = (UNMOUNT, COLD_GREP)
MAX_TIMES_VIEW = 1.5
MAX_TIMES_LOOPBACK = 3


def write_tree(root: Path, files: int) -> None:
    """Writes text files of 0.5 to 16 KiB, most of them small."""
    generator = random.Random(files)
    for number in range(files):
        path = root / f"d{number // FILES_PER_DIRECTORY}/file_{number}.txt"
        path.parent.mkdir(parents=True, exist_ok=True)
        ceiling = 1024 << generator.randrange(5)
        text = generator.randbytes(generator.randrange(ceiling // 4, ceiling // 2)).hex("\n", 32)
        path.write_text(f"{NEEDLE}\n{text}" if number % FILES_PER_NEEDLE == 0 else text)


def commit_all(repository: Path) -> None:
    run("git", "-C", repository, "init")
    run("git", "-C", repository, "add", ".")
    run("git", "-C", repository, "-c", "user.name=Bench", "-c", "user.email=bench@example.invalid", "commit", "-m", "Add files")
    run("git", "-C", repository, "gc")


def make_inputs(lab: Lab) -> Path:
    """Returns a directory with tree.tar and a repository."""
    inputs = lab.directory()
    write_tree(inputs / "tree", lab.options.tree_files)
    run("tar", "-cf", inputs / "tree.tar", "-C", inputs, "tree")
    repository = inputs / "repository"
    write_tree(repository, lab.options.clone_files)
    commit_all(repository)
    return inputs


def steps(lab: Lab, inputs: Path, mount: systems.Mount, table: Table, column: str) -> None:
    def grep(row: str, root: Path) -> None:
        with table.time(row, column):
            found = run("grep", "-r", NEEDLE, root / "tree").count("\n")
        if found != len(range(0, lab.options.tree_files, FILES_PER_NEEDLE)):
            raise Failure(f"grep found {found} lines")

    sync_file_system(lab.scratch)
    with mount(lab.directory()) as root:
        with table.time("untar", column):
            run("tar", "-xf", inputs / "tree.tar", "-C", root)
        with table.time("git clone", column):
            run("git", "clone", "--quiet", f"file://{inputs}/repository", root / "clone")
        # git reads every file that has changed in the same second as the index, until it rewrites the index in a later one.
        time.sleep(1)
        run("git", "-C", root / "clone", "status")
        with table.time("git status", column):
            changes = run("git", "-C", root / "clone", "status", "--porcelain")
        if changes:
            raise Failure(f"git reports changes in a fresh clone: {changes[:200]}")
        grep("grep -r", root)
        unmounting = time.perf_counter()
    if column != "ext4":
        table.add(UNMOUNT, column, time.perf_counter() - unmounting)
        cache = lab.directory()
        for row in (COLD_GREP, "grep -r, new mount, disk cache kept"):
            with mount(cache) as root:
                grep(row, root)


def measure_link(lab: Lab, inputs: Path, round_trip_ms: int) -> Table:
    table = Table(f"Round trip of {round_trip_ms} ms" if round_trip_ms else "Loopback")
    print(table.title, file=sys.stderr)
    columns = [name for name in SUBJECTS if name in lab.options.only and not (round_trip_ms and name in LOCAL)]
    # Over the distant link, these wait for round trips for minutes. They run once, and at the same time.
    waiting = [name for name in columns if round_trip_ms and name != "delegated"]

    def measure_column(column: str) -> None:
        with lab.attempt(f"{column}, {table.title}"), SUBJECTS[column](lab, round_trip_ms) as mount:
            steps(lab, inputs, mount, table, column)

    for column in [name for name in columns if name not in waiting] * lab.options.runs:
        measure_column(column)
    with ThreadPoolExecutor(len(SUBJECTS)) as pool:
        list(pool.map(measure_column, waiting))
    return table


def measure(lab: Lab) -> None:
    inputs = make_inputs(lab)
    print(f"\nThe archive has {lab.options.tree_files} files, and the repository {lab.options.clone_files}.")
    print(f"At {ROUND_TRIP_MS} ms, all columns but the first run once, and at the same time.")
    near = measure_link(lab, inputs, 0)
    for row in near.rows():
        limit = None if row in WITHOUT_TARGET else MAX_TIMES_VIEW
        near.compare(row, f"delegated/view ≤{MAX_TIMES_VIEW}", near.median(row, "delegated"), near.median(row, "view"), limit)
    lab.show(near)
    far = measure_link(lab, inputs, ROUND_TRIP_MS)
    for row in far.rows():
        limit = None if row in WITHOUT_TARGET else MAX_TIMES_LOOPBACK
        title = f"delegated/loopback ≤{MAX_TIMES_LOOPBACK}"
        far.compare(row, title, far.median(row, "delegated"), near.median(row, "delegated"), limit)
    lab.show(far)
