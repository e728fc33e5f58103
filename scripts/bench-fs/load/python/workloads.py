"""The workloads of `scripts/bench --python`. Each prints its times in seconds."""

import os
import subprocess
import sys
import time
from collections.abc import Callable

import nexusfs

CHUNK_BYTES = 1 << 20
SMALL = os.urandom(1024)


def timed(work: Callable[[], object]) -> None:
    start = time.perf_counter()
    work()
    print(time.perf_counter() - start)


def exec_true(program: str, project: str, rounds: str) -> None:
    """Times the package and the bare command in turn, in one sandbox."""
    with nexusfs.Sandbox(project, hide=["**/.env"]) as box:
        box.exec("true")
        for _ in range(int(rounds)):
            timed(lambda: box.exec("true").check())
            timed(lambda: subprocess.run([program, "exec", box.name, "--", "true"], check=True))


def small_files(paths: list[str], write: Callable[[str, bytes], object], read: Callable[[str], bytes]) -> None:
    timed(lambda: [write(path, SMALL) for path in paths])
    timed(lambda: all(read(path) == SMALL for path in paths) or sys.exit("a file has other content"))


def embedded(data_dir: str, count: str) -> None:
    with nexusfs.open(data_dir) as fs:
        fs.mkdir("work")
        small_files([f"work/{number}" for number in range(int(count))], fs.write_bytes, fs.read_bytes)


def mounted(directory: str, count: str) -> None:
    def write(path: str, data: bytes) -> None:
        with open(path, "wb") as file:
            file.write(data)

    def read(path: str) -> bytes:
        with open(path, "rb") as file:
            return file.read()

    small_files([f"{directory}/{number}" for number in range(int(count))], write, read)


def upload(address: str, token_file: str, size_mib: str, path: str) -> None:
    with nexusfs.connect(address, token_file=token_file) as fs, fs.open(path, "wb") as file:
        for _ in range(int(size_mib)):
            file.write(os.urandom(CHUNK_BYTES))
        nexusfs.fsync(file)


def download(address: str, token_file: str, method: str, path: str) -> None:
    def in_chunks() -> None:
        with fs.open(path, "rb") as file:
            while file.read(CHUNK_BYTES):
                pass

    with nexusfs.connect(address, token_file=token_file) as fs:
        timed((lambda: fs.read_bytes(path)) if method == "whole" else in_chunks)


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
