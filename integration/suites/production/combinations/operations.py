"""Sets up the situation that the argument names, tries each operation in it, and prints the refusals as JSON."""

import json
import os
import signal
import subprocess
from pathlib import Path

from daemon import (
    ADDRESSES,
    CLEANUP,
    HERE,
    Volume,
    command,
    nexus,
    process_state,
    run_case,
    spawn,
)
from polling import wait_until

BUCKET_FLAGS = ["--endpoint", os.environ["ENDPOINT"], "--region", "us-east-1"]
SERVER_FLAGS = ["--server", ADDRESSES[1], "--token-file", HERE / "token"]


class RefusedError(Exception):
    pass


def attempt(*words, **options):
    done = command(*words, **options)
    if done.returncode:
        raise RefusedError(done.stderr)
    return done.stdout


class Operations:
    """Each method does something real in one directory, and checks the result."""

    def __init__(self, volume, directory, in_volume=None):
        self.volume, self.dir, self.file = volume, directory, directory / "file"
        self.in_volume = in_volume or directory.relative_to(volume.point)

    def on_volume(self, *words):
        return attempt("--mount", self.volume.data, *words)

    def snapshot(self):
        attempt("snapshot", "create", self.dir, "first")
        (self.dir / "added").write_text("new\n")
        assert "added" in self.on_volume("diff", "first", "--name-status")

    def restore(self):
        attempt("snapshot", "create", self.dir, "second")
        self.file.write_text("two\n")
        self.on_volume("snapshot", "restore", "second")
        assert self.file.read_text() == "one\n"

    def merge(self):
        attempt("branch", "create", self.dir, "try", "--at", HERE / "try")
        try:
            (HERE / "try/merged").write_text("from the branch\n")
            self.on_volume("merge", "try")
            # Linux does not retry this call after ESTALE.
            (self.dir / "after-merge").mkdir()
            assert (self.dir / "merged").exists()
        finally:
            self.volume.run("branch", "rm", "try")

    def quota(self):
        attempt("quota", "set", self.dir, "--size", "1G")
        assert str(1 << 30) in self.on_volume("quota", "ls", "--json")

    def migrate(self):
        (HERE / "slow").mkdir()
        self.volume.run("store", "add", "slow", f"file://{HERE}/slow")
        attempt("migrate", self.file, "slow")
        assert self.file.read_text() == "one\n"

    def mount(self, name="further", *flags):
        attempt("mount", HERE / name, "--data", self.volume.data, *flags)
        try:
            assert (HERE / name / self.in_volume / "file").read_text() == "one\n"
        finally:
            nexus("umount", HERE / name)

    def view(self):
        self.volume.run("user", "add", "reader")
        nexus("grant", "reader", "viewer", self.volume.point)
        self.mount("view", "--as", "reader")

    def client(self):
        assert self.on_volume("cat", f"nexus:/{self.in_volume}/file") == "one\n"

    def run(self, agent="worker"):
        attempt("run", "--agent", agent, "--write", self.dir, "--", "sh", "-c", f"echo done > {self.dir}/{agent}")
        assert (self.dir / agent).read_text() == "done\n"

    def undo(self):
        self.run("undone")
        done = command("--mount", self.volume.data, "undo", "--agent", "undone")
        if done.returncode or (self.dir / "undone").exists():
            raise RefusedError(done.stdout + done.stderr)

    def job(self):
        done = command("job", "submit", "--write", self.dir, "--", "sh", "-c", f"echo done > {self.dir}/job")
        if done.returncode:
            raise RefusedError(done.stderr)
        is_waiting = "is offline" in done.stderr
        if is_waiting:
            nexus("zone", "online", self.dir)
        wait_until("the job is merged", (self.dir / "job").exists)
        wait_until("it has ended", lambda: "echo done" not in self.volume.run("job", "ls", "--state", "running"))
        assert (self.dir / "job").read_text() == "done\n"
        if is_waiting:
            go_offline(self.dir)

    def attach(self):
        (self.dir / "attached").mkdir()
        attempt("attach", os.environ["BUCKET"] + "-operation", self.dir / "attached", *BUCKET_FLAGS)
        (self.dir / "attached/object").write_text("stored\n")
        nexus("detach", self.dir / "attached")

    def restart(self):
        attempt("restart", self.volume.data)
        assert self.file.read_text() == "one\n"

    def share(self):
        attempt("share", self.dir, "--name", "shared")
        assert self.file.read_text() == "one\n"


