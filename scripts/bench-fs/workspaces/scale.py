"""Times a start, a branch, its mount and a merge of 100 changes, in a small volume and in a large one."""

import time
import uuid
from contextlib import ExitStack

from . import hub
from .lab import Failure, Lab, sync_file_system
from .table import Table, verdict

CHANGES = 100
# The default of `serve --memory`.
MAX_MEMORY_MIB = 256
MEMORY = f"server's peak memory, ≤{MAX_MEMORY_MIB} MiB"


def fork_and_merge(lab: Lab, server: hub.Hub, files: int, table: Table, column: str) -> None:
    """Rewrites files that are spread evenly over the volume, with content that no earlier run has written."""
    name = f"scale-{uuid.uuid4().hex[:8]}"
    places = [divmod(change * files // CHANGES, lab.options.files) for change in range(CHANGES)]
    paths = [f"p{part}/{hub.file_in_part(number)}" for part, number in places]
    server.add_agent(name)
    with table.time("branch create", column):
        server.create_branch(name)
    token = server.token(f"agent:{name}", "--branch", name)
    with table.time("mount the branch", column):
        point = hub.mount(lab, server.port, token, "delegate")
    started = time.perf_counter()
    for path in paths:
        (point / path).write_text(name)
    changing_s = time.perf_counter() - started
    table.notes["round trips", column] = str(hub.counter(lab, point, "round_trips"))
    table.notes["entries fetched", column] = f"{hub.counter(lab, point, 'known_files'):,}"
    started = time.perf_counter()
    hub.unmount(lab, point)
    table.add(f"make {CHANGES} changes, and unmount", column, changing_s + time.perf_counter() - started)
    # The first merge in a volume waits for the index of names, which is built once.
    is_first = not any(row.startswith("merge") and seen == column for row, seen in table.samples)
    with table.time("merge, the first after the start" if is_first else "merge", column):
        server.command("merge", name)

    point = hub.mount(lab, server.port, server.token(f"agent:{name}"), "")
    missing = [path for path in paths if (point / hub.PROJECT.lstrip("/") / path).read_text() != name]
    hub.unmount(lab, point)
    if missing:
        raise Failure(f"the merge has left out {len(missing)} changes, such as {missing[0]}")
    server.command("branch", "rm", name)


def measure(lab: Lab) -> None:
    table = Table("Loopback")
    small = f"{lab.options.files:,} files"
    large = f"{lab.options.large_files:,} files"
    for column, files in {small: lab.options.files, large: lab.options.large_files}.items():
        with lab.attempt(column), ExitStack() as stack:
            data = hub.filled_volume(lab, files)
            sync_file_system(data)
            with table.time("start the server", column):
                server = stack.enter_context(hub.serve(lab, data))
            for _ in range(lab.options.runs + 1):
                fork_and_merge(lab, server, files, table, column)
            peak_mib = server.peak_memory_mib()
            table.notes[MEMORY, column] = f"{peak_mib} MiB, {verdict(peak_mib <= MAX_MEMORY_MIB)}"
    for row in table.rows():
        table.compare(row, "Ratio", table.median(row, large), table.median(row, small), None)
    lab.show(table)


def measure_paths(lab: Lab) -> None:
    """Changes one file in each of 100 parts. The directories on their paths are full, and the others are empty."""
    table = Table("Loopback")
    files = CHANGES * lab.options.files
    with hub.serve(lab, hub.filled_volume(lab, files, is_thin=True)) as server:
        for _ in range(lab.options.runs):
            fork_and_merge(lab, server, files, table, "thin volume")
    lab.show(table)
