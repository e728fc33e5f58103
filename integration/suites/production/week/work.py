"""What the people of a week do, and the check that none of it is lost.

They take turns at each file and at git, since two saves at one moment lose a line on any file system. A line is
*acknowledged* once its editor or `git commit` has exited with 0.
"""

import contextlib
import itertools
import os
import random
import re
import shlex
import shutil
import signal
import subprocess
import threading
import time
from collections import Counter
from pathlib import Path

from machines import VOLUME, Machine

APP = f"{VOLUME}/app"
# The way in which each file is saved.
FILES = {"in-place.txt": "overwrite", "renamed.txt": "rename", "docs/log.txt": "append", "docs/mixed.txt": "any"}
GIT = ".git"
# An editor that a shutdown ends between its truncation and its write leaves an empty file on any file system, since no
# call has failed. This one goes on with its save, while the daemon shuts down.
EDITOR = """
import os, signal, sys
signal.signal(signal.SIGTERM, signal.SIG_IGN)
how, path, line, place = sys.argv[1:]
lines = [] if how == "append" else open(path).readlines()
lines.insert(int(place) % (len(lines) + 1), line + "\\n")
target = f"{path}.{line}.tmp" if how == "rename" else path
with open(target, "a" if how == "append" else "w") as file:
    file.writelines(lines)
    file.flush()
    if how == "rename":
        os.fsync(file)
if how == "rename":
    os.rename(target, path)
"""
# No call may hang for longer, with the default timeouts.
MAX_WAIT_SECONDS = 180


def lines_in(text: str) -> set[str]:
    return set(re.findall(r"line-\w+-\d{6}", text))


def lines_of(paths: list[Path]) -> set[str]:
    return lines_in("\n".join(path.read_text(errors="replace") for path in paths if path.is_file()))


class Work:
    def __init__(self, machines: list[Machine]) -> None:
        self.machines = machines
        self.turns = {name: threading.Lock() for name in [*FILES, GIT]}
        self.acknowledged: dict[str, set[str]] = {name: set() for name in self.turns}
        self.numbers = itertools.count()
        self.history: list[str] = []
        self.totals: Counter[str] = Counter()
        # After this time, people press Ctrl-C.
        self.ctrl_c_seconds: float = MAX_WAIT_SECONDS
        # A git that fails or is killed may leave its lock files, on any file system.
        self.has_git_failed = False

    def note(self, text: str) -> None:
        self.history.append(f"{time.strftime('%T', time.gmtime())} {text}")

    def go_on(self, machine: Machine, chance: random.Random, stop: threading.Event) -> None:
        while not stop.wait(chance.uniform(0.05, 0.5)):
            name = chance.choice(list(self.turns))
            if machine.is_up and self.turns[name].acquire(blocking=False):
                self.add_line(machine, name, chance)
                self.turns[name].release()

    def add_line(self, machine: Machine, name: str, chance: random.Random) -> bool:
        line = f"line-{machine.name}-{next(self.numbers):06}"
        how = FILES.get(name, "commit")
        if how == "any":
            how = chance.choice(["overwrite", "rename", "append"])
        if name == GIT:
            command = f"git status -s; echo {line} >{machine.name}.txt; git add {machine.name}.txt; exec git commit -qm {line}"
        else:
            command = f"exec python3 -IS -c {shlex.quote(EDITOR)} {how} {name} {line} {chance.randrange(1000)}"
        began = time.monotonic()
        process = machine.start(f"cd {APP}; {command}")
        try:
            errors = process.communicate(timeout=self.ctrl_c_seconds)[1]
        except subprocess.TimeoutExpired:
            assert time.monotonic() - began < MAX_WAIT_SECONDS, f"{how} of {line} hangs"
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGINT)
            errors = process.communicate(timeout=MAX_WAIT_SECONDS)[1] + " (Ctrl-C)"
        succeeded = process.returncode == 0
        if succeeded:
            self.acknowledged[name].add(line)
        elif name == GIT and "File exists" not in errors:
            self.has_git_failed = True
        self.totals["acknowledged" if succeeded else "failed"] += 1
        self.note(f"{line} {how} {name}: status {process.returncode} after {time.monotonic() - began:.1f} s {' '.join(errors.split())[-100:]}")
        if not succeeded:
            print(self.history[-1])
        return succeeded

    def kept_directories(self) -> list[Path]:
        """The directories that `status` points to."""
        found = []
        for machine in self.machines:
            for condition in machine.conditions():
                if place := re.search(r"kept in (/[^\s:,]+)", condition["message"]):
                    found += machine.path(place[1]).iterdir()
        return sorted(set(found))

    def versions(self, machine: Machine, name: str) -> list[set[str]]:
        """The lines of a file or the repository, followed by those of each conflict copy."""
        path = machine.path(APP) / name
        paths = [path, *sorted(path.parent.glob(f"{path.stem}.conflict-*"))]
        if name != GIT:
            return [lines_of([path]) for path in paths]
        return [lines_in(machine.run(f"export GIT_DIR={APP}/{path.name}; git fsck --full >&2; git log --format=%s")) for path in paths]

    def check(self) -> None:
        """Finds each acknowledged line. Those that are in their own file must stay there from now on."""
        kept = lines_of([path for directory in self.kept_directories() for path in directory.rglob("*")])
        for name, acknowledged in self.acknowledged.items():
            first, *others = [self.versions(machine, name) for machine in self.machines]
            assert all(other == first for other in others), f"the machines differ in {name}"
            elsewhere = acknowledged.difference(*first)
            assert elsewhere <= kept, f"{name} has lost {sorted(elsewhere - kept)}"
            self.totals["in conflict copies"] += len(acknowledged - first[0] - elsewhere)
            self.totals["where status points"] += len(elsewhere)
            acknowledged &= first[0]

    def tidy(self) -> None:
        """Does what `status` and git advise."""
        for directory in self.kept_directories():
            shutil.rmtree(directory)
        first = self.machines[0]
        locks = first.run(f"find {APP}/{GIT} -name '*.lock' -print -delete")
        assert self.has_git_failed or not locks, f"git has not failed, but has left {locks}"
        self.totals["git locks removed"] += len(locks.split())
        self.has_git_failed = False
        first.run(f"cd {APP}; shopt -s dotglob; rm -rf {{.,docs}}/{{*.conflict-*,*.tmp}}")
