#!/usr/bin/env -S python3 -B
"""Runs everyday tasks without the sandbox and under `run --preset shell`, and compares the results. Needs root."""

import argparse
import difflib
import os
import re
import shlex
import shutil
import sys
import time
import tomllib
from dataclasses import dataclass, field
from pathlib import Path

import hosts
import machine
import state
from machine import Failure, Output

HERE = Path(__file__).resolve().parent
PRELUDE = (HERE / "prelude.sh").read_text()
FIXTURES = (HERE / "fixtures.sh").read_text()
SITES = ["tracked", "volume"]
MAX_DIFF_LINES = 40


@dataclass(frozen=True)
class Task:
    """A table of a file in tasks/. The scripts are for bash, and can use prelude.sh."""

    group: str
    name: str
    # The scripts under test. Each gets a run of its own.
    runs: list[str]
    # What the owner does first, in the project that `new_project` has made. It can also use fixtures.sh.
    before: str = ""
    # What the owner does last. Its output and its effects are compared too.
    after: str = ""
    # Where `runs` and `after` start, relative to the project.
    directory: str = "."
    # The exit status of the first run. All other scripts must succeed.
    first_status: int = 0
    # Paths that must stay as they were until `accept`, relative to the project.
    held: list[str] = field(default_factory=list)
    # The script must fail, and `run` name this flag. It is then repeated with the flag and the value that it named.
    flag: str = ""
    # Patterns of files whose content differs each time. Their names and modes are still compared.
    unstable: list[str] = field(default_factory=list)
    # Whether --brief leaves the task out.
    long: bool = False


class Attempt:
    """One execution of a task. Both attempts use the same paths, because many tools record them."""

    def __init__(self, task: Task, site: str) -> None:
        self.task = task
        self.home = machine.HOMES / f"{task.name}-{site}"
        self.top = machine.VOLUME / task.name if site == "volume" else self.home / "code"
        self.project = self.top / "ledger"
        # What the scripts and Nexus have printed.
        self.transcript = ""

    def result(self, is_confined: bool) -> list[str]:
        """Does the task from the start, and returns the lines to compare."""
        for directory in [self.home, self.top, hosts.ROOT]:
            if directory.exists():
                shutil.rmtree(directory)
            directory.mkdir()
        self.project.mkdir()
        self.shell(f"{FIXTURES}\nnew_project\n{self.task.before}", ".").expect(0, "the preparation")
        self.transcript = ""
        originals = self.held_paths()

        lines = []
        for index, script in enumerate(self.task.runs):
            output = self.confined(script) if is_confined else self.shell(script, self.task.directory)
            output.expect(self.task.first_status if index == 0 else 0, f"run {index + 1}")
            lines += [f"run {index + 1}: {line}" for line in output.stdout.splitlines()]
        if is_confined and self.task.held:
            require_equal(originals, self.held_paths(), "a path changed before `accept`")
            if not re.search(r"\bheld\b", output.stderr):
                raise Failure("the summary does not say that a change is held")
            self.shell("nexus-fuse accept", self.task.directory).expect(0, "`accept`")

        # The owner's script could repair a difference, so the state is also taken before it.
        lines += state.describe(self.top, self.task.unstable) + state.describe(hosts.ROOT, self.task.unstable)
        if self.task.after:
            output = self.shell(self.task.after, self.task.directory)
            output.expect(0, "the owner's last script")
            later = output.stdout.splitlines() + state.describe(self.top, self.task.unstable)
            lines += [f"after: {line}" for line in later]
        return lines

    def held_paths(self) -> list[str]:
        return [f"{name}: {state.entry(self.project / name)}" for name in self.task.held]

    def confined(self, script: str) -> Output:
        run = "nexus-fuse run --preset shell"
        if not self.task.flag:
            return self.shell(script, self.task.directory, f"{run} --")
        # An agent exits with 0, whatever its commands have done.
        agent = shlex.quote('"$@" || echo "the task failed"')
        output = self.shell(script, self.task.directory, f"{run} -- sh -c {agent} agent")
        if "the task failed" not in output.stdout:
            raise Failure(f"the run succeeded without {self.task.flag}")
        advice = re.search(rf"({self.task.flag} \S+) would ", output.stderr)
        if not advice:
            raise Failure(f"the run did not name a value for {self.task.flag}")
        return self.shell(script, self.task.directory, f"{run} {advice[1]} --")

    def shell(self, script: str, directory: str, prefix: str = "") -> Output:
        """Runs a script after ~/.profile. All its output is in `stdout`, which leaves `stderr` to `run`."""
        quoted = shlex.quote(f"exec 2>&1\n{PRELUDE}\n{script}")
        line = f"[ ! -f ~/.profile ] || . ~/.profile; exec {prefix} bash -c {quoted}"
        output = machine.execute(["bash", "-c", line], self.project / directory, self.home)
        self.transcript += output.stdout + output.stderr
        return output


