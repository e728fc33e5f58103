"""The section that compares new files with those that were overwritten, or written in no order."""

import os
import random
import time
from pathlib import Path

from .lab import MIB, Failure, Lab, cpu_s
from .link import Network
from .systems import JuiceFs, Volume, Zone, store_flags
from .table import Table
from .work import NEEDLE, fsync, search

PAGE_BYTES = 4096
DIRECTORIES = 32
FILE_BYTES = 32 << 10


def read_images(lab: Lab, table: Table, name: str, system: Volume | JuiceFs, network: Network) -> None:
    generator = random.Random(0)
    new = generator.randbytes(lab.size(32) * MIB)
    aged = bytearray(new)
    for column in ("New", "Aged"):
        (system.root / column).write_bytes(new)
        fsync(system.root / column)
    with (system.root / "Aged").open("r+b") as file:
        for _ in range(lab.size(2500)):
            block = generator.randbytes(2 * PAGE_BYTES)
            offset = generator.randrange(0, len(aged), len(block))
            aged[offset : offset + len(block)] = block
            os.pwrite(file.fileno(), block, offset)
        os.fsync(file)
    system.remount_cold()
    network.delay(30)
    for column, expected in (("New", new), ("Aged", bytes(aged))):
        with table.time(f"Cold read of an image at 30 ms, {name}", column), (system.root / column).open("rb") as image:
            for offset in range(0, len(expected), MIB):
                if image.read(MIB) != expected[offset : offset + MIB]:
                    raise Failure(f"{name} returned other bytes than were written")


def sync_database(lab: Lab, table: Table) -> None:
    volume = Volume(lab, "--store", f"file://{lab.directory()}")
    generator = random.Random(0)
    pages = range(0, 2048 * MIB, PAGE_BYTES)
    commits = lab.size(200)
    for column, extents in (("New", 0), ("Aged", lab.size(80_000))):
        with (volume.root / column).open("wb") as file:
            file.truncate(pages.stop)
            for offset in generator.sample(pages, extents):
                os.pwrite(file.fileno(), generator.randbytes(512), offset)
            os.fsync(file)
            volume.flush()
            before_s = cpu_s(volume.daemon.pid)
            for offset in generator.sample(pages, commits):
                os.pwrite(file.fileno(), generator.randbytes(PAGE_BYTES), offset)
                os.fsync(file)
            table.add("Daemon's CPU time for a write and fsync", column, (cpu_s(volume.daemon.pid) - before_s) / commits)


def loopback_bytes() -> int:
    return int(Path("/proc/net/dev").read_text().partition("lo:")[2].split()[0])


def search_tree(lab: Lab, table: Table) -> None:
    """The count is of all traffic in the network namespace, so this runs before other servers start."""
    files = lab.size(128)
    zone = Zone(lab, Network(lab), "fast", members=2)
    for column in ("New", "Aged"):
        paths = [zone.root / f"{column}/{directory}/{number}" for directory in range(DIRECTORIES) for number in range(files)]
        for path in paths[::files]:
            path.parent.mkdir(parents=True)
        if column == "Aged":
            random.Random(0).shuffle(paths)
        for path in paths:
            path.write_bytes((os.urandom(FILE_BYTES) + f"\n{NEEDLE}\n".encode())[-FILE_BYTES:])
        zone.flush()
    # A member that joins now has none of the content.
    there = zone.join()
    for column in ("New", "Aged"):
        # The listing waits until the member has the metadata.
        os.listdir(there / column)
        before = loopback_bytes()
        search(there / f"{column}/{DIRECTORIES // 2}", files)
        # Prefetches that are still in flight count too.
        time.sleep(1)
        table.add("Cold search: bytes fetched for each byte read", column, (loopback_bytes() - before) / (files * FILE_BYTES), "")


def measure(lab: Lab) -> list[Table]:
    table = Table("Workload")
    search_tree(lab, table)
    sync_database(lab, table)
    network = Network(lab, has_proxies=True)
    read_images(lab, table, "Nexus", Volume(lab, *store_flags(lab, network)), network)
    read_images(lab, table, "JuiceFS", JuiceFs(lab, network), network)
    read_images(lab, table, "Nexus, small cache", Volume(lab, *store_flags(lab, network), "--store-cache", "8M"), network)
    read_images(lab, table, "JuiceFS, small cache", JuiceFs(lab, network, "--cache-size", 8), network)
    table.add_ratios("Aged", "New")
    return [table]
