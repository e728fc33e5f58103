"""Times a fork on the server and its mount over a distant link."""

import os
import time
import uuid
from collections.abc import Callable
from pathlib import Path

from . import hub
from .lab import ROUND_TRIP_MS, Lab, run
from .link import link
from .table import Table, verdict

MAX_S = 0.2
TOTAL = "fork and mount"


def measure(lab: Lab) -> None:
    table = Table(f"{lab.options.files:,} files, {ROUND_TRIP_MS} ms")
    # A kept volume has the names of earlier runs.
    owner = f"fork-{uuid.uuid4().hex[:8]}"
    with hub.serve(lab, hub.filled_volume(lab, lab.options.files)) as server, link(lab, server.port, ROUND_TRIP_MS) as port:
        server.add_agent(owner)
        user_token = server.token(f"user:{owner}")
        server.command("user", "set", owner, "--level", "operator")
        server.command("grant", f"user:{owner}", "editor", hub.PROJECT)

        def on_the_server(name: str, column: str) -> tuple[Path, str]:
            with table.time("branch create", column):
                server.create_branch(name)
            with table.time("token create", column):
                return server.token(f"agent:{owner}", "--branch", name), ""

        def on_the_client(name: str, column: str) -> tuple[Path, str]:
            with table.time("branch create", column):
                run(lab.options.program, "branch", "create", hub.PROJECT, name, "--server", f"127.0.0.1:{port}", "--token-file", user_token)
            return user_token, f",branch={name}"

        ways: dict[str, Callable[[str, str], tuple[Path, str]]] = {
            "Forked on the server": on_the_server,
            "Forked by the client": on_the_client,
        }
        for column, fork in ways.items():
            with lab.attempt(column):
                for _ in range(lab.options.runs):
                    name = f"fork-{uuid.uuid4().hex[:8]}"
                    cache = lab.directory()
                    started = time.perf_counter()
                    token, options = fork(name, column)
                    with table.time("mount", column):
                        point = hub.mount(lab, port, token, f"delegate,cache_dir={cache}{options}")
                    table.add(TOTAL, column, time.perf_counter() - started)
                    with table.time("then the first stat, three levels down", column):
                        os.stat(point / "p0" / hub.file_in_part(0))
                    hub.unmount(lab, point)
                    server.command("branch", "rm", name)
            if (total := table.median(TOTAL, column)) is not None:
                table.notes[f"under {MAX_S * 1000:.0f} ms", column] = verdict(total < MAX_S)
    lab.show(table)