def require_equal(expected: list[str], actual: list[str], problem: str) -> None:
    if expected == actual:
        return
    diff = difflib.unified_diff(expected, actual, "expected", "actual", n=0, lineterm="")
    lines = [line for line in diff if not line.startswith("@@")]
    if len(lines) > MAX_DIFF_LINES:
        lines[MAX_DIFF_LINES:] = [f"and {len(lines) - MAX_DIFF_LINES} more lines"]
    raise Failure("\n    ".join([problem, *lines]))


def passes(task: Task, site: str, options: argparse.Namespace) -> bool:
    """Compares two attempts, and prints the verdict."""
    start = time.monotonic()
    attempt = Attempt(task, site)
    expected = None
    problem = ""
    try:
        expected = attempt.result(is_confined=False)
        require_equal(expected, attempt.result(is_confined=not options.no_sandbox), "the results differ")
    except (Failure, OSError) as error:
        problem = f": without the sandbox, {error}" if expected is None else f": {error}"
    print(f"{'FAILED' if problem else 'ok':7} {task.name} ({site}, {time.monotonic() - start:.1f} s){problem}")
    if problem or options.verbose:
        for line in attempt.transcript.splitlines():
            print(f"    | {line}")
    return not problem


def select_tasks(names: list[str]) -> list[Task]:
    tasks = []
    for path in sorted(HERE.glob("tasks/*.toml")):
        for name, table in tomllib.loads(path.read_text()).items():
            tasks.append(Task(group=path.stem, name=name, **table))
    known = sorted({task.group for task in tasks}) + [task.name for task in tasks]
    for name in names:
        if name not in known:
            sys.exit(f"no such group or task: {name} (there are: {' '.join(known)})")
    return [task for task in tasks if not names or task.name in names or task.group in names]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, help="the nexus-fuse to test")
    parser.add_argument("names", nargs="*", default=[], help="tasks or groups (default: all)")
    parser.add_argument("--site", choices=SITES, help="where the project is (default: both)")
    parser.add_argument("--brief", action="store_true", help="leave out the long tasks, as CI does")
    parser.add_argument("--no-sandbox", action="store_true", help="only check that the tasks work and are repeatable")
    parser.add_argument("-v", "--verbose", action="store_true", help="also show the output of tasks that pass")
    options = parser.parse_intermixed_args()
    if os.geteuid() != 0:
        parser.error("run this as root: it creates namespaces, and then becomes an ordinary user")
    if not options.program.is_file():
        parser.error(f"no such program: {options.program}")
    tasks = select_tasks(options.names)
    if options.brief:
        tasks = [task for task in tasks if not task.long]
    sites = [options.site] if options.site else SITES

    machine.enter(options.program.resolve())
    hosts.start()
    failed = []
    for site in sites:
        if site == "volume":
            machine.mount_volume()
        for task in tasks:
            if not passes(task, site, options):
                failed.append(f"{task.name} ({site})")
    print(f"everyday: {len(tasks) * len(sites) - len(failed)} passed, {len(failed)} failed")
    failed += machine.logged_errors()
    if failed:
        sys.exit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
