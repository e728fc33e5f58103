"""The section on a volume of a million files: what routine commands take, and how long they make a writer wait."""

import os
import shutil
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from .lab import MIB, Failure, Lab, cpu_s, run
from .link import Network
from .systems import JuiceFs, Volume
from .table import Table

FILES_PER_DIRECTORY = 1000
MEMORY_MIB = 256
COMMITS = 200


def make_files(directory: Path, files: int) -> None:
    for number in range(files):
        parent = directory / str(number // FILES_PER_DIRECTORY)
        if number % FILES_PER_DIRECTORY == 0:
            parent.mkdir(parents=True)
        (parent / f"document-{number:08}.txt").write_text(f"{number:020}")


def anonymous_mib(pid: int) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().partition("RssAnon:")[2].split()[0]) / 1024


class Observer:
    """Rewrites a file every 10 ms while a command runs."""

    def __init__(self, name: str, root: Path, times: Table, waits: Table, pid: int | None = None) -> None:
        self.name = name
        self.root = root
        self.times = times
        self.waits = waits
        self.pid = pid
        self.peak_mib = 0.0

    def watch(self, row: str, command: Callable[[], object], afterwards_s: float = 0) -> None:
        """`afterwards_s` is for work that the command leaves to the background."""

        def work() -> None:
            with self.times.time(row, self.name):
                command()
            time.sleep(afterwards_s)

        waits: list[float] = []
        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(work)
            while not waits or not running.done():
                started = time.perf_counter()
                (self.root / "outside").write_text(row)
                waits.append(time.perf_counter() - started)
                if self.pid:
                    self.peak_mib = max(self.peak_mib, anonymous_mib(self.pid))
                time.sleep(0.01)
            running.result()
        self.waits.add(row, self.name, max(waits))

    def use_files(self, files: int) -> None:
        self.watch(f"Create {files:,} more files", lambda: make_files(self.root / "more", files))
        self.watch("Remove them", lambda: shutil.rmtree(self.root / "more"))


def large_volume(lab: Lab, times: Table, waits: Table, others: Table) -> None:
    volume = Volume(lab, "--store", f"file://{lab.directory()}", "--store-backup", "1h", "--memory", f"{MEMORY_MIB}M")
    observer = Observer("Nexus", volume.root, times, waits, volume.daemon.pid)
    part_files = min(lab.size(50_000), lab.size(lab.files))
    source, archive, tree = lab.directory(), lab.directory() / "part.tar", volume.root / "tree"
    make_files(source, part_files)
    run("tar", "--create", "--file", archive, "--directory", source, ".")
    tree.mkdir()

    def fill() -> None:
        for part in range(lab.size(lab.files) // part_files):
            lab.nexus("import", tree / str(part), "-f", archive)

    observer.watch("Fill the volume", fill)
    observer.watch("A backup", volume.flush)
    observer.use_files(lab.size(2000))
    observer.watch("A backup of a small change", volume.flush)
    observer.watch("`fsck`", lambda: lab.nexus("fsck", volume.root))
    observer.watch("`gc`", lambda: lab.nexus("gc", volume.root))
    volume.command("snapshot", "create", tree, "first")
    shutil.rmtree(tree / "0")
    volume.command("snapshot", "create", tree, "second")
    observer.watch("`status`", lambda: lab.nexus("status", volume.root))
    observer.watch(f"`snapshot rm`, which frees {part_files:,} files", lambda: volume.command("snapshot", "rm", "first"), lab.size(20))
    others.add(f"Peak anonymous memory, with a limit of {MEMORY_MIB} MiB", "Nexus", observer.peak_mib, "MiB")
    metadata_bytes = sum(path.stat().st_blocks * 512 for path in (volume.data / "meta").iterdir())
    others.add("Metadata on disk for each file", "Nexus", metadata_bytes / lab.size(lab.files), "bytes")
    lab.nexus("umount", "--wait", volume.root)


def large_juicefs(lab: Lab, times: Table, waits: Table) -> None:
    juicefs = JuiceFs(lab, Network(lab))
    observer = Observer("JuiceFS", juicefs.root, times, waits)
    files, tree = min(lab.size(FILES_PER_DIRECTORY), lab.size(lab.files)), juicefs.root / "tree"

    def set_sync(policy: str) -> None:
        run("redis-cli", "-u", juicefs.metadata, "config", "set", "appendfsync", policy)

    def fill() -> None:
        """Each round multiplies the tree, since a clone has a fixed cost of about a second."""
        make_files(tree, files)
        made = files
        while (copies := min(10, lab.size(lab.files) // made)) > 1:
            part = tree.rename(juicefs.root / "part")
            tree.mkdir()
            for number in range(1, copies):
                run("juicefs", "clone", part, tree / str(number))
            part.rename(tree / "0")
            made *= copies

    def check() -> None:
        try:
            run("juicefs", "fsck", juicefs.metadata)
        except Failure as failure:
            # It lists the objects first, and so takes the observer's later writes for lost.
            if "1 broken files" not in str(failure) or "/outside" not in str(failure):
                raise

    set_sync("everysec")
    observer.watch("Fill the volume", fill)
    observer.watch("A backup", lambda: run("juicefs", "dump", juicefs.metadata, lab.directory() / "dump.json"))
    observer.use_files(lab.size(2000))
    observer.watch("`fsck`", check)
    observer.watch("`gc`", lambda: run("juicefs", "gc", "--delete", juicefs.metadata))


def commit_beside_objects(lab: Lab, table: Table) -> None:
    store = lab.directory()
    flags = ["--store", f"file://{store}", "--store-compression", "lz4", "--store-cache", "16M", "-o", "scrub=off"]
    volume = Volume(lab, *flags, "--store-backup", "fsync")
    costs = []
    made = 0
    for objects in (lab.size(300), lab.size(3000)):
        for number in range(made, objects):
            with (volume.root / f"scan-{number}").open("wb") as file:
                file.write(b"x" * MIB)
                file.flush()
                os.fsync(file)
        made = objects
        if len(os.listdir(store / "blobs")) < objects:
            raise Failure(f"the store has fewer than {objects} objects")
        with (volume.root / "database").open("wb", buffering=0) as file:
            before_s = cpu_s(volume.daemon.pid)
            for number in range(COMMITS):
                os.pwrite(file.fileno(), os.urandom(4096), number * 4096)
                os.fsync(file)
            costs.append((cpu_s(volume.daemon.pid) - before_s) / COMMITS)
        table.add(f"CPU time of a commit with `--store-backup fsync`, at {objects:,} objects", "Nexus", costs[-1])
    table.add("The second, times the first", "Nexus", costs[1] / costs[0], "")
    lab.nexus("umount", "--wait", volume.root)


def measure(lab: Lab) -> list[Table]:
    times, waits, others = Table(f"Time, at {lab.size(lab.files):,} files"), Table("Longest write beside"), Table("Other costs")
    large_volume(lab, times, waits, others)
    if lab.files <= Lab.files:
        commit_beside_objects(lab, others)
        large_juicefs(lab, times, waits)
    return [times, waits, others]