class TrackedOperations(Operations):
    """The directory is on the host, beside the volume. A command that takes a volume gets the directory instead."""

    def in_project(self, *words):
        return attempt(*words, cwd=self.dir)

    def merge(self):
        self.in_project("run", "--project", ".", "--branch", "try", "--", "touch", "merged")
        assert not (self.dir / "merged").exists()
        self.in_project("merge", "try")
        assert (self.dir / "merged").exists()

    def mount(self, name="further", *flags):
        attempt("mount", HERE / name, "--data", self.dir, *flags)

    def client(self):
        attempt("--mount", self.dir, "cat", "nexus:/file")

    def run(self, agent="worker"):
        self.in_project("run", "--project", ".", "--agent", agent, "--", "sh", "-c", f"echo done > {agent}")
        assert (self.dir / agent).read_text() == "done\n"

    def undo(self):
        self.run("undone")
        self.in_project("undo")
        assert not (self.dir / "undone").exists()

    def job(self):
        attempt("job", "submit", "--write", self.dir, "--", "true", cwd=self.volume.point)

    def restart(self):
        attempt("restart", self.dir)


class WorkspaceOperations(Operations):
    """The directory is in a client's mount of a branch. A command that takes a volume goes to the server."""

    def on_volume(self, *words):
        return attempt(*SERVER_FLAGS, *words)

    def mount(self, name="further", *flags):
        self.on_volume("mount", HERE / name, *flags)
        try:
            assert (HERE / name / self.in_volume / "file").read_text() == "one\n"
        finally:
            nexus("umount", HERE / name)

    def run(self, agent="worker"):
        self.on_volume("run", "--", "sh", "-c", f"echo done > /work/{self.in_volume}/{agent}")
        assert (self.dir / agent).read_text() == "done\n"

    def undo(self):
        self.on_volume("undo", "--agent", "worker")

    def restart(self):
        attempt("restart", self.dir.parent)
        assert self.file.read_text() == "one\n"


def go_offline(directory):
    wait_until("it is offline", lambda: command("zone", "offline", directory).returncode == 0)


def try_all(volume, directory, in_volume=None):
    print_refusals(Operations(volume, directory, in_volume))


def print_refusals(operations):
    refusals = {}
    for name in os.environ["OPERATIONS"].split():
        operations.file.write_text("one\n")
        try:
            getattr(operations, name)()
        except RefusedError as refusal:
            refusals[name] = str(refusal)
    print(json.dumps(refusals))


def mounted(*flags, **options):
    volume = Volume().mount("--listen", ADDRESSES[0], *flags, **options)
    CLEANUP.callback(command, "umount", volume.point)
    (volume.point / "top/dir").mkdir(parents=True)
    return volume, volume.point / "top/dir"


def in_new_zone(*flags):
    volume, directory = mounted()
    nexus("share", directory.parent, *flags)
    return volume, directory


def with_bucket(place):
    place.mkdir(exist_ok=True)
    nexus("attach", os.environ["BUCKET"] + "-situation", place, *BUCKET_FLAGS)


def writeback():
    volume = Volume().mount("-o", "writeback")
    CLEANUP.callback(command, "umount", volume.point)
    (volume.point / "dir").mkdir()
    try_all(volume, volume.point / "dir")


def in_memory():
    try_all(*mounted("--metastore", "memory"))


def other_transport():
    try_all(*mounted(transport="fuser"))


