"""Makes random changes to a tree. Arguments: the directory, the seed, and the number of calls."""

import errno
import os
import random
import shutil
import stat
import sys

# Calls pick their paths blindly, so these errors are routine.
EXPECTED = {errno.EEXIST, errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.ENOTEMPTY, errno.EINVAL, errno.ENODATA}
NAMES = "abcdefgh"

os.chdir(sys.argv[1])
rng = random.Random(sys.argv[2])


def kind(path):
    return stat.S_IFMT(os.lstat(path).st_mode) if os.path.lexists(path) else None


def any_path():
    """A path that may exist, and passes through no symbolic link."""
    path = rng.choice(NAMES)
    while kind(path) == stat.S_IFDIR and rng.random() < 0.8:
        path += "/" + rng.choice(NAMES)
    return path


def write(path):
    with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o644), "wb") as file:
        file.seek(rng.choice([0, 0, 100, 200_000]))
        file.write(rng.randbytes(rng.choice([1, 300, 5000, 70_000])))


def change(path):
    found = kind(path)
    choices = [lambda: os.rename(path, any_path())]
    if found is None:
        choices = [lambda: write(path)] * 3 + [lambda: os.mkdir(path)] * 2 + [lambda: os.symlink(any_path(), path)]
    elif found != stat.S_IFDIR:
        choices += [lambda: os.unlink(path), lambda: os.link(path, any_path(), follow_symlinks=False)]
    elif rng.random() < 0.3:
        choices += [lambda: shutil.rmtree(path)]
    if found == stat.S_IFREG:
        choices += [lambda: write(path), lambda: os.truncate(path, rng.randrange(100_000))]
    if found in (stat.S_IFREG, stat.S_IFDIR):
        choices += [
            lambda: os.chmod(path, 0o700 | rng.randrange(0o100)),
            lambda: os.setxattr(path, f"user.{rng.randrange(2)}", rng.randbytes(20)),
            lambda: os.removexattr(path, f"user.{rng.randrange(2)}"),
        ]
    rng.choice(choices)()


for call in range(int(sys.argv[3])):
    try:
        change(any_path())
    except OSError as error:
        if error.errno not in EXPECTED:
            raise
    print("call", call, flush=True)
