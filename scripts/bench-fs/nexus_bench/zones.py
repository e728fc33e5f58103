"""The sections about a zone of three members: on loopback, and over distant links."""

import os
import time

from .lab import Lab
from .link import Network
from .systems import JuiceFs, Zone
from .table import Table
from .work import LargeFile, Tree

NEAR_MS = 10
FAR_MS = 30
FARTHEST_MS = 100
SAVES = 5
# A read lease has expired by then, as it has between a person's saves.
PAUSE_S = 0.4


def loopback(lab: Lab) -> list[Table]:
    tree = Tree(lab, 300)
    large = LargeFile(lab, 128)
    network = Network(lab)
    systems: dict[str, Zone | JuiceFs] = {kind: Zone(lab, network, kind) for kind in ("strong", "close", "fast")}
    systems["With a store"] = Zone(lab, network, "store")
    systems["JuiceFS"] = JuiceFs(lab, network)
    table = Table("Workload")
    for name, system in lab.turns(list(systems.items())):
        here = lab.directory(system.root)
        tree.time_untar(table, name, here)
        system.flush()
        large.time_write(table, name, here)
        system.flush()
        there = system.other_root() / here.name
        tree.time_search(table, name, there, "Search the small files, cold")
        large.time_read(table, name, there)
    return [table]


def distance(lab: Lab) -> list[Table]:
    network = Network(lab, has_proxies=True)
    zones = {kind: Zone(lab, network, kind) for kind in ("strong", "close", "fast")}
    trips = Table("For each")

    def untar(kind: str, tree: Tree, round_trip_ms: int) -> None:
        here = lab.directory(zones[kind].root)
        started = time.perf_counter()
        tree.extract(here)
        trips.add(f"Extracted file, {kind}", f"{round_trip_ms} ms", (time.perf_counter() - started) / tree.files)
        zones[kind].flush()
        zones[kind].check_leader()

    def add_slope(row: str, far_ms: int) -> None:
        added_s = trips.median(row, f"{far_ms} ms") - trips.median(row, f"{NEAR_MS} ms")
        trips.add(row, "Round trips", added_s * 1000 / (far_ms - NEAR_MS), "")

    few = Tree(lab, 100)
    many = Tree(lab, 300)
    save = "Editor's save, strong"
    draft = zones["strong"].root / "draft"
    for round_trip_ms in (NEAR_MS, FAR_MS):
        network.delay(round_trip_ms)
        for _ in range(SAVES):
            time.sleep(PAUSE_S)
            with trips.time(save, f"{round_trip_ms} ms"):
                with draft.open("wb", buffering=0) as file:
                    file.write(os.urandom(8192))
                    os.fsync(file)
                draft.replace(draft.with_name("saved"))
        for kind in zones:
            untar(kind, many if kind == "fast" else few, round_trip_ms)
    network.delay(FARTHEST_MS)
    untar("fast", many, FARTHEST_MS)
    for row in (save, "Extracted file, strong", "Extracted file, close"):
        add_slope(row, FAR_MS)
    add_slope("Extracted file, fast", FARTHEST_MS)

    large = LargeFile(lab, 128)
    roots = {"strong": zones["strong"].root, "JuiceFS": JuiceFs(lab, network).root}
    network.delay(FAR_MS)
    writes = Table(f"At {FAR_MS} ms")
    for name in lab.turns(list(roots)):
        large.time_write(writes, name, lab.directory(roots[name]))
    return [trips, writes]
