"""Copies sparse files that a running program has written through a mapping and has not synced."""

import mmap
import os
import subprocess
import sys

MIB = 1 << 20
root, outside = sys.argv[1:3]
EXPECTED = bytes(MIB) + b"x" * MIB + bytes(5 * MIB) + b"y" + bytes(MIB - 1)

# Started first: a child that inherits the mapping would write it back when it execs.
shell = subprocess.Popen(["sh"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=root)


def run(line):
    print(f"{line}; echo $?", file=shell.stdin, flush=True)
    assert shell.stdout.readline() == "0\n", line


def mapped(name):
    fd = os.open(f"{root}/{name}", os.O_RDWR | os.O_CREAT)
    os.ftruncate(fd, 8 * MIB)
    view = mmap.mmap(fd, 0)
    view[MIB : 2 * MIB] = b"x" * MIB
    view[7 * MIB] = ord("y")
    return fd, view


for name, copy in [("cp", f"cp cp '{outside}'"), ("tar", f"tar -cSf - tar | tar -xf - -C '{outside}'")]:
    fd, view = mapped(name)
    run(copy)
    with open(f"{outside}/{name}", "rb") as file:
        assert file.read() == EXPECTED, f"{name} lost mapped pages"
    assert os.stat(f"{outside}/{name}").st_blocks * 512 < 2 * MIB, f"{name} filled the holes"
    view.close()
    os.close(fd)

fd, view = mapped("seek")
assert os.lseek(fd, MIB, os.SEEK_HOLE) == 2 * MIB
assert os.lseek(fd, 2 * MIB, os.SEEK_DATA) == 7 * MIB
view[3 * MIB] = 1
assert os.lseek(fd, 2 * MIB, os.SEEK_DATA) == 3 * MIB, "a page that became dirty after an earlier seek"

# qemu aborts under O_DIRECT unless holes start and end at block boundaries.
os.pwrite(fd, b"z" * 512, 5 * MIB + 1024)
assert os.lseek(fd, 4 * MIB, os.SEEK_DATA) == 5 * MIB
assert os.lseek(fd, 5 * MIB, os.SEEK_HOLE) == 5 * MIB + 4096

# Linux takes a short read for the end of the file, so it must never ask for more than a buffer holds.
with open("/proc/self/mounts") as table:
    options = [line.split()[3] for line in table if line.split()[1] == root]
assert all("max_read=1048576" in line.split(",") for line in options), options

shell.stdin.close()
shell.wait()
