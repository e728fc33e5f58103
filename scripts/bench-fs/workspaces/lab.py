"""What all groups share: the options, temporary directories, child processes and the list of failures."""

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from .table import Table

Word = str | Path
ROUND_TRIP_MS = 10
# A command or a start that takes longer has failed.
TIMEOUT_S = 900
# Names the temporary directory, inside the namespaces of `isolate`.
SCRATCH_VARIABLE = "NEXUS_BENCH_SCRATCH"


class Failure(Exception):
    """A step failed, or gave a wrong result."""


@dataclass(frozen=True)
class Options:
    """The command line, whose help describes the fields."""

    program: Path
    target: Path
    temporary: Path
    volumes: Path | None
    markdown: Path | None
    only: list[str]
    runs: int
    tree_files: int
    clone_files: int
    small_files: int
    files: int
    large_files: int
    branches: int
    busy: int
    busy_s: int


@dataclass
class Lab:
    """One run of the benchmark."""

    options: Options
    scratch: Path
    failures: list[str] = field(default_factory=list)
    tables: list[Table] = field(default_factory=list)

    def show(self, table: Table) -> None:
        """Prints a table, and keeps it for the report."""
        self.tables.append(table)
        print(table.markdown(), flush=True)

    def directory(self) -> Path:
        """Creates a directory that lasts until the benchmark ends."""
        return Path(tempfile.mkdtemp(dir=self.scratch))

    @contextmanager
    def attempt(self, what: str) -> Iterator[None]:
        """Records a failure of the block, so that the other measurements still run."""
        try:
            yield
        except (Failure, OSError, subprocess.TimeoutExpired) as error:
            self.failures.append(f"{what}: {error}")
            print(f"FAILED {what}: {error}", file=sys.stderr)


def run(*words: Word) -> str:
    """Runs a command, which must succeed, and returns its output."""
    ended = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    if ended.returncode != 0:
        raise Failure(f"`{' '.join(map(str, words))}` exited with {ended.returncode}: {(ended.stderr or ended.stdout)[-600:]}")
    return ended.stdout


@contextmanager
def daemon(log: Path, ready: str | Callable[[], bool], *words: Word) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a server during the block, which starts once the text `ready` is in its log, or the function returns true."""
    with log.open("wb") as output:
        process = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=output, stderr=output)
    with process:
        try:
            deadline = time.monotonic() + TIMEOUT_S
            while not (ready in log.read_text() if isinstance(ready, str) else ready()):
                if process.poll() is not None or time.monotonic() > deadline:
                    raise Failure(f"{words[0]} did not start: {log.read_text()[-600:]}")
                time.sleep(0.002)
            yield process
        finally:
            process.terminate()
            try:
                process.wait(TIMEOUT_S)
            finally:
                process.kill()


def isolate(temporary: Path) -> int:
    """Runs this program again. Nothing else can reach its servers, and its mounts and daemons end with it."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="nexus-bench-", dir=temporary) as scratch:
        namespaces = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
        # The shell stays as process 1, to reap the daemons.
        command = [*namespaces, "bash", "-c", '"$@"; exit', "bash", *sys.orig_argv]
        # The pipe closes when the namespace ends, which is later than the death of unshare.
        ended, held = os.pipe()
        child = subprocess.Popen(command, env={**os.environ, SCRATCH_VARIABLE: scratch}, pass_fds=[held], start_new_session=True)
        os.close(held)
        try:
            return child.wait()
        except KeyboardInterrupt:
            child.kill()
            child.wait()
            os.read(ended, 1)
            return 130


def sync_file_system(path: Path) -> None:
    """Writes out the file system that has `path`, so that earlier steps do not slow the next one."""
    run("sync", "--file-system", path)


def fsync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
