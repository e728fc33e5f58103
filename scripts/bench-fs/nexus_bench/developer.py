"""The section that times a developer's installs and builds under `run`, with and without `--plain-builds`."""

import time
from pathlib import Path

from .agent import RUN, USER, Account
from .lab import Lab, run
from .table import Table
from .work import Tree

# `developer-packages` has filled it.
PACKAGES = Path("target/tools/developer")
NATIVE = "ext4"
PLAIN = "With `--plain-builds`"
STATUS = "`git status` five times, warm"
NPM = "`npm ci`"
CARGO = "`cargo build`"
START_AND_EXIT = "Start and exit"
# Each step finds the package caches in $cache.
STEPS = {
    "`git status`, first": "git status --short",
    STATUS: "for _ in {1..5}; do git status --short; done",
    NPM: "cd npm; npm ci --offline --cache $cache/npm --no-audit --no-fund --ignore-scripts --no-update-notifier",
    "`pnpm install`": "cd pnpm; $cache/tools/node_modules/.bin/pnpm install --offline --ignore-scripts "
    "--store-dir $cache/pnpm --cache-dir $cache/pnpm-index",
    "venv and `pip install`": "cd pip; python3 -m venv .venv; .venv/bin/pip install --no-index -f $cache/wheels -r requirements.txt",
    CARGO: "cd rust; cargo build --offline --config 'source.crates-io.replace-with=\"own\"' --config \"source.own.directory='$cache/crates'\"",
}


def measure(lab: Lab) -> list[Table]:
    account = Account(lab)
    project, cache = account.home / "project", account.home / "cache"
    run("cp", "-a", PACKAGES / "project", PACKAGES / "cache", account.home)
    Tree(lab, 20_000).extract(project)
    (project / ".gitignore").write_text("node_modules\n.venv\ntarget\n")
    run("chown", "-R", f"{USER}:", account.home)
    account.run(project, "sh", "-ec", "git init; git add .; git commit --message Start")
    # The user cannot reach root's toolchain, and a preset shows the directories in PATH.
    toolchain = account.tools / "rust"
    toolchain.mkdir()
    run("mount", "--bind", "-o", "ro", (PACKAGES / "toolchain").resolve(), toolchain)
    clock = "echo $EPOCHREALTIME\n"
    script = f"cache=$1 PATH={toolchain}/bin:$PATH\n{clock}" + "".join(f"({step}) >&2\n{clock}" for step in STEPS.values())

    table = Table("Workload")
    for name in lab.turns(["run", PLAIN, NATIVE]):
        account.run(project, "git", "clean", "-fdx")
        prefix: list[str | Path] = []
        if name != NATIVE:
            prefix = [*RUN, "--write", cache, *(["--plain-builds"] if name == PLAIN else []), "--"]
            # This starts the private daemon.
            account.run(project, *RUN, "--", "true")
        lab.sync()
        started = time.perf_counter()
        times = [float(line) for line in account.run(project, *prefix, "bash", "-ec", script, "bash", cache).split()]
        whole_s = time.perf_counter() - started
        for row, start, end in zip(STEPS, times[:-1], times[1:], strict=True):
            table.add(row, name, end - start)
        if prefix:
            table.add(START_AND_EXIT, name, whole_s - (times[-1] - times[0]))
    return [table]