def subdir():
    volume, _ = mounted()
    nexus("umount", volume.point)
    volume.mount("-o", "subdir=top")
    try_all(volume, volume.point / "dir", "top/dir")


def in_zone():
    try_all(*in_new_zone())


def in_eventual_zone():
    try_all(*in_new_zone("--mode", "eventual"))


def offline():
    volume, directory = in_new_zone("--mode", "eventual")
    go_offline(directory)
    try_all(volume, directory)


def in_bucket():
    volume, _ = mounted()
    with_bucket(volume.point / "bucket")
    (volume.point / "bucket/dir").mkdir()
    try_all(volume, volume.point / "bucket/dir")


def zone_below():
    volume, directory = mounted()
    (directory / "zone").mkdir()
    nexus("share", directory / "zone")
    assert "empty in the branch" in command("branch", "create", directory, "warned").stderr
    volume.run("branch", "rm", "warned")
    try_all(volume, directory)


def bucket_below():
    volume, directory = mounted()
    with_bucket(directory / "bucket")
    nexus("run", "--agent", "uploader", "--write", directory, "--", "touch", directory / "bucket/object")
    undone = command("--mount", volume.data, "undo", "--agent", "uploader")
    assert "in the bucket at" in undone.stdout + undone.stderr, undone
    try_all(volume, directory)


def schedule():
    volume, directory = mounted()
    nexus("snapshot", "auto", directory, "--every", "1h", "--keep", "7d")
    try_all(volume, directory)


def branch():
    volume, directory = mounted()
    nexus("branch", "create", directory, "other")
    try_all(volume, directory)


def active_run():
    volume, directory = mounted()
    words = ["run", "--agent", "busy", "--write", directory, "--", "sh", "-c", "cd /; echo ready; read line"]
    run = spawn(os.environ["BINARY"], *words, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert run.stdout.readline() == "ready\n"
    try_all(volume, directory)
    run.communicate("\n")


def running_job():
    volume, directory = mounted()
    (volume.point / "elsewhere").mkdir()
    nexus("job", "submit", "--write", volume.point / "elsewhere", "--", "sleep", "600")
    wait_until("it runs", lambda: " running " in volume.run("job", "ls"))
    try_all(volume, directory)


def open_by_client():
    volume, directory = mounted("--serve", ADDRESSES[1])
    volume.run("user", "add", "remote", "--level", "admin")
    nexus("grant", "remote", "editor", volume.point)
    Path("token").touch(0o600)
    Path("token").write_text(volume.run("token", "create", "remote"))
    nexus("mount", HERE / "client", *SERVER_FLAGS)
    CLEANUP.callback(command, "umount", HERE / "client")
    with open(HERE / "client/top/held", "w"):
        try_all(volume, directory)


def terminate(pid):
    os.kill(pid, signal.SIGTERM)
    wait_until("the daemon exits", lambda: process_state(pid)[0] == "Z")


def tracked():
    volume, _ = mounted()
    for name in "home", "project":
        (HERE / name).mkdir()
    os.environ.update(HOME=str(HERE / "home"), XDG_STATE_HOME=str(HERE / "state"))
    operations = TrackedOperations(volume, HERE / "project", ".")
    # A directory is tracked from its first run on, which also starts the private volume's daemon.
    operations.run("first")
    lock = HERE / "state/nexus/.private/volume/LOCK"
    CLEANUP.callback(terminate, int(lock.read_text().split()[1]))
    print_refusals(operations)


def workspace():
    volume, directory = mounted("--serve", ADDRESSES[1])
    nexus("branch", "create", directory.parent, "task")
    Path("token").touch(0o600)
    Path("token").write_text(volume.run("token", "create", "agent:worker", "--branch", "task"))
    nexus("mount", HERE / "client", "--transport", "device", *SERVER_FLAGS)
    CLEANUP.callback(command, "umount", HERE / "client")
    print_refusals(WorkspaceOperations(volume, HERE / "client/dir", "dir"))


run_case(globals())
