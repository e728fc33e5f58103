"""Programs on several nodes of a zone that get in each other's way.

usage: crowd.py names|counter ROUNDS ZONE...
"""
import contextlib
import fcntl
import multiprocessing
import os
import sys

ROUNDS = int(sys.argv[2])


def names(zone):
    """A name that others keep making and removing can always be opened with O_CREAT, as lock files are."""
    os.chdir(zone)
    os.chmod(".", 0o2775)
    os.umask(0)
    # Each is another user of one team.
    os.setgroups([os.stat(".").st_gid])
    os.setgid(2000 + zones.index(zone))
    os.setuid(2000 + zones.index(zone))
    for _ in range(ROUNDS):
        os.close(os.open("lock", os.O_CREAT | os.O_WRONLY, 0o660))
        with contextlib.suppress(FileNotFoundError):
            os.unlink("lock")


def counter(zone):
    """The lock of one file guards another, which stays open."""
    lock, data = (os.open(f"{zone}/{name}", os.O_CREAT | os.O_RDWR) for name in ("guard", "counter"))
    for _ in range(ROUNDS):
        fcntl.flock(lock, fcntl.LOCK_EX)
        os.pwrite(data, b"%8d" % (int(os.pread(data, 8, 0) or 0) + 1), 0)
        fcntl.flock(lock, fcntl.LOCK_UN)


what, zones = sys.argv[1], sys.argv[3:]
programs = [multiprocessing.get_context("fork").Process(target=globals()[what], args=[zone]) for zone in zones]
for program in programs:
    program.start()
for program in programs:
    program.join()
assert all(program.exitcode == 0 for program in programs)
if what == "counter":
    counted = int(open(f"{zones[0]}/counter").read())
    assert counted == ROUNDS * len(zones), f"{counted} of {ROUNDS * len(zones)} were counted"
