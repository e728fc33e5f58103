"""Locks taken through two mounts. Arguments: the test, and one directory in each mount."""

import errno
import fcntl
import multiprocessing
import os
import signal
import sqlite3
import struct
import sys
from fcntl import F_RDLCK, F_UNLCK, F_WRLCK
from pathlib import Path

from polling import wait_until

TIMEOUT = 60
FLOCK_STRUCT = "hhqqi4x"
KINDS = ("flock", "fcntl", "ofd")


def lock(fd, kind, mode, wait=False, start=0, length=0):
    """Returns whether the lock was granted."""
    try:
        if kind == "flock":
            operation = {F_RDLCK: fcntl.LOCK_SH, F_WRLCK: fcntl.LOCK_EX, F_UNLCK: fcntl.LOCK_UN}[mode]
            fcntl.flock(fd, operation | (0 if wait else fcntl.LOCK_NB))
        else:
            commands = {"fcntl": (fcntl.F_SETLK, fcntl.F_SETLKW), "ofd": (fcntl.F_OFD_SETLK, fcntl.F_OFD_SETLKW)}
            fcntl.fcntl(fd, commands[kind][wait], struct.pack(FLOCK_STRUCT, mode, os.SEEK_SET, start, length, 0))
    except OSError as error:
        if error.errno not in (errno.EAGAIN, errno.EACCES):
            raise
        return False
    return True


def blocker(fd, mode, start=0, length=0):
    """The mode, start and length that F_GETLK reports."""
    answer = fcntl.fcntl(fd, fcntl.F_GETLK, struct.pack(FLOCK_STRUCT, mode, os.SEEK_SET, start, length, 0))
    mode, _, start, length, _ = struct.unpack(FLOCK_STRUCT, answer)
    return mode, start, length


class Process:
    """A process that opens a file, and calls functions on its descriptor when asked to."""

    def __init__(self, path, flags=os.O_RDWR | os.O_CREAT):
        self.pipe, theirs = multiprocessing.Pipe()
        self.process = multiprocessing.Process(target=self.serve, args=(theirs, path, flags), daemon=True)
        self.process.start()
        theirs.close()
        self.result()

    @staticmethod
    def serve(pipe, path, flags):
        def interrupt(_number, _frame):
            raise InterruptedError

        signal.signal(signal.SIGUSR1, interrupt)
        fd = os.open(path, flags, 0o644)
        pipe.send("open")
        while True:
            function, arguments, keywords = pipe.recv()
            try:
                pipe.send("started")
                result = function(fd, *arguments, **keywords)
            except InterruptedError:
                result = "interrupted"
            pipe.send(result)

    def start(self, function, *arguments, **keywords):
        self.pipe.send((function, arguments, keywords))
        assert self.result() == "started"

    def result(self):
        assert self.pipe.poll(TIMEOUT), "a call does not return"
        return self.pipe.recv()

    def call(self, function, *arguments, **keywords):
        self.start(function, *arguments, **keywords)
        return self.result()

    def block_on(self, kind, mode=F_WRLCK):
        self.start(lock, kind, mode, wait=True)
        stat = Path(f"/proc/{self.process.pid}/stat")
        wait_until("the process sleeps", lambda: stat.read_text().rpartition(") ")[2][0] in "SD")
        assert not self.pipe.poll(), f"a conflicting {kind} lock was granted"

    def kill(self):
        self.process.kill()
        self.process.join(TIMEOUT)
        assert self.process.exitcode is not None, "a process cannot be killed"


def modes(here, there, kind):
    holder, rival = Process(here), Process(there)
    assert holder.call(lock, kind, F_WRLCK)
    assert not rival.call(lock, kind, F_WRLCK) and not rival.call(lock, kind, F_RDLCK), kind
    assert holder.call(lock, kind, F_RDLCK)
    assert not rival.call(lock, kind, F_WRLCK) and rival.call(lock, kind, F_RDLCK), kind
    assert holder.call(lock, kind, F_UNLCK)
    assert rival.call(lock, kind, F_WRLCK), kind
    assert not holder.call(lock, kind, F_RDLCK), kind
    assert rival.call(lock, kind, F_UNLCK)


def ranges(here, there, kind):
    holder, rival = Process(here), Process(there)
    assert holder.call(lock, kind, F_WRLCK, start=100, length=100)
    assert rival.call(blocker, F_RDLCK) == (F_WRLCK, 100, 100), kind
    assert rival.call(blocker, F_WRLCK, 0, 100)[0] == F_UNLCK, kind
    # The two kinds of range lock conflict with each other, and neither does with flock.
    for other_kind in "fcntl", "ofd":
        assert not rival.call(lock, other_kind, F_RDLCK, start=199, length=10), kind
    assert rival.call(lock, "flock", F_WRLCK), kind
    assert holder.call(lock, kind, F_UNLCK, start=100, length=50)
    assert rival.call(blocker, F_RDLCK) == (F_WRLCK, 150, 50), kind
    assert rival.call(lock, kind, F_WRLCK, start=0, length=150), kind
    assert not holder.call(lock, kind, F_RDLCK, start=149, length=1), kind


