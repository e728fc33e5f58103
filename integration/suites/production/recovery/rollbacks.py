"""A volume that goes back to an earlier state gives no file id out again. The argument names the case to run."""

import errno
import os
import shutil
import signal
import subprocess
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
    share,
    spawn,
)
from polling import wait_until

SERVE = ["--serve", ADDRESSES[0]]


def copy(source, target):
    shutil.rmtree(target, ignore_errors=True)
    subprocess.run(["cp", "-a", source, target], check=True)


def kill(volume):
    killed = volume.pid()
    os.kill(killed, signal.SIGKILL)
    wait_until("the daemon is gone", lambda: process_state(killed)[0] == "Z")
    for point in reversed(mount_points()):
        if Path(point).is_relative_to(volume.point):
            subprocess.check_call(["umount", "-ilc", point])


def start_server(*flags):
    volume = Volume().mount(*SERVE, *flags)
    volume.run("user", "add", "bob")
    nexus("grant", "bob", "editor", volume.point)
    Path("token").write_text(volume.run("token", "create", "user:bob"))
    return volume


class Sleeper:
    """A client that has a new file and a new directory open, and is stopped."""

    def __init__(self):
        self.point = HERE / "client"
        words = ["mount", self.point, "--server", ADDRESSES[0], "--token-file", "token", "--foreground"]
        self.daemon = spawn(os.environ["BINARY"], *words)
        wait_until("the client has mounted", lambda: str(self.point) in mount_points())
        (self.point / "build").mkdir()
        self.dir = os.open(self.point / "build", os.O_RDONLY)
        self.file = os.open(self.point / "mine.log", os.O_WRONLY | os.O_CREAT)
        os.fsync(self.file)
        # A process that is started meanwhile would wait for the stopped daemon when it closes its copies.
        self.holder = spawn("python3", "-c", WAKE, *map(str, self.fds()), pass_fds=self.fds(), **PIPES)
        assert self.holder.stdout.readline() == "ready\n"
        for fd in self.fds():
            os.close(fd)
        self.daemon.send_signal(signal.SIGSTOP)
        CLEANUP.callback(self.daemon.send_signal, signal.SIGCONT)
        os.waitpid(self.daemon.pid, os.WUNTRACED)

    def fds(self):
        return [self.file, self.dir]

    def wake(self):
        """Writes to the file and creates one in the directory. Returns the results."""
        self.daemon.send_signal(signal.SIGCONT)
        results = self.holder.communicate("\n")[0].split()
        nexus("umount", self.point)
        return results


PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
WAKE = """
import errno, os, sys
file, dir = map(int, sys.argv[1:])
print("ready", flush=True)
input()
for step in [lambda: (os.write(file, b"line"), os.fsync(file)), lambda: os.mkdir("made", dir_fd=dir)]:
    try:
        step()
        print("done")
    except OSError as error:
        print(errno.errorcode[error.errno])
"""


def check_stale(volume, sleeper):
    (volume.point / "contracts").mkdir()
    (volume.point / "payroll").write_text("salaries")
    results = sleeper.wake()
    assert (volume.point / "payroll").read_text() == "salaries" and os.listdir(volume.point / "contracts") == []
    assert len(results) == 2 and set(results) <= {"ESTALE", "EIO", "ENOENT"}, results


def are_stale_after_the_data_directory_is_copied_back():
    volume = start_server()
    nexus("umount", volume.point)
    copy(volume.data, "copy")
    volume.mount(*SERVE)
    sleeper = Sleeper()
    nexus("umount", volume.point)
    copy("copy", volume.data)
    check_stale(volume.mount(*SERVE), sleeper)
    volume.finish()


def are_stale_after_a_restore():
    store = HERE / "store"
    store.mkdir()
    volume = start_server("--store", f"file://{store}")
    nexus("umount", volume.point)
    copy(store, "backup")

    def restore():
        shutil.rmtree(volume.data)
        copy("backup", store)
        nexus("restore", f"file://{store}", "--data", volume.data)
        volume.mount(*SERVE)

    # Both restores start from the same state, so skipping a fixed amount would not do.
    restore()
    sleeper = Sleeper()
    kill(volume)
    restore()
    check_stale(volume, sleeper)
    volume.finish()


def are_stale_after_a_volume_in_memory_starts_again():
    volume = Volume()
    numbers = set()
    for _ in range(3):
        volume.mount("--metastore", "memory")
        (volume.point / "file").touch()
        numbers.add((volume.point / "file").stat().st_ino)
        nexus("umount", volume.point)
    assert len(numbers) == 3, numbers


def stay_valid_across_a_restart():
    volume = start_server()
    sleeper = Sleeper()
    nexus("umount", volume.point)
    volume.mount(*SERVE)
    assert sleeper.wake() == ["done", "done"]
    assert (volume.point / "mine.log").read_text() == "line" and os.listdir(volume.point / "build") == ["made"]
    volume.finish()


def give_no_rights_after_a_power_loss():
    """The services' database keeps a grant whose directory the volume has lost, as PostgreSQL does after a restore."""
    volume = Volume().mount()
    (volume.point / "common").mkdir()
    volume.run("user", "add", "bob")
    nexus("grant", "bob", "viewer", volume.point / "common")
    kill(volume)
    copy(volume.data, "on-disk")
    volume.mount()
    (volume.point / "public").mkdir()
    nexus("grant", "bob", "editor", volume.point / "public")
    kill(volume)
    copy(volume.data / "services", "on-disk/services")
    copy("on-disk", volume.data)
    volume.mount()
    (volume.point / "secret").mkdir()
    view = volume.add("view", "--as", "bob")
    assert os.listdir(view) == ["common"] and fails(errno.ENOENT, os.listdir, view / "secret")
    volume.finish(view)


def are_not_reused_after_a_recovery_of_the_zone():
    volume = Volume().mount("--listen", ADDRESSES[0])
    (volume.point / "z").mkdir()
    nexus("share", volume.point / "z")
    (other,) = share(volume, 1)
    nexus("umount", other.point)
    nexus("umount", volume.point)
    copy(volume.data, "behind")
    numbers = []
    for name in ["lost", "new"]:
        copy("behind", volume.data)
        volume.mount("--listen", ADDRESSES[0])
        if command("--mount", volume.data, "zone", "recover", "z", "--yes").returncode != 0:
            # The second member had not become a voter yet, so this one has a quorum.
            assert "NO QUORUM" not in volume.run("zone", "ls")
        (volume.point / "z" / name).touch()
        numbers.append((volume.point / "z" / name).stat().st_ino)
        nexus("umount", volume.point)
    assert numbers[0] != numbers[1], numbers


def leave_readdir32_with_narrow_numbers():
    # Of all volumes, one in memory skips the most numbers.
    volume = Volume().mount("--metastore", "memory")
    nexus("umount", volume.point)
    volume.mount("--metastore", "memory", "-o", "readdir32")
    further = volume.add("further")
    (volume.point / "dir").mkdir()
    (volume.point / "dir/file").write_text("x")
    nexus("branch", "create", volume.point / "dir", "branch", "--at", HERE / "branch")
    dirs = [volume.point / "dir", further / "dir", HERE / "branch"]
    numbers = {(path / "file").stat().st_ino for path in dirs}
    numbers |= {entry.inode() for path in dirs for entry in os.scandir(path)}
    assert len(numbers) == 1 and max(numbers) < 1 << 32, numbers
    nexus("snapshot", "create", HERE / "branch", "of-branch")
    for point in [HERE / "branch", further, volume.point]:
        nexus("umount", point)


run_case(globals())
