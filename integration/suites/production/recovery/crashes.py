"""No mount point is bare after a crash of the daemon. The argument names the case to run."""

import errno
import os
import signal
import subprocess
import threading
from pathlib import Path

from daemon import (
    ADDRESSES,
    CLEANUP,
    HERE,
    Volume,
    command,
    fails,
    mount_points,
    nexus,
    process_state,
    run_case,
    spawn,
)
from polling import wait_until


class Logger(threading.Thread):
    """Appends to a file, and makes its directory if that is missing, as many programs do."""

    def __init__(self, point):
        super().__init__(daemon=True)
        self.file = point / f"logs-{point.name}/app.log"
        self.written = 0
        self.stopped = threading.Event()
        CLEANUP.callback(self.stopped.set)
        self.start()

    def run(self):
        while not self.stopped.wait(0.002):
            try:
                self.file.parent.mkdir(exist_ok=True)
                with open(self.file, "ab", buffering=0) as file:
                    file.write(b"x")
            except OSError:
                continue
            self.written += 1

    def await_progress(self):
        goal = self.written + 2
        wait_until(f"{self.file} is written", lambda: self.written >= goal)

    def check(self):
        """Every append that succeeded is in the mount."""
        self.stopped.set()
        self.join()
        assert self.file.stat().st_size >= self.written, (self.file, self.file.stat().st_size, self.written)


def crash(volume):
    killed = volume.pid()
    os.kill(killed, signal.SIGKILL)
    wait_until("the daemon is gone", lambda: process_state(killed)[0] == "Z")
    wait_until("the next one responds", lambda: command("gc", "-n", volume.data).returncode == 0)


def is_read_only(point):
    return os.statvfs(point).f_flag & os.ST_RDONLY


def all_mounts_come_back(transport="device"):
    volume = Volume().mount("--supervise", "--listen", ADDRESSES[0], transport=transport)
    top = volume.point
    for name in ["project", "team", "zone", "bucket", "zone/bucket"]:
        (top / name).mkdir()
    nexus("share", top / "zone")
    is_root = os.geteuid() == 0
    buckets = [top / "bucket", top / "zone/bucket"]
    for index, bucket in enumerate(buckets):
        nexus("attach", f"{os.environ['BUCKET']}{index}", bucket, "--endpoint", os.environ["ENDPOINT"], "--region", "x")
    volume.run("user", "add", "bob")
    nexus("grant", "bob", "editor", top / "team")
    further = volume.add("further")
    view = volume.add("view", "--as", "bob", "-o", "subdir=team")
    branches = [HERE / "outside", top / "inside"] if is_root else [HERE / "outside"]
    for branch in branches:
        nexus("branch", "create", top / "project", branch.name, "--at", branch)
    before = sorted(mount_points())
    loggers = [Logger(point) for point in [top, top / "zone", further, view, *branches]]
    # A bucket's file is staged until it is closed, so a crash may take an append with it.
    in_buckets = [Logger(point) for point in buckets]
    for _ in range(2):
        for logger in loggers + in_buckets:
            logger.await_progress()
        crash(volume)
        assert sorted(mount_points()) == before, (mount_points(), (volume.data / "daemon.log").read_text())
    for logger in loggers + in_buckets:
        logger.await_progress()
    for logger in in_buckets:
        logger.stopped.set()
        logger.join()
    for logger in loggers:
        logger.check()
    assert os.listdir(view) == ["logs-view"] and os.listdir(top / "project") == []
    for bucket in buckets:
        nexus("detach", bucket)
    for point in [*branches, view, further]:
        nexus("umount", point)
    for point in [*buckets, *branches, view, further]:
        assert os.listdir(point) == [], point
    (top / "bucket/usable").write_text("again")
    volume.finish()
    assert os.listdir(top) == []


def all_mounts_come_back_over_fuser():
    all_mounts_come_back("fuser")


def all_mounts_come_back_over_io_uring():
    all_mounts_come_back("io_uring")


