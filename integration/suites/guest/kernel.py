"""What older kernels do differently, tried on the first and a further mount of a volume."""

import mmap
import os
import subprocess
import sys
import time
from pathlib import Path

first, further = map(Path, sys.argv[1:])


def nexus(*words):
    subprocess.run(["nexus-fuse", "--mount", first, *words], check=True)


# A file that is open for appending can be mapped, and appends still go to its end.
(first / "log").write_text("one\n")
with open(further / "log", "a+b", buffering=0) as log:
    with mmap.mmap(log.fileno(), 0) as mapping:
        assert mapping[:] == b"one\n"
    with open(first / "log", "a") as other:
        other.write("two\n")
    log.write(b"three\n")
    assert os.pread(log.fileno(), 100, 0) == b"one\ntwo\nthree\n"

# A working directory survives a rename through another mount, and the late invalidations of a restore.
(first / "app/src").mkdir(parents=True)
nexus("snapshot", "create", first / "app", "before")
os.chdir(first / "app/src")
(further / "app/src").rename(further / "app/lib")
assert Path.cwd().parent == first / "app"
nexus("snapshot", "restore", "before")
time.sleep(0.5)
assert Path.cwd().parent == first / "app"
for _ in range(4):
    os.chdir("/")
    (first / "app/src").rmdir()
    with subprocess.Popen(["nexus-fuse", "--mount", first, "snapshot", "restore", "before"], stdout=subprocess.PIPE) as restore:
        restore.stdout.readline()
        os.chdir(first / "app/src")
        restore.communicate()
    time.sleep(0.5)
    assert Path.cwd() == first / "app/src"
os.chdir("/")

# A view shows each change, whether or not this kernel lets it cache names.
nexus("user", "add", "bob")
nexus("grant", "bob", "viewer", first / "app")
view = first.with_name("view")
subprocess.run(["nexus-fuse", "mount", view, "--data", "/srv/kernel", "--as", "bob"], check=True)
assert not (view / "app/new").exists()
(first / "app/new").touch()
deadline = time.monotonic() + 20
while not (view / "app/new").exists():
    assert time.monotonic() < deadline
    time.sleep(0.1)
subprocess.run(["nexus-fuse", "umount", view], check=True)
