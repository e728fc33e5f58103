"""Two writers on each mount update one SQLite database with a rollback journal. Arguments: the transactions of each
writer, and the mount points."""

import multiprocessing
import os
import sqlite3
import sys


def connect(mount):
    return sqlite3.connect(os.path.join(mount, "database"), timeout=240, isolation_level=None)


def write(mount, transactions):
    connection = connect(mount)
    for n in range(transactions):
        connection.execute("begin immediate")
        # A lost lock or a stale page repeats a number, which the primary key refuses.
        (total,) = connection.execute("select n from total").fetchone()
        connection.execute("insert into rows values (?, ?)", (total, os.urandom(100 + n * 97 % 5000)))
        connection.execute("update total set n = ?", (total + 1,))
        connection.execute("rollback" if n % 10 == 9 else "commit")


def main(transactions, mounts):
    first = connect(mounts[0])
    first.executescript(
        "create table rows (n integer primary key, pad); create table total (n); insert into total values (0)"
    )
    first.close()
    context = multiprocessing.get_context("fork")
    writers = [context.Process(target=write, args=(mount, transactions)) for mount in mounts * 2]
    for writer in writers:
        writer.start()
    for writer in writers:
        writer.join()
    if any(writer.exitcode for writer in writers):
        sys.exit("a writer failed")
    committed = len(writers) * (transactions - transactions // 10)
    for mount in mounts:
        queries = ["pragma integrity_check", "select count(*) from rows", "select n from total"]
        found = [connect(mount).execute(query).fetchone()[0] for query in queries]
        if found != ["ok", committed, committed]:
            sys.exit(f"{mount} has {found}, and {committed} transactions were committed")


main(int(sys.argv[1]), sys.argv[2:])
