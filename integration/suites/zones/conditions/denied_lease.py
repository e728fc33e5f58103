"""Checks that a distant member without a read lease sees each change as soon as it has returned on the leader.

Arguments: the zone on the leader, the zone on the distant member, and the round trip between them in seconds.
"""

import os
import stat
import sys
import time
from pathlib import Path

near = Path(sys.argv[1])
far = Path(sys.argv[2])
round_trip = float(sys.argv[3])


def await_denial() -> None:
    """Waits until a commit no longer waits for the distant member, although that has just read."""
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        os.listdir(far)
        began = time.monotonic()
        os.utime(near)
        if time.monotonic() - began < round_trip / 2:
            return
    sys.exit("commits still wait for the distant reader")


def cache(name: str) -> None:
    """Creates a file, and has the distant member cache its name, attributes and content."""
    (near / name).write_text(name)
    await_denial()
    assert (far / name).read_text() == name, f"{name} lacks its content"


def opened_mode(path: Path) -> int:
    with path.open() as file:
        return stat.S_IMODE(os.fstat(file.fileno()).st_mode)


def content(name: str) -> None:
    for text in (name.upper(), name * 2, "x"):
        (near / name).write_text(text)
        assert (far / name).read_text() == text, "the content is stale"


def attributes(name: str) -> None:
    (near / name).chmod(0o604)
    assert opened_mode(far / name) == 0o604, "the mode is stale"


def new_name(name: str) -> None:
    assert not (far / f"{name}.new").exists()
    os.link(near / name, near / f"{name}.new")
    assert (far / f"{name}.new").exists(), "a new name is missing"


def listing(name: str) -> None:
    (near / name).unlink()
    assert name not in os.listdir(far), "a removed name is listed"


def replaced_name(name: str) -> None:
    cache(f"{name}.new")
    (near / f"{name}.new").rename(near / name)
    assert (far / name).read_text() == f"{name}.new", "a replaced file was opened"


def chmod_of_replaced_name(name: str) -> None:
    os.link(near / name, near / f"{name}.old")
    cache(f"{name}.new")
    (near / f"{name}.new").rename(near / name)
    (far / name).chmod(0o604)
    assert opened_mode(near / name) == 0o604, "chmod changed the replaced file"


for number in range(2):
    for check in (content, attributes, new_name, listing, replaced_name, chmod_of_replaced_name):
        file_name = f"{check.__name__}-{number}"
        cache(file_name)
        check(file_name)
