"""fsx, SQLite and a build, which all check their results while a daemon restarts."""

import contextlib
import os
import sqlite3
import statistics
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from daemon import HERE

MAKEFILE = "program: main.o a.o b.o\n\tcc -o $@ $^\n"
MAIN = "int a(void), b(void); int main(void) { return a() + b(); }"


def run(*words, **options):
    done = subprocess.run(words, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, done


def fsx(top, number):
    run(os.environ["FSX"], "-q", "-N", "500", "-S", str(number + 1), "-P", HERE, top / "fsx")


def transact(top, number):
    for mode in ["wal", "delete"]:
        with contextlib.closing(sqlite3.connect(top / f"{mode}.db", isolation_level=None)) as db:
            db.executescript(f"pragma journal_mode = {mode}; create table if not exists rows (value)")
            for _ in range(10):
                db.execute("insert into rows values (randomblob(1000))")
            assert db.execute("select count(*) from rows").fetchone() == (10 * (number + 1),)
            assert db.execute("pragma integrity_check").fetchone() == ("ok",)


def build(top, number):
    sources = {f"{name}.c": f"int {name}(void) {{ return {number % 100}; }}" for name in "ab"}
    for name, text in {"Makefile": MAKEFILE, "main.c": MAIN, **sources}.items():
        (top / name).write_text(text)
    run("make", "-B", "-j2", cwd=top, env={**os.environ, "TMPDIR": str(top)})
    assert subprocess.call(top / "program") == 2 * (number % 100)


def restart_under_load(volume, top, times):
    stop, longest = threading.Event(), [0.0]

    def repeat(work):
        rounds = 0
        while not stop.is_set():
            work(top, rounds)
            rounds += 1
        return rounds

    def measure(*_):
        start = time.monotonic()
        os.statvfs(top)
        longest[-1] = max(longest[-1], 1000 * (time.monotonic() - start))
        time.sleep(0.005)

    top.mkdir()
    with ThreadPoolExecutor(4) as pool:
        workers = [pool.submit(repeat, work) for work in [fsx, transact, build, measure]]
        try:
            for _ in range(times):
                longest.append(0.0)
                time.sleep(0.2)
                volume.restart()
                time.sleep(0.1)
        finally:
            stop.set()
        rounds = [worker.result() for worker in workers][:3]
    assert all(rounds), rounds
    pauses = f"median {statistics.median(longest[1:]):.0f} ms, max {max(longest):.0f} ms"
    print(f"{top.name}: {times} restarts, pause {pauses}; rounds of fsx, SQLite and make: {rounds}")
