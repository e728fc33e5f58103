"""Everything that a program can hold in a mount."""

import errno
import fcntl
import mmap
import os
import subprocess
import sys
from pathlib import Path

from daemon import fails, process_state, spawn
from polling import wait_until

CONTENT = os.urandom(64 << 10)
WAITER = """
import fcntl, sys
file = open(sys.argv[1], "r+")
print(flush=True)
fcntl.lockf(file, fcntl.LOCK_EX)
"""


def wait_for_lock(path):
    waiter = spawn(sys.executable, "-Sc", WAITER, path, stdout=subprocess.PIPE)
    waiter.stdout.readline()
    wait_until("the waiter blocks", lambda: process_state(waiter.pid)[0] == "S")
    return waiter


def read_uncached(fd):
    os.fsync(fd)
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    return os.pread(fd, 1 << 20, 0)


class Held:
    """Holds things in a new directory. `other` is the same directory in another mount, where its locks must count."""

    def __init__(self, top, other=None):
        self.top, self.other = top, other or top
        (top / "list").mkdir(parents=True)
        # More than one getdents(2) returns.
        self.names = [f"{number:0250}" for number in range(140)]
        for name in self.names:
            os.mknod(top / "list" / name)
        self.stream = os.scandir(top / "list")
        self.first = next(self.stream).name
        self.files = {}
        for name in ["open", "unlinked", "mapped", "flock", "fcntl"]:
            self.files[name] = os.open(top / name, os.O_RDWR | os.O_CREAT)
            os.write(self.files[name], CONTENT)
        (top / "unlinked").unlink()
        self.mapping = mmap.mmap(self.files["mapped"], 0)
        self.mapping[:6] = b"before"
        self.shell = spawn("sh", "-c", "read line; echo $line > from-cwd", cwd=top, stdin=subprocess.PIPE)
        fcntl.flock(self.files["flock"], fcntl.LOCK_EX)
        fcntl.lockf(self.files["fcntl"], fcntl.LOCK_EX)
        self.waiters = [wait_for_lock(place / "fcntl") for place in [top, top, self.other]]

    def check(self):
        for name in ["open", "unlinked", "fcntl"]:
            os.write(self.files[name], b"more")
            assert read_uncached(self.files[name]) == CONTENT + b"more", (self.top, name)
        self.mapping[-5:] = b"after"
        self.mapping.close()
        assert read_uncached(self.files["mapped"]) == b"before" + CONTENT[6:-5] + b"after"
        assert sorted([self.first, *(entry.name for entry in self.stream)]) == self.names
        self.shell.communicate("here\n")
        assert Path(self.other, "from-cwd").read_text() == "here\n"

        assert [waiter.poll() for waiter in self.waiters] == [None] * 3, self.top
        self.waiters[0].terminate()
        self.waiters[0].wait(60)
        with open(self.other / "flock") as rival:
            assert fails(errno.EAGAIN, fcntl.flock, rival, fcntl.LOCK_EX | fcntl.LOCK_NB), self.top
            for fd in self.files.values():
                os.close(fd)
            fcntl.flock(rival, fcntl.LOCK_EX)
        assert [waiter.wait(60) for waiter in self.waiters[1:]] == [0, 0], self.top
