#!/usr/bin/env -S python3 -B
"""An ordinary week on the README's machines. Run it as root.

The README's own lines set the zone up, with no further option. Each machine's user then edits and commits, while a seed
chooses one mishap for each day. In the evening, every acknowledged line must be in its file, in a conflict copy or where
`status` points, `git fsck` must pass, and everybody must be able to work. The seed fixes the plan, but not the timing.
"""

import argparse
import itertools
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from machines import Machine, prepare
from polling import wait_until
from work import APP, FILES, MAX_WAIT_SECONDS, Work

README = Path(__file__).resolve().parents[4] / "README.md"
MISHAPS = ["reboot", "crash", "sleep", "drop", "move", "fill", "ctrl-c", "travel"]
# The mishaps of a brief week in each kind of zone.
ZONES = {"readme": ["reboot", "sleep", "move", "fill"], "strong2": ["ctrl-c", "crash"], "strong3": ["drop", "move"]}
# Around the product's timeouts: going offline, recalls, leases and the quorum timeout.
SECONDS = [1, 2, 3, 4, 5, 7, 7, 12, 18, 35]


class Week:
    def __init__(self, zone: str, seed: int) -> None:
        self.chance = random.Random(seed)
        self.machines = [Machine(number) for number in range(3 if zone == "strong3" else 2)]
        self.work = Work(self.machines)
        # Where the present day begins in the history.
        self.morning = 0
        self.mount, self.copy, self.share, self.join = README.read_text().split("```")[1].strip().splitlines()
        assert "--mode eventual" in self.share
        if zone != "readme":
            self.share = self.share.replace("--mode eventual", "")

    def set_up(self) -> None:
        first, *others = self.machines
        for machine in self.machines:
            machine.run("git config --global user.name $USER; git config --global user.email $USER@example.com")
            machine.run(self.mount)
        first.run(f"mkdir -p ~/src/app/docs; cd ~/src/app; seq 20 | tee {' '.join(FILES)}; git init; git add .; git commit -m start")
        first.run(self.copy)
        for machine, invite in zip(others, [self.share, f"sudo nexus-fuse zone invite {APP}"], strict=False):
            machine.run(self.join.replace("nexus://...", f"'{first.run(invite).strip()}'"))
        self.everybody_works()

    def everybody_works(self) -> None:
        for machine, name in itertools.product(self.machines, self.work.turns):
            assert self.work.add_line(machine, name, self.chance), f"{machine.name} cannot work: {self.work.history[-1]}"

    def suffer(self, mishap: str, machine: Machine, seconds: int) -> None:
        if mishap in ("reboot", "crash", "ctrl-c"):
            machine.halt(is_clean=mishap != "crash")
            time.sleep(seconds)
            machine.connect(True)
            machine.run(self.mount)
        elif mishap in ("sleep", "drop"):
            if mishap == "sleep":
                machine.is_up = False
                machine.signal_all(signal.SIGSTOP)
            machine.connect(False)
            time.sleep(seconds)
            machine.signal_all(signal.SIGCONT)
            machine.connect(True)
        elif mishap == "travel":
            # Without a network, the disk fills up, and then the machine crashes.
            machine.connect(False)
            time.sleep(seconds)
            self.suffer("fill", machine, 3)
            machine.halt(is_clean=False)
            machine.run(self.mount)
            machine.is_up = True
            time.sleep(3)
            machine.connect(True)
        elif mishap == "move":
            machine.move(home=not machine.is_at_home)
            time.sleep(seconds)
        else:
            machine.run("sudo cat /dev/zero >/var/lib/download || true")
            time.sleep(seconds)
            machine.run("sudo rm /var/lib/download")
        machine.is_up = True

    def day(self, mishap: str, seconds: int) -> None:
        self.morning = len(self.work.history)
        # One member must stay reachable.
        machine = self.chance.choice(self.machines[1:] if mishap == "move" else self.machines)
        self.work.ctrl_c_seconds = 4 if mishap == "ctrl-c" else MAX_WAIT_SECONDS
        stop = threading.Event()
        with ThreadPoolExecutor() as pool:
            people = [pool.submit(self.work.go_on, own, random.Random(self.chance.random()), stop) for own in self.machines]
            try:
                time.sleep(self.chance.uniform(0.5, 2))
                self.work.note(f"{machine.name}: {mishap} for {seconds} s")
                print(self.work.history[-1], flush=True)
                self.suffer(mishap, machine, seconds)
                self.work.note(f"{machine.name}: {mishap} is over")
                time.sleep(self.chance.uniform(0.5, 3))
            finally:
                stop.set()
            for person in people:
                person.result()
        self.work.ctrl_c_seconds = MAX_WAIT_SECONDS
        self.evening()

    def evening(self) -> None:
        # The second round fetches what the later machines have merged in the first.
        for machine in self.machines * 2:
            machine.run(f"sudo nexus-fuse zone sync {APP} --wait --timeout 120s")
        wait_until("the only errors point to kept text", lambda: all("kept in /" in error for error in self.errors()))
        self.work.check()
        self.work.tidy()
        self.everybody_works()

    def finish(self) -> None:
        self.work.check()
        self.work.tidy()
        wait_until("no machine reports an error", lambda: not self.errors())
        for machine in self.machines:
            assert "panicked" not in machine.log(), f"the daemon of {machine.name} has panicked"
        print(", ".join(f"{count} {what}" for what, count in self.work.totals.items()))

    def errors(self) -> list[str]:
        return [found["message"] for machine in self.machines for found in machine.conditions() if found["severity"] == "error"]

    def explain(self) -> None:
        print(*self.work.history[self.morning :], sep="\n")
        for machine in self.machines:
            print(f"--- {machine.name}", *machine.log().splitlines()[-30:], sep="\n")
        print("--- status", *self.errors(), sep="\n")


