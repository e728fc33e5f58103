"""What all sections share: sizes, temporary directories and child processes.

Each section runs in namespaces of its own. Nothing else can reach its servers, and they and its mounts end with it.
"""

import os
import resource
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

Word = str | Path | int
Subject = TypeVar("Subject")
MIB = 1 << 20
START_TIMEOUT_S = 60
QUICK_DIVISOR = 20
# The user and the password of MinIO.
KEY = "nexus-bench"


class Failure(Exception):
    """A step failed, or gave a wrong result."""


@dataclass(frozen=True)
class Lab:
    """One run of a section."""

    program: Path
    scratch: Path
    runs: int
    is_quick: bool
    # The size of the volume in the section `scale`.
    files: int = 1_000_000

    def size(self, full: int) -> int:
        return max(2, full // QUICK_DIVISOR) if self.is_quick else full

    def directory(self, parent: Path | None = None) -> Path:
        return Path(tempfile.mkdtemp(dir=parent or self.scratch))

    def nexus(self, *words: Word) -> str:
        return run(self.program, *words)

    def turns(self, subjects: Sequence[Subject]) -> Iterator[Subject]:
        """Yields each subject once for each run, in rotating order, after writing out what the previous one left."""
        for number in range(self.runs):
            first = number % len(subjects)
            for subject in [*subjects[first:], *subjects[:first]]:
                self.sync()
                yield subject

    def sync(self) -> None:
        if not self.is_quick:
            run("sync", "--file-system", self.scratch)

    def drop_caches(self) -> None:
        """This slows the whole machine, so a smoke test leaves it out."""
        self.sync()
        if not self.is_quick:
            Path("/proc/sys/vm/drop_caches").write_text("3")

    def start(self, ready: str | Callable[[], bool], *words: Word) -> subprocess.Popen[bytes]:
        """Starts a server, and waits until the text `ready` is in its log, or the function returns true."""
        log = self.directory() / "log"
        with log.open("wb") as output:
            process = subprocess.Popen(list(map(str, words)), bufsize=0, stdin=subprocess.PIPE, stdout=output, stderr=output)

        def has_started() -> bool:
            if process.poll() is not None:
                raise Failure(f"{words[0]} did not start: {log.read_text()[-600:]}")
            return ready in log.read_text() if isinstance(ready, str) else ready()

        wait_until(f"{words[0]} has started", has_started)
        return process


def run(*words: Word, cwd: Path | None = None) -> str:
    """Runs a command, which must succeed, and returns its output."""
    command = list(map(str, words))
    ended = subprocess.run(command, cwd=cwd, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if ended.returncode != 0:
        raise Failure(f"`{' '.join(command)[:300]}` exited with {ended.returncode}: {(ended.stderr or ended.stdout)[-600:]}")
    return ended.stdout


def wait_until(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + START_TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise Failure(f"timed out waiting until {what}")
        time.sleep(0.05)


def cpu_s(pid: int) -> float:
    """A process's CPU time, from the clock that clock_getcpuclockid(3) would return. /proc has only ticks of 10 ms."""
    return time.clock_gettime(-8 * (pid + 1) + 2)


def isolate(command: list[str], scratch: Path, timeout_s: int) -> str:
    """Runs a command in new namespaces, without the user's settings and credentials. Returns its output."""
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(Path(__file__).parent.parent), "HOME": str(scratch)}
    environment.update(LANG="C.UTF-8", AWS_EC2_METADATA_DISABLED="true", AWS_REGION="us-east-1")
    environment.update(dict.fromkeys(["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "MINIO_ROOT_USER", "MINIO_ROOT_PASSWORD"], KEY))
    # `nexus-fuse mount` gives a background daemon this setting. Here all get it, peers too.
    environment["GLIBC_TUNABLES"] = "glibc.pthread.rseq=0"
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    # Clients keep their sockets and logs in these directories. The shell stays as process 1, to reap the daemons.
    script = 'ip link set lo up; mount -t tmpfs -o mode=755 none /run; mount -t tmpfs -o mode=755 none /var/log; "$@"; exit'
    words = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc", "bash", "-ec", script, "bash", *command]
    with subprocess.Popen(words, env=environment, stdout=subprocess.PIPE, text=True, start_new_session=True) as child:
        try:
            output, _ = child.communicate(timeout=timeout_s)
        except (KeyboardInterrupt, subprocess.TimeoutExpired):
            # unshare exits once its child and all other processes in the namespace are gone. Only then can their files go.
            for pid in Path(f"/proc/{child.pid}/task/{child.pid}/children").read_text().split():
                os.kill(int(pid), signal.SIGKILL)
            child.wait()
            raise
    if child.returncode != 0:
        raise Failure(f"it exited with {child.returncode}")
    return output