def waits(here, there, kind):
    for release in lambda holder: holder.call(lock, kind, F_UNLCK), lambda holder: holder.call(os.close), Process.kill:
        holder, waiter = Process(here), Process(there)
        assert holder.call(lock, kind, F_WRLCK)
        waiter.block_on(kind)
        release(holder)
        assert waiter.result() is True, kind
        assert waiter.call(lock, kind, F_UNLCK)


def abandoned_waits(here, there, kind):
    holder, interrupted, killed = Process(here), Process(there), Process(there)
    assert holder.call(lock, kind, F_WRLCK)
    interrupted.block_on(kind)
    killed.block_on(kind)
    os.kill(interrupted.process.pid, signal.SIGUSR1)
    assert interrupted.result() == "interrupted", kind
    killed.kill()
    # Neither waiter gets the lock afterwards.
    assert holder.call(lock, kind, F_UNLCK)
    assert Process(there).call(lock, kind, F_WRLCK, wait=True), kind


def conflicts(one, other):
    for kind in KINDS:
        for test in [modes, waits, abandoned_waits] + ([] if kind == "flock" else [ranges]):
            name = f"{test.__name__}-{kind}-{os.getpid()}"
            test(one / name, other / name, kind)
            for process in multiprocessing.active_children():
                process.kill()
                process.join()


def reader(one, other):
    """The second mount is read-only."""
    for kind in KINDS:
        writer, reading = Process(one / kind), Process(other / kind, os.O_RDONLY)
        assert writer.call(lock, kind, F_WRLCK)
        assert not reading.call(lock, kind, F_RDLCK), kind
        reading.block_on(kind, F_RDLCK)
        assert writer.call(lock, kind, F_UNLCK)
        assert reading.result() is True and not writer.call(lock, kind, F_WRLCK), kind
        writer.block_on(kind)
        reading.kill()
        assert writer.result() is True, kind


def reopen(one, other):
    """A lock is free as soon as close(2) has returned."""
    for kind in KINDS:
        for turn in range(200):
            fd = os.open((one, other)[turn % 2] / f"reopen-{kind}", os.O_RDWR | os.O_CREAT, 0o644)
            assert lock(fd, kind, F_WRLCK), f"a closed file still has its {kind} lock in turn {turn}"
            os.close(fd)


def in_parallel(paths, function, *arguments):
    processes = [Process(path) for path in paths]
    for process in processes:
        process.start(function, *arguments)
    for process in processes:
        process.result()


def increment(fd, kind, times):
    for _ in range(times):
        assert lock(fd, kind, F_WRLCK, wait=True)
        os.pwrite(fd, b"%020d" % (int(os.pread(fd, 20, 0) or b"0") + 1), 0)
        assert lock(fd, kind, F_UNLCK)


def counter(one, other):
    for kind in KINDS:
        paths = [one / f"counter-{kind}", other / f"counter-{kind}"] * 2
        in_parallel(paths, increment, kind, 25)
        totals = [int(path.read_bytes()) for path in paths]
        assert totals == [100] * 4, (kind, totals)


def insert(fd, times):
    connection = sqlite3.connect(os.readlink(f"/proc/self/fd/{fd}"), timeout=TIMEOUT, isolation_level=None)
    connection.execute("pragma synchronous=off")
    for turn in range(times):
        connection.execute("begin immediate")
        connection.execute("insert into rows select n, ? from total", (os.urandom(200 * turn),))
        connection.execute("update total set n = n + 1")
        connection.execute("commit")
    connection.close()


def sqlite(one, other):
    """With the default rollback journal."""
    paths = [one / "database", other / "database"]
    connection = sqlite3.connect(paths[0])
    connection.executescript("create table rows (n unique, pad); create table total as select 0 as n")
    connection.close()
    in_parallel(paths * 2, insert, 10)
    for path in paths:
        connection = sqlite3.connect(path)
        queries = "pragma integrity_check", "select count(*) from rows", "select n from total"
        found = [connection.execute(query).fetchone()[0] for query in queries]
        assert found == ["ok", 40, 40], found
        connection.close()


if __name__ == "__main__":
    multiprocessing.set_start_method("fork")
    tests = {test.__name__: test for test in (conflicts, reader, reopen, counter, sqlite)}
    tests[sys.argv[1]](*map(Path, sys.argv[2:]))