def live(zone: str, arguments: argparse.Namespace) -> int:
    prepare(arguments.binary)
    week = Week(zone, arguments.seed)
    mishaps = arguments.mishap or (ZONES[zone] if arguments.brief else MISHAPS)
    try:
        week.set_up()
        for mishap in week.chance.sample(mishaps, len(mishaps)):
            seconds = 7 if arguments.brief else week.chance.choice(SECONDS)
            week.day(mishap, max(seconds, 7) if mishap == "ctrl-c" else seconds)
        week.finish()
    except (AssertionError, OSError, subprocess.SubprocessError):
        traceback.print_exc()
        week.explain()
        return 1
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=lambda path: Path(path).resolve())
    parser.add_argument("--zone", choices=ZONES, action="append", help="default: each in turn")
    parser.add_argument("--mishap", choices=MISHAPS, action="append", help="default: all")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--minutes", type=float, default=0, help="begin weeks with further seeds for this long")
    parser.add_argument("--brief", action="store_true", help="a few short mishaps")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.inside:
        return live(arguments.zone[0], arguments)
    zones = arguments.zone or list(ZONES)
    end = time.monotonic() + 60 * arguments.minutes
    passed, failed = 0, []
    for number, zone in enumerate(itertools.cycle(zones)):
        if number >= len(zones) and time.monotonic() >= end:
            break
        flags = [f"--zone={zone}", f"--seed={arguments.seed + number}", *(f"--mishap={it}" for it in arguments.mishap or [])]
        flags += ["--brief"] if arguments.brief else []
        print("week", *flags, flush=True)
        # The shell is the namespace's first process, and reaps the daemons.
        isolated = ["unshare", "--net", "--pid", "--kill-child", "--mount-proc", "bash", "-c", '"$@"; exit', "-"]
        with tempfile.TemporaryDirectory(dir=os.environ.get("NEXUS_TEST_DIR")) as scratch:
            command = [*isolated, sys.executable, "-uB", Path(__file__).resolve(), arguments.binary, "--inside", *flags]
            if subprocess.run(command, cwd=scratch, check=False).returncode == 0:
                passed += 1
            else:
                failed.append(" ".join(flags))
    for flags in failed:
        print("failed:", flags)
    print(f"week: {passed} passed, {len(failed)} failed, 0 skipped")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
