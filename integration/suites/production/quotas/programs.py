"""What programs see under quotas. Usage: programs.py FUNCTION [ARGUMENT...], in the directory that it works on."""

import contextlib
import errno
import os
import random
import shutil
import stat
import sys
import time

KIB = 1024


def write(path, size, mode="wb"):
    with open(path, mode) as file:
        file.write(b"x" * size)


def refused(call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        assert error.errno == errno.EDQUOT, error
    else:
        raise AssertionError(f"{call.__name__}{arguments} succeeded")


def df(path):
    """The size, used and available KiB, and the used inodes."""
    stats = os.statvfs(path)
    blocks = stats.f_blocks, stats.f_blocks - stats.f_bfree, stats.f_bavail
    return *(count * stats.f_frsize // KIB for count in blocks), stats.f_files - stats.f_ffree


def expect(found, wanted):
    assert found == wanted, f"{found}, expected {wanted}"


def nested():
    """`outer` has a quota of 1 MiB and 8 inodes, and `outer/inner` one of 256 KiB."""
    write("outer/inner/a", 256 * KIB)
    refused(write, "outer/inner/a", 1, "ab")
    write("outer/inner/a", 256 * KIB, "r+b")
    expect(df("outer/inner"), (256, 256, 0, 2))
    os.link("outer/inner/a", "outer/link")
    os.unlink("outer/inner/a")
    write("outer/b", 700 * KIB)
    expect(df("outer"), (1024, 956, 68, 3))
    expect(df("outer/inner"), (256, 0, 68, 3))

    os.makedirs("tree/deep")
    write("tree/deep/c", 100 * KIB)
    refused(os.rename, "tree", "outer/inner/tree")
    refused(os.link, "tree/deep/c", "outer/c")
    with open("tree/deep/c") as source, open("outer/sparse", "w") as sparse:
        sparse.truncate(1 << 40)
        refused(os.posix_fallocate, sparse.fileno(), 0, 100 * KIB)
        refused(os.copy_file_range, source.fileno(), sparse.fileno(), 100 * KIB)
    os.rename("outer/b", "b")
    os.rename("tree", "outer/inner/tree")
    expect(df("outer"), (1024, 356, 668, 6))

    os.symlink("link", "outer/symlink")
    os.mkfifo("outer/fifo")
    refused(os.mkdir, "outer/inner/ninth")
    os.rename("outer/fifo", "outer/inner/fifo")
    shutil.rmtree("outer/inner/tree")
    for _ in range(5):
        write("outer/rest", 768 * KIB)
        os.unlink("outer/rest")
    expect(df("outer"), (1024, 256, 768, 5))


def unnamed():
    """The current directory has 1 MiB of room."""
    file = os.open(".", os.O_TMPFILE | os.O_WRONLY)
    os.posix_fallocate(file, 0, 1024 * KIB)
    refused(os.pwrite, file, b"x", 1024 * KIB)
    os.close(file)
    deadline = time.monotonic() + 60
    while df(".")[1] > 0:
        assert time.monotonic() < deadline, "the closed file still counts"
        time.sleep(0.02)


def run():
    """The current directory is in a run with a quota of 1 MiB, and has a file `old` of 2 MiB."""
    write("new", 1024 * KIB)
    expect(df(".")[:3], (1024, 1024, 0))
    refused(write, "old", 1, "ab")
    write("old", 2048 * KIB, "r+b")
    os.unlink("old")
    refused(os.mkdir, "dir")
    write("new", 512 * KIB)
    for _ in range(5):
        write("next", 512 * KIB)
        os.rename("next", "new")
    os.unlink("new")
    unnamed()
    for number in range(256):
        write(str(number), 0)
    refused(write, "last", 0)


def fill(prefix):
    """Writes files of 16 KiB up to the limit, and prints how many writes succeeded."""
    for number in range(100_000):
        with open(f"{prefix}{number}", "wb", buffering=0) as file:
            try:
                file.write(b"x" * 16 * KIB)
            except OSError as error:
                assert error.errno == errno.EDQUOT, error
                print(number)
                return
    raise AssertionError("there is no limit")


def churn(seed):
    """Changes files in and around the quotas of `nested` until the daemon is gone."""
    rng = random.Random(seed)

    def path():
        return "/".join([rng.choice([".", "outer", "outer/inner"]), *rng.choices("abcdef", k=rng.randint(1, 2))])

    for step in range(10_000_000):
        if step == 1500:
            write(f"started{seed}", 0)
        calls = [(write, path(), rng.randint(1, 9) * 4 * KIB, rng.choice(["ab", "wb"])), (os.unlink, path())]
        calls += [(os.rename, path(), path()), (os.link, path(), path()), (os.mkdir, path()), (os.rmdir, path())]
        call, *arguments = rng.choice(calls)
        with contextlib.suppress(OSError):
            call(*arguments)
        try:
            os.statvfs(".")
        except OSError:
            return


def exact(*tops):
    """Compares df with a walk of each tree."""
    for top in tops:
        found = [os.lstat(f"{parent}/{name}") for parent, dirs, files in os.walk(top) for name in dirs + files]
        sizes = {one.st_ino: one.st_size if stat.S_ISREG(one.st_mode) else 0 for one in found}
        expect(df(top)[1::2], (sum(sizes.values()) // KIB, len(sizes)))


def populate(count):
    for number in range(int(count)):
        os.mknod(str(number))


globals()[sys.argv[1]](*sys.argv[2:])
