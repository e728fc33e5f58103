"""A name that one node has changed stands for the new thing on another at once, whose kernel has just cached the old.

usage: paths.py ZONE...
"""
import itertools
import os
import sys
from pathlib import Path


def swap_directory(here, there):
    for name, files in [("now", ["f"]), ("new", ["f", "more"])]:
        (here / name / "sub").mkdir(parents=True)
        for file in files:
            (here / name / "sub" / file).write_text(name)
    (there / "now/sub/f").read_text()
    (here / "now").rename(here / "old")
    (here / "new").rename(here / "now")


def read_in_directory(here, there):
    swap_directory(here, there)
    assert (there / "now/sub/f").read_text() == "new"


def find_in_directory(here, there):
    swap_directory(here, there)
    assert (there / "now/sub/more").read_text() == "new"


def remove_in_directory(here, there):
    swap_directory(here, there)
    (there / "now/sub/f").unlink()
    assert os.listdir(here / "old/sub") == ["f"]


def read_through_link(here, there):
    for name in ["now", "new"]:
        (here / f"{name}.txt").write_text(name)
        (here / name).symlink_to(f"{name}.txt")
    (there / "now").read_text()
    (here / "new").rename(here / "now")
    assert (there / "now").read_text() == "new"


def change_mode(here, there):
    (here / "now").touch()
    (here / "new").touch()
    (there / "now").stat()
    os.listdir(there)
    (here / "new").rename(here / "now")
    (there / "now").chmod(0o600)
    with open(here / "now") as file:
        assert os.fstat(file.fileno()).st_mode & 0o777 == 0o600


def take_turns(here, there):
    (here / "lock").mkdir()
    os.listdir(there / "lock")
    (here / "lock").rmdir()
    (there / "lock").mkdir()


def misses(case, places):
    try:
        return case(*places)
    except (AssertionError, OSError) as error:
        return repr(error)


PAIRS = list(itertools.permutations(sys.argv[1:], 2)) * 3
# What opens nothing asks nobody, and misses a change that has not arrived when the leader's pledge runs out.
for case, allowed in [(read_in_directory, 0), (find_in_directory, 0), (read_through_link, 0),
                      (remove_in_directory, 2), (change_mode, 2), (take_turns, 2)]:
    missed = []
    for number, zones in enumerate(PAIRS):
        places = [Path(zone, f"{case.__name__} {number}") for zone in zones]
        places[0].mkdir()
        missed += filter(None, [misses(case, places)])
    assert len(missed) <= allowed, f"{case.__name__}: {len(missed)} of {len(PAIRS)}: {missed[0]}"
