"""The sections about one volume: a plain mount, a bucket, snapshots and remote clients."""

import os
import sqlite3
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

from .lab import Failure, Lab, run
from .link import PORTS, Network
from .systems import JuiceFs, Volume, store_flags
from .table import Table
from .work import LargeFile, Tree, fsync, search

CREATE = "Create empty files"


def mount(lab: Lab) -> list[Table]:
    tree = Tree(lab, 2000)
    large = LargeFile(lab, 256)
    commits = lab.size(300)
    roots = {"Nexus": Volume(lab).root, "ext4": lab.directory(), "bindfs": lab.directory(), "JuiceFS": JuiceFs(lab, None).root}
    run("bindfs", "--multithreaded", lab.directory(), roots["bindfs"])
    table = Table("Workload")
    for name in lab.turns(list(roots)):
        here = lab.directory(roots[name])
        with table.time(CREATE, name, tree.files, "files"):
            for number in range(tree.files):
                os.close(os.open(f"{here}/{number}", os.O_CREAT | os.O_WRONLY))
        tree.time_untar(table, name, here)
        lab.drop_caches()
        tree.time_search(table, name, here)
        tree.time_search(table, name, here, "Search them, warm")
        with table.time("Remove them", name, tree.files, "files"):
            run("rm", "-r", here / "tree")
        with closing(sqlite3.connect(here / "db", isolation_level=None)) as database:
            database.executescript("PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL; CREATE TABLE t(n)")
            with table.time("SQLite", name, commits, "commits"):
                for number in range(commits):
                    database.execute("INSERT INTO t VALUES (?)", [number])
        large.time_write(table, name, here)
        lab.drop_caches()
        large.time_read(table, name, here)
    return [table]


def bucket(lab: Lab) -> list[Table]:
    tree = Tree(lab, 300)
    large = LargeFile(lab, 128)
    network = Network(lab)
    systems: dict[str, Volume | JuiceFs] = {"Nexus": Volume(lab, *store_flags(lab, network)), "JuiceFS": JuiceFs(lab, network)}
    table = Table("Workload")
    for name, system in lab.turns(list(systems.items())):
        here = lab.directory(system.root)
        with table.time("Untar and upload small files", name, tree.files, "files"):
            tree.extract(here)
            system.flush()
        large.time_write(table, name, here)
        system.remount_cold()
        tree.time_search(table, name, system.root / here.name, "Search the small files, cold")
        large.time_read(table, name, system.root / here.name)
    return [table]


def history(lab: Lab) -> list[Table]:
    tree = Tree(lab, 20_000)
    volume = Volume(lab)
    project = lab.directory(volume.root)
    branch = lab.directory()
    table = Table("Command")

    def step(row: str, *words: str | Path) -> None:
        def command() -> None:
            with table.time(row, "Time"):
                volume.command(*words)

        process = Path(f"/proc/{volume.daemon.pid}")
        # This resets the peak of resident memory.
        (process / "clear_refs").write_text("5")
        waits: list[float] = []
        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(command)
            while not waits or not running.done():
                started = time.perf_counter()
                (volume.root / "outside").write_text(row)
                waits.append(time.perf_counter() - started)
                time.sleep(0.01)
            running.result()
        table.add(row, "Longest write outside", max(waits))
        peak_kib = int((process / "status").read_text().partition("VmHWM:")[2].split()[0])
        table.add(row, "Daemon's peak memory", peak_kib / 1024, "MiB")

    volume.command("snapshot", "create", project, "empty")
    volume.command("branch", "create", project, "work", "--at", branch)
    tree.extract(branch)
    lab.sync()
    step("`diff` of a branch that adds all files", "diff", "work", "--name-status")
    step("`merge` of that branch", "merge", "work")
    step("`snapshot create`", "snapshot", "create", project, "full")
    step("`branch create --at`", "branch", "create", project, "next", "--at", lab.directory())
    step("`snapshot restore` that deletes all files", "snapshot", "restore", "empty")
    if (project / "tree").exists():
        raise Failure("the restore has left files")
    step("`snapshot restore` that brings them back", "snapshot", "restore", "full")
    search(project / "tree", tree.files)
    return [table]


def remote(lab: Lab) -> list[Table]:
    tree = Tree(lab, 200)
    data = lab.directory() / "data"
    port = next(PORTS)
    lab.start("listening on ", lab.program, "serve", "--data", data, "--listen", f"127.0.0.1:{port}", "--config", "/dev/null")
    lab.nexus("import", "/app", "--file", tree.archive, "--mount", data)
    lab.nexus("agent", "add", "bench", "--write", "/app", "--mount", data)
    network = Network(lab, has_proxies=True)
    addresses = {"loopback": f"127.0.0.1:{port}", "10 ms": network.address(port)}
    network.delay(10)
    table = Table("Workload")
    for number, (link, kind) in enumerate((link, kind) for link in addresses for kind in ("Remote mount", "Workspace")):
        column = f"{kind}, {link}"
        token = lab.directory() / "token"
        token.touch(0o600)
        lab.nexus("branch", "create", "/app", f"b{number}", "--mount", data)
        token.write_text(lab.nexus("token", "create", "agent:bench", "--branch", f"b{number}", "--mount", data))
        point = lab.directory()
        options = ["-o", "delegate"] if kind == "Workspace" else []
        lab.nexus("mount", point, "--server", addresses[link], "--token-file", token, *options)
        tree.time_search(table, column, point, "Search small files, cold")
        with table.time("Untar and sync them", column, tree.files, "files"):
            tree.extract(lab.directory(point))
            fsync(point)
        lab.nexus("umount", point)
    return [table]
