"""Does the same at random in an attached bucket and in a folder on this disk; all answers must be alike.

usage: attached.py BUCKET FOLDER SEED STEPS
"""
import errno
import os
import random
import sys

bucket, folder, seed, steps = sys.argv[1:5]
chance = random.Random(int(seed))
NAMES = ["a", "a.b", "c &<+%20#?ü"]


def write(path, flags, at, content):
    file = os.open(path, os.O_WRONLY | flags, 0o644)
    try:
        os.pwrite(file, content, at)
    finally:
        os.close(file)


def read(path):
    with open(path, "rb") as file:
        return file.read()


def write_and_rename(path, other, content):
    with open(path, "wb", buffering=0) as file:
        file.write(content)
        os.rename(path, other)
        file.write(content)


def outcome(step, root, names):
    try:
        return step(*(os.path.join(root, name) for name in names))
    except OSError as error:
        # POSIX leaves the choice between the two.
        return "EEXIST" if error.errno == errno.ENOTEMPTY else errno.errorcode[error.errno]


for number in range(int(steps)):
    names = ["/".join(chance.choices(NAMES, k=chance.choice([1, 2, 2, 3]))) for _ in range(2)]
    content, at = chance.randbytes(chance.choice([0, 9, 70000])), chance.choice([0, 5, 80000])
    flags = chance.choice([0, os.O_CREAT]) | chance.choice([0, os.O_TRUNC, os.O_APPEND, os.O_CREAT | os.O_EXCL])
    what, step = chance.choice([
        ("write", lambda path, _: write(path, flags, at, content)),
        ("write and rename", lambda path, other: write_and_rename(path, other, content)),
        ("read", lambda path, _: read(path)),
        ("truncate", lambda path, _: os.truncate(path, at)),
        ("list", lambda path, _: sorted(os.listdir(os.path.dirname(path)))),
        ("mkdir", lambda path, _: os.makedirs(path)),
        ("rmdir", lambda path, _: os.rmdir(path)),
        ("unlink", lambda path, _: os.unlink(path)),
        ("rename", os.rename),
    ])
    got, expected = outcome(step, bucket, names), outcome(step, folder, names)
    assert got == expected, f"seed {seed}, step {number}: {what} {names} gave {got!r:.80}, not {expected!r:.80}"
