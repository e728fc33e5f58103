"""A Nexus server, its branches and its clients."""

import io
import re
import shutil
import sys
import tarfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from .lab import Failure, Lab, Word, daemon, run
from .link import free_port

# The directory of the volume that is branched.
PROJECT = "/app"
FILES_PER_DIRECTORY = 100
# Two imports at a time keep two processors busy.
IMPORTS = 2


@dataclass
class Hub:
    """A running server."""

    lab: Lab
    data: Path
    port: int
    pid: int
    log: Path

    def command(self, *words: Word) -> str:
        return run(self.lab.options.program, *words, "--mount", self.data)

    def create_project(self) -> None:
        archive = self.lab.directory() / "empty.tar"
        write_archive(archive, 0)
        self.command("import", PROJECT, "--file", archive)

    def add_agent(self, name: str) -> None:
        self.command("agent", "add", name, "--write", PROJECT)

    def create_branch(self, name: str) -> None:
        self.command("branch", "create", PROJECT, name, "--quota", "5G", "--ttl", "1d")

    def token(self, *words: str) -> Path:
        """Creates a token with these arguments, and returns its file."""
        path = self.lab.directory() / "token"
        path.touch(0o600)
        path.write_text(self.command("token", "create", *words))
        return path

    def workspace(self, name: str) -> Path:
        """Creates an agent and a branch with this name, and returns the branch's token."""
        self.add_agent(name)
        self.create_branch(name)
        return self.token(f"agent:{name}", "--branch", name)

    def peak_memory_mib(self) -> int:
        return peak_memory_mib(self.pid)


def peak_memory_mib(pid: int) -> int:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) >> 10


@contextmanager
def serve(lab: Lab, data: Path, *flags: str) -> Iterator[Hub]:
    """Serves a volume during the block. The server must log no error, and exit with 0."""
    port = free_port()
    log = lab.directory() / "log"
    words = ["serve", "--listen", f"127.0.0.1:{port}", "--config", "/dev/null", *flags]
    with daemon(log, "listening on ", lab.options.program, *words, "--data", data) as process:
        yield Hub(lab, data, port, process.pid, log)
    if process.returncode != 0 or errors_in(log):
        raise Failure(f"the server exited with {process.returncode}, and logged: {errors_in(log)[:3]}")


def errors_in(log: Path) -> list[str]:
    return [line for line in log.read_text(errors="replace").splitlines() if " ERROR " in line]


def mount(lab: Lab, port: int, token: Path, options: str) -> Path:
    """Mounts a client, and returns its mount point."""
    point = lab.directory()
    flags = ["-o", options] if options else []
    run(lab.options.program, "mount", point, "--server", f"127.0.0.1:{port}", "--token-file", token, *flags)
    return point


def unmount(lab: Lab, point: Path) -> None:
    """Unmounts, which waits for all changes and reports their errors."""
    run(lab.options.program, "umount", point)


def counter(lab: Lab, point: Path, key: str) -> int:
    """Returns a number in the status of a client."""
    found = re.search(rf'"{key}": *(\d+)', run(lab.options.program, "status", point, "--json"))
    if not found:
        raise Failure(f"the client's status has no {key}")
    return int(found[1])


def file_in_part(number: int) -> str:
    return f"d{number // FILES_PER_DIRECTORY}/f{number}"


def write_archive(path: Path, files: int, is_thin: bool = False) -> None:
    with tarfile.open(path, "w", format=tarfile.USTAR_FORMAT) as archive:
        for number in range(files):
            if number % FILES_PER_DIRECTORY == 0:
                directory = tarfile.TarInfo(file_in_part(number).partition("/")[0])
                directory.type = tarfile.DIRTYPE
                directory.mode = 0o755
                archive.addfile(directory)
            if not is_thin or number < FILES_PER_DIRECTORY:
                archive.addfile(tarfile.TarInfo(file_in_part(number)), io.BytesIO())


def filled_volume(lab: Lab, files: int, is_thin: bool = False) -> Path:
    """Returns the data directory of a volume whose project has parts p0, p1, ... of `--files` empty files each.

    A thin volume has all the directories, but files only in the first of each part.
    """
    part_files = lab.options.files
    home = (lab.options.volumes or lab.scratch) / f"{'thin-' if is_thin else ''}volume-of-{files}-in-parts-of-{part_files}"
    if (home / "filled").exists():
        return home / "data"
    if home.exists():
        shutil.rmtree(home)
    home.mkdir(parents=True)
    archive = lab.directory() / "part.tar"
    write_archive(archive, part_files, is_thin)
    started = time.monotonic()
    program = lab.options.program
    point = lab.directory()
    project = point / PROJECT.lstrip("/")

    def fill(part: int) -> None:
        run(program, "import", project / f"p{part}", "--file", archive)
        print(f"  filled part {part + 1} of {files // part_files} after {time.monotonic() - started:.0f} s", file=sys.stderr)

    # Not a server, whose audit log would record every file.
    words = ["mount", str(point), "--foreground", "--config", "/dev/null"]
    with daemon(lab.directory() / "log", "mounted at ", program, *words, "--data", home / "data") as process:
        project.mkdir()
        with ThreadPoolExecutor(IMPORTS) as pool:
            list(pool.map(fill, range(files // part_files)))
        peak_mib = peak_memory_mib(process.pid)
        unmount(lab, point)
    seconds = time.monotonic() - started
    print(f"\nFilling {home.name} took {seconds:.0f} s and {peak_mib} MiB.", flush=True)
    (home / "filled").touch()
    return home / "data"
