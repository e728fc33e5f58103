"""Counts the round trips of programs that read a new workspace, and compares `cp -r` in one with a local view."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from . import hub, systems
from .lab import ROUND_TRIP_MS, Failure, Lab, fsync, run, sync_file_system
from .link import link
from .programs import FILES_PER_NEEDLE, NEEDLE, commit_all, write_tree
from .table import Table

GREP = "cold grep -r"
GIT_STATUS = "first git status under another user id"
# Any user but the one who has written git's index.
OTHER_ID = 12345


def measure_reads(lab: Lab) -> None:
    files = lab.options.small_files
    inputs = lab.directory()
    write_tree(inputs / "tree", files)
    commit_all(inputs / "tree")
    run("tar", "-cf", inputs / "tree.tar", f"--owner=+{OTHER_ID}", f"--group=+{OTHER_ID}", "-C", inputs, "tree")
    table = Table(f"{files:,} files, round trip of {ROUND_TRIP_MS} ms")
    most = {GREP: 0, GIT_STATUS: 0}
    with hub.serve(lab, lab.directory() / "data") as server, link(lab, server.port, ROUND_TRIP_MS) as port:
        server.command("import", hub.PROJECT, "--file", inputs / "tree.tar")

        @contextmanager
        def new_workspace(row: str, name: str) -> Iterator[Path]:
            point = hub.mount(lab, port, server.workspace(name), "delegate")
            before = hub.counter(lab, point, "round_trips")
            with table.time(row, "time"):
                yield point / "tree"
            most[row] = max(most[row], hub.counter(lab, point, "round_trips") - before)
            table.notes[row, "round trips"] = str(most[row])
            hub.unmount(lab, point)

        for number in range(lab.options.runs):
            with new_workspace(GREP, f"grep-{number}") as tree:
                found = run("grep", "-r", NEEDLE, tree).count("\n")
            with new_workspace(GIT_STATUS, f"git-{number}") as tree:
                # Naming the repository lets git use one that belongs to another user.
                changes = run("git", "-C", tree, "--git-dir=.git", "status", "--porcelain")
            if changes or found != len(range(0, files, FILES_PER_NEEDLE)):
                raise Failure(f"grep found {found} lines, and git reports {changes[:200]!r}")
    lab.show(table)


def measure_copies(lab: Lab) -> None:
    tree = lab.directory()
    write_tree(tree, lab.options.small_files)
    table = Table(f"{lab.options.small_files:,} files, loopback")

    def copy(row: str, column: str, source: Path, target: Path) -> None:
        sync_file_system(lab.scratch)
        # A delegation lets cp end before the server has all its changes.
        with table.time(f"{row}, and fsync", column):
            with table.time(row, column):
                run("cp", "-r", source, target)
            fsync(target)

    for _ in range(lab.options.runs):
        for column, system in {"delegated": systems.delegated, "view": systems.view}.items():
            with system(lab, 0) as mount, mount(lab.directory()) as root:
                copy("cp -r into the mount", column, tree, root / "first")
                copy("cp -r within the mount", column, root / "first", root / "second")
                run("diff", "-r", tree, root / "second")
    for row in table.rows():
        table.compare(row, "delegated/view", table.median(row, "delegated"), table.median(row, "view"), None)
    lab.show(table)