def the_mounts_that_are_left_come_back_with_their_options():
    volume = Volume().mount("--supervise", "-o", "noexec")
    supervisor = process_state(volume.pid())[1]
    gone = volume.add("gone")
    further = volume.add("further")
    volume.restart()
    later = volume.add("later")
    nexus("umount", gone)
    nexus("mount", later, "-o", "remount,ro")
    crash(volume)
    assert sorted(mount_points()) == [str(further), str(later), str(volume.point)]
    assert is_read_only(later) and not is_read_only(further)
    assert os.statvfs(volume.point).f_flag & os.ST_NOEXEC
    nexus("umount", volume.point)
    crash(volume)
    assert sorted(mount_points()) == [str(further), str(later)]
    (further / "file").write_text("content")
    assert (later / "file").read_text() == "content"
    for point in [later, further]:
        nexus("umount", point)
    wait_until("the supervisor exits", lambda: process_state(supervisor)[0] == "Z")


def an_unmount_during_the_recovery_is_final():
    volume = Volume().mount("--supervise")
    supervisor = process_state(volume.pid())[1]
    further = volume.add("further")
    for point, left in [(further, [str(volume.point)]), (volume.point, [])]:
        killed = volume.pid()
        os.kill(supervisor, signal.SIGSTOP)
        os.kill(killed, signal.SIGKILL)
        subprocess.check_call(["umount", "-ilc", point])
        os.kill(supervisor, signal.SIGCONT)
        if left:
            wait_until("the next daemon starts", lambda killed=killed: volume.pid() != killed)
            wait_until("it responds", lambda: command("gc", "-n", volume.data).returncode == 0)
        else:
            wait_until("the supervisor exits", lambda: process_state(supervisor)[0] == "Z")
        assert mount_points() == left


def a_new_mount_replaces_the_dead_one_in_one_step():
    volume = Volume().mount("--serve", ADDRESSES[0])
    volume.run("user", "add", "bob")
    nexus("grant", "bob", "editor", volume.point)
    Path("token").write_text(volume.run("token", "create", "user:bob"))
    remote = HERE / "remote"
    words = ["mount", remote, "--server", ADDRESSES[0], "--token-file", "token"]
    client = spawn(os.environ["BINARY"], *words, "--foreground")
    wait_until("the client has mounted", lambda: str(remote) in mount_points())
    loggers = [Logger(volume.point), Logger(remote)]
    loggers[1].await_progress()
    client.kill()
    client.wait()
    nexus(*words)
    loggers[1].await_progress()
    loggers[1].check()
    nexus("umount", remote)

    killed = volume.pid()
    os.kill(killed, signal.SIGKILL)
    wait_until("the daemon is gone", lambda: process_state(killed)[0] == "Z")
    assert command("mount", volume.point, "--data", HERE / "missing", "-o", "nocreate").returncode == 1
    assert mount_points() == [str(volume.point)]
    volume.mount()
    loggers[0].await_progress()
    loggers[0].check()
    volume.finish()
    assert os.listdir(volume.point) == os.listdir(remote) == []


def old_files_are_stale_and_new_ones_current():
    volume = Volume().mount("--supervise")
    top = volume.point
    further = volume.add("further")
    (top / "dir").mkdir()
    (top / "dir/file").write_text("old")
    number = (top / "dir/file").stat().st_ino
    old = os.open(top / "dir/file", os.O_RDWR)
    old_root = os.open(top, os.O_RDONLY)
    crash(volume)
    (further / "dir/file").write_text("newer")
    assert (top / "dir/file").stat().st_size == 5 and (top / "dir/file").stat().st_ino == number
    assert fails(errno.ESTALE, os.write, old, b"stale")
    # The handles of the new daemon have the same numbers as those that are closed now.
    new = [os.open(top / f"new{index}", os.O_RDWR | os.O_CREAT) for index in range(8)]
    fails(errno.ESTALE, os.close, old)
    os.close(old_root)
    volume.restart()
    for fd in new:
        os.write(fd, b"new")
        os.close(fd)
    crash(volume)
    assert (top / "dir/file").read_text() == "newer" and (top / "new7").read_text() == "new"
    volume.finish(further)


run_case(globals())
