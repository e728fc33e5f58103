"""An ordinary user's machine, in namespaces that have no network and that no process or mount outlives."""

import os
import re
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from polling import wait_until

NOBODY = 65534
SCRATCH = Path("/mnt")
HOMES = SCRATCH / "homes"
VOLUME = SCRATCH / "volume"
VOLUME_LOG = SCRATCH / "volume.log"
STATE = SCRATCH / "state"
CERTIFICATE = SCRATCH / "hosts.crt"
PROXY_PORT = 8118
TIMEOUT_SECONDS = 120
# With fixed dates, the same work gives the same commit ids.
DATE = "2024-03-01T12:00:00Z"
ENVIRONMENT = {
    "PATH": f"{SCRATCH}/bin:/usr/local/bin:/usr/bin:/bin",
    "SHELL": "/bin/bash",
    "LANG": "C.UTF-8",
    "EDITOR": "true",
    "GIT_AUTHOR_DATE": DATE,
    "GIT_COMMITTER_DATE": DATE,
    # All tasks share one private daemon.
    "XDG_STATE_HOME": str(STATE),
    "HTTPS_PROXY": f"http://127.0.0.1:{PROXY_PORT}",
    "GIT_SSL_CAINFO": str(CERTIFICATE),
    "NODE_EXTRA_CA_CERTS": str(CERTIFICATE),
    "PIP_CERT": str(CERTIFICATE),
}
# Its arguments are the scratch directory and the program.
PREPARE = """
ip link set lo up
cd "$1"
chmod 755 .
mkdir bin dev
touch bin/nexus-fuse
mount --bind "$2" bin/nexus-fuse
# /dev/fuse may be restricted to root.
mount -t tmpfs none dev
mknod -m 666 dev/fuse c 10 229
mount --bind dev/fuse /dev/fuse
mount --rbind . /mnt
mount -t tmpfs -o mode=1777 none /tmp
mount -t tmpfs -o mode=1777 none /run
"""


class Failure(Exception):
    """A task did not do what it declares."""


@dataclass(frozen=True)
class Output:
    status: int
    stdout: str
    stderr: str

    def expect(self, status: int, what: str) -> None:
        if self.status != status:
            raise Failure(f"{what} exited with {self.status} instead of {status}")


def enter(program: Path) -> None:
    """Starts this script again in new namespaces, and returns only there, as the ordinary user."""
    if "EVERYDAY_SCRATCH" not in os.environ:
        parent = os.environ.get("NEXUS_TEST_DIR", "/var/tmp")
        with tempfile.TemporaryDirectory(prefix="everyday.", dir=parent) as scratch:
            unshare = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
            # The ordinary user may be unable to read the library of root's Python.
            command = ["setpriv", "--pdeathsig", "KILL", *unshare, "/usr/bin/python3", "-Bu", *sys.argv]
            sys.exit(subprocess.call(command, env=os.environ | {"EVERYDAY_SCRATCH": scratch}))
    os.umask(0o022)
    subprocess.run(["sh", "-ec", PREPARE, "sh", os.environ["EVERYDAY_SCRATCH"], program], check=True)
    os.chdir(SCRATCH)
    os.chown(SCRATCH, NOBODY, NOBODY)
    os.setgroups([])
    os.setgid(NOBODY)
    os.setuid(NOBODY)
    os.environ.clear()
    os.environ.update(ENVIRONMENT, HOME=str(HOMES))
    for directory in [HOMES, VOLUME, STATE]:
        directory.mkdir()


def execute(command: list[str], directory: Path, home: Path = HOMES) -> Output:
    try:
        ended = subprocess.run(
            command,
            cwd=directory,
            env=ENVIRONMENT | {"HOME": str(home)},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            errors="backslashreplace",
            start_new_session=True,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise Failure(f"a command timed out after printing {error.stdout!r}") from error
    return Output(ended.returncode, ended.stdout, ended.stderr)


def mount_volume() -> None:
    with VOLUME_LOG.open("w") as log:
        command = ["nexus-fuse", "mount", "--foreground", "--data", STATE / "data", VOLUME]
        daemon = subprocess.Popen(command, stdout=log, stderr=log)

    def responds() -> bool:
        if daemon.poll() is not None:
            sys.exit(f"the volume was not mounted: {VOLUME_LOG.read_text()}")
        return execute(["nexus-fuse", "branch", "ls", "--mount", str(VOLUME)], SCRATCH).status == 0

    wait_until("the volume is mounted", responds, TIMEOUT_SECONDS)


def logged_errors() -> list[str]:
    """Returns the errors and panics of both daemons."""
    errors = []
    for log in [VOLUME_LOG, STATE / "nexus/.private/volume/daemon.log"]:
        if log.exists():
            errors += re.findall(r"^.*(?: ERROR |panicked).*", log.read_text(), re.MULTILINE)
    return errors
