"""The daemon has Linux write back mapped pages before it reads or replaces files. The argument names the case to run.

Programs of their own keep the mappings, because Linux also writes a file back when a new process closes its copy.
"""

import contextlib
import os
import subprocess
from pathlib import Path

from daemon import ADDRESSES, HERE, Volume, nexus, run_case, spawn
from polling import wait_until

# Far more pages than Linux writes back at a time.
SIZE = 4 << 20
OLD = b"o" * SIZE
NEW = b"no" * (SIZE // 2)
MAP = """
import mmap, sys
with open(sys.argv[1], "r+b") as file, mmap.mmap(file.fileno(), 0) as pages:
    pages[::2] = b"n" * (len(pages) // 2)
    print("changed", flush=True)
    input()
    pages.flush()
"""


@contextlib.contextmanager
def changed_in_mapping(file, *wrapper):
    program = spawn(*wrapper, "python3", "-c", MAP, file, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert program.stdout.readline() == "changed\n"
    yield
    program.communicate("\n")
    assert program.returncode == 0


def holds(file, content):
    return file.read_bytes() == content


def serve():
    """Returns a volume, and the flags of an admin's command that comes through its server."""
    volume = Volume().mount("--serve", ADDRESSES[0], "--listen", ADDRESSES[1])
    (volume.point / "dir").mkdir()
    (volume.point / "dir/file").write_bytes(OLD)
    volume.run("user", "add", "ann", "--level", "admin")
    nexus("grant", "ann", "owner", volume.point)
    Path("token").write_text(volume.run("token", "create", "user:ann"))
    return volume, ["--server", ADDRESSES[0], "--token-file", "token"]


def do_not_overwrite_the_restore_of_a_client():
    volume, client = serve()
    (volume.point / "zone").mkdir()
    (volume.point / "zone/file").write_bytes(OLD)
    nexus("share", volume.point / "zone")
    for name in ["dir", "zone"]:
        nexus("snapshot", "create", volume.point / name, name)
    others = [volume.add("further"), volume.add("view", "--as", "ann")]
    files = [point / "dir/file" for point in [volume.point, *others]] + [volume.point / "zone/file"]
    for file in files:
        with changed_in_mapping(file):
            nexus("snapshot", "restore", file.parent.name, *client)
        assert holds(file, OLD), file
    remote = HERE / "remote"
    nexus("mount", remote, *client)
    with changed_in_mapping(remote / "dir/file"):
        nexus("snapshot", "restore", "dir", cwd=remote)
    assert holds(volume.point / "dir/file", OLD)
    volume.finish(remote, *others)


def are_in_automatic_snapshots():
    for name, flags in [("plain", []), ("cached", ["-o", "writeback"])]:
        volume = Volume(name).mount(*flags)
        (volume.point / "file").write_bytes(OLD)
        nexus("snapshot", "auto", volume.point, "--every", "1s", "--keep", "10m")
        snapshots = volume.point / ".snapshots"
        with changed_in_mapping(volume.point / "file"):
            # One may have been under way already.
            later = len(os.listdir(snapshots)) + 1
            wait_until("another snapshot is taken", lambda: len(os.listdir(snapshots)) > later)  # noqa: B023
            assert holds(snapshots / os.listdir(snapshots)[later] / "file", NEW), name
        volume.finish()


def are_compared_and_merged():
    volume, client = serve()
    file = volume.point / "dir/file"
    nexus("branch", "create", file.parent, "work", "--at", HERE / "work")
    with changed_in_mapping(HERE / "work/file"):
        nexus("merge", "work", *client)
        assert holds(file, NEW)
    file.write_bytes(OLD)
    nexus("snapshot", "create", file.parent, "before")
    with changed_in_mapping(file):
        assert "file" in nexus("diff", "before", *client)
    file.write_bytes(OLD)
    with changed_in_mapping(file):
        nexus("branch", "create", file.parent, "copy", "--at", HERE / "copy")
        assert holds(HERE / "copy/file", NEW)
    volume.finish()


def are_written_back_in_a_run():
    volume = Volume().mount()
    file = volume.point / "file"
    file.write_bytes(OLD)
    with changed_in_mapping(file, os.environ["BINARY"], "run", "--write", volume.point, "--"):
        nexus("snapshot", "create", volume.point, "during")
        assert holds(volume.point / ".snapshots/during/file", NEW)
    volume.finish()


run_case(globals())
