"""The tests of coherence.rs. Arguments: TEST PROGRAM SCRATCH DIR..., where each DIR is the same new directory."""

import json
import mmap
import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path

TEST, PROGRAM, SCRATCH = sys.argv[1:4]
DIRS = [Path(path) for path in sys.argv[4:]]
TOP, NAME = DIRS[0], DIRS[0].name


def nexus(*words: str | Path) -> str:
    return subprocess.run([PROGRAM, *words], check=True, stdout=subprocess.PIPE, text=True).stdout


def fill(top: Path) -> None:
    (top / "dir/deep").mkdir(parents=True)
    for name in "grows", "shrinks", "same", "goes", "mode", "dir/deep/file":
        (top / name).write_text(f"old {name}\n")
    (top / "link").symlink_to("old")


def change(top: Path) -> None:
    (top / "grows").write_text("new and much longer\n" * 500)
    (top / "shrinks").write_text("n\n")
    # Neither the size nor the mtime tells that this file has changed.
    before = (top / "same").stat()
    (top / "same").write_text("new same\n")
    os.utime(top / "same", ns=(before.st_atime_ns, before.st_mtime_ns))
    (top / "goes").unlink()
    (top / "comes").write_text("new\n")
    (top / "mode").chmod(0o700)
    (top / "dir").rename(top / "moved")
    (top / "link").unlink()
    (top / "link").symlink_to("new")


def observe(top: Path) -> dict[str, object]:
    """Everything that Linux caches of a tree, including names that do not exist."""
    seen: dict[str, object] = {name: (top / name).exists() for name in ("comes", "goes", "dir/deep", "moved/deep")}
    for parent, dirs, files in os.walk(top):
        for path in (Path(parent, name) for name in dirs + files):
            stat = path.lstat()
            content = os.readlink(path) if path.is_symlink() else path.is_file() and (stat.st_size, path.read_bytes())
            seen[f"/{path.relative_to(top)}"] = (stat.st_mode, content)
    return seen


def check_result(command: Callable[[], object], result: Path, directory: str) -> None:
    """Runs a command while files and `directory` are open and cached, and compares each mount with `result`."""
    expected = observe(result)
    names = "grows", "shrinks", "same"
    files = [(name, os.open(top / name, os.O_RDONLY)) for top in DIRS for name in names]
    dirs = [os.open(top / directory / "deep", os.O_RDONLY) for top in DIRS]
    maps = [mmap.mmap(fd, 0, prot=mmap.PROT_READ) for name, fd in files if name == "same"]
    for _ in range(2):
        assert all(observe(top) != expected for top in DIRS)
    assert all(mapped[:] != (result / "same").read_bytes() for mapped in maps)
    command()
    for mapped in maps:
        assert mapped[:] == (result / "same").read_bytes(), mapped[:]
    for name, fd in files:
        content = (result / name).read_bytes()
        assert os.pread(fd, 1 << 16, 0) == content and os.fstat(fd).st_size == len(content), name
    for top in DIRS:
        assert observe(top) == expected, (top, observe(top), expected)
    for fd in dirs:
        assert os.listdir(fd) == ["file"]


def merge() -> None:
    fill(TOP)
    point = Path(SCRATCH, f"of-{NAME}")
    nexus("branch", "create", TOP, NAME, "--at", point)
    change(point)
    check_result(lambda: nexus("merge", NAME), point, "dir")
    nexus("branch", "rm", NAME)


def restore() -> None:
    fill(TOP)
    nexus("snapshot", "create", TOP, NAME)
    change(TOP)
    check_result(lambda: nexus("snapshot", "restore", NAME), TOP / ".snapshots" / NAME, "moved")


def held() -> None:
    fill(TOP)
    nexus("snapshot", "create", TOP, NAME)
    expected = observe(TOP)
    for path in "grows", "dir/deep", ".":
        os.open(TOP / path, os.O_RDONLY)
    shutil.rmtree(TOP)
    nexus("snapshot", "restore", NAME)
    assert observe(TOP) == expected
    (TOP / "dir/deep/new").write_text("the directory is alive")


def append() -> None:
    TOP.mkdir()
    with open(TOP / "log", "ab", buffering=0) as log:
        log.write(b"1")
        nexus("snapshot", "create", TOP, NAME)
        log.write(b"2345")
        undo = json.loads(nexus("snapshot", "restore", NAME, "--json"))["undo"]
        log.write(b"a")
        assert (TOP / "log").read_bytes() == b"1a"
        nexus("snapshot", "restore", undo)
        log.write(b"b")
        assert (TOP / "log").read_bytes() == b"12345b"


def mapping() -> None:
    TOP.mkdir()
    size = 1 << 20
    (TOP / "file").write_bytes(b"o" * size)
    nexus("snapshot", "create", TOP, NAME)
    with open(TOP / "file", "r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        mapped[:] = b"n" * size
        undo = json.loads(nexus("snapshot", "restore", NAME, "--json"))["undo"]
        assert mapped[:] == b"o" * size
    assert (TOP / "file").read_bytes() == b"o" * size
    assert (TOP / ".snapshots" / undo / "file").read_bytes() == b"n" * size


def race() -> None:
    fill(TOP)
    states = {}
    for name in "before", "after":
        nexus("snapshot", "create", TOP, name)
        states[name] = observe(TOP)
        if name == "before":
            change(TOP)
    done = threading.Event()

    def look() -> None:
        while not done.is_set():
            subprocess.run(["sh", "-c", "ls -lR . comes goes dir moved; cat *"], cwd=TOP, capture_output=True, check=False)

    lookers = [threading.Thread(target=look) for _ in range(2)]
    for looker in lookers:
        looker.start()
    try:
        for name in ["before", "after"] * 10:
            nexus("snapshot", "restore", name)
            assert observe(TOP) == states[name], (observe(TOP), states[name])
    finally:
        done.set()


def many() -> None:
    """More names than one batch of invalidations holds."""
    names = [f"{number // 100}/{number}" for number in range(2100)]
    TOP.mkdir()
    nexus("snapshot", "create", TOP, NAME)
    for name in names:
        (TOP / name).parent.mkdir(exist_ok=True)
        (TOP / name).touch()
    undo = json.loads(nexus("snapshot", "restore", NAME, "--json"))["undo"]
    assert not any((TOP / name).exists() for name in names)
    nexus("snapshot", "restore", undo)
    assert all((TOP / name).exists() for name in names)


{"merge": merge, "restore": restore, "held": held, "append": append, "mapping": mapping, "race": race, "many": many}[
    TEST
]()
