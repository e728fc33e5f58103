"""The inputs and workloads that several sections use. What is read is also verified."""

import os
import random
from pathlib import Path

from .lab import MIB, Failure, Lab, run
from .table import Table

NEEDLE = "needle_in_the_hay"
FILES_PER_DIRECTORY = 20
UNTAR = "Untar small files"
SEARCH = "Search them, cold"
WRITE = "Write and sync a large file"
READ = "Read a large file, cold"


class Tree:
    """An archive of the directory `tree`, with text files of 0.5 to 16 KiB, most of them small."""

    def __init__(self, lab: Lab, files: int) -> None:
        self.files = lab.size(files)
        home = lab.directory()
        home.chmod(0o755)
        generator = random.Random(files)
        for number in range(self.files):
            path = home / f"tree/d{number // FILES_PER_DIRECTORY}/file_{number}.txt"
            path.parent.mkdir(parents=True, exist_ok=True)
            ceiling = 1024 << generator.randrange(5)
            text = generator.randbytes(generator.randrange(ceiling // 4, ceiling // 2)).hex("\n", 32)
            path.write_text(f"{text}\n{NEEDLE}\n")
        self.archive = home / "tree.tar"
        run("tar", "-cf", self.archive, "-C", home, "tree")

    def extract(self, into: Path) -> None:
        """Root's tar would also set each file's owner and mode."""
        run("tar", "--no-same-owner", "--no-same-permissions", "-xf", self.archive, "-C", into)

    def time_untar(self, table: Table, column: str, into: Path) -> None:
        with table.time(UNTAR, column, self.files, "files"):
            self.extract(into)

    def time_search(self, table: Table, column: str, within: Path, row: str = SEARCH) -> None:
        with table.time(row, column, self.files, "files"):
            search(within / "tree", self.files)


class LargeFile:
    """The file `large` in a directory. No part of it repeats or can be compressed."""

    def __init__(self, lab: Lab, size_mib: int) -> None:
        self.blocks = [os.urandom(MIB) for _ in range(lab.size(size_mib))]

    def time_write(self, table: Table, column: str, into: Path) -> None:
        with table.time(WRITE, column, len(self.blocks), "MiB"), (into / "large").open("wb") as file:
            file.writelines(self.blocks)
            file.flush()
            os.fsync(file)

    def time_read(self, table: Table, column: str, within: Path) -> None:
        buffer = bytearray(MIB)
        with table.time(READ, column, len(self.blocks), "MiB"), (within / "large").open("rb") as file:
            for block in self.blocks:
                if file.readinto(buffer) != MIB or buffer != block:
                    raise Failure(f"{column} returned other bytes than were written")


def search(directory: Path, files: int) -> None:
    found = run("grep", "-ra", NEEDLE, directory).count("\n")
    if found != files:
        raise Failure(f"grep found {found} of {files} files")


def fsync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
