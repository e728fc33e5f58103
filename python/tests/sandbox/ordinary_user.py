"""The guide's examples and network rules as an ordinary user. `run_isolated` starts this script as root."""

# The user may be unable to read Python's library, so these are imported beforehand.
import _strptime  # noqa: F401
import asyncio  # noqa: F401
import encodings.idna  # noqa: F401
import os
import socket
import subprocess
from pathlib import Path

import sandbox_support as support

import nexusfs
from nexusfs.sandbox._command import find_program

NOBODY = 65534
# An address for documentation, which only this network namespace has.
ADDRESS = "192.0.2.1"

# /dev/fuse and the path to the command may be restricted to root.
PREPARE = f"""
exec 3<"$1"
mount -t tmpfs -o mode=755 none /mnt
mkdir /mnt/bin /mnt/home
touch /mnt/bin/nexus-fuse
mount --no-canonicalize --bind /proc/self/fd/3 /mnt/bin/nexus-fuse
mknod -m 666 /mnt/fuse c 10 229
mount --bind /mnt/fuse /dev/fuse
mount -t tmpfs -o mode=1777 none /run
chown {NOBODY}:{NOBODY} /mnt/home
ip address add {ADDRESS} dev lo
"""


def main() -> None:
    examples = support.examples()
    support.examples = lambda: examples
    subprocess.run(["sh", "-ec", PREPARE, "sh", find_program()], check=True)
    os.environ.update(HOME="/mnt/home", PATH=f"/mnt/bin:{os.environ['PATH']}")
    os.chdir("/mnt/home")
    os.setgroups([])
    os.setgid(NOBODY)
    os.setuid(NOBODY)

    project = support.make_project(Path("/mnt/home/src/app"))
    for heading in examples:
        if heading not in support.FRAMEWORKS:
            support.run_example(heading, nexusfs=nexusfs)
    assert (project / "notes/plan.md").stat().st_uid == NOBODY

    with socket.create_server((ADDRESS, 0)) as server, nexusfs.Sandbox(project, network=False) as box:
        port = server.getsockname()[1]
        connect = ["bash", "-c", f": </dev/tcp/{ADDRESS}/{port}"]
        assert not box.exec(connect).ok
        box.allow(f"{ADDRESS}:{port}")
        box.exec(connect).check()


if __name__ == "__main__":
    main()
