"""Runs the daemons of a case in the current directory."""

import contextlib
import json
import os
import subprocess
import sys
from pathlib import Path

HERE = Path.cwd()
ADDRESSES = os.environ["ADDRESSES"].split()
CLEANUP = contextlib.ExitStack()


def command(*words, **options):
    return subprocess.run([os.environ["BINARY"], *words], capture_output=True, text=True, check=False, **options)


def nexus(*words, **options):
    done = command(*words, **options)
    assert done.returncode == 0, done
    return done.stdout


def spawn(*words, **options):
    process = CLEANUP.enter_context(subprocess.Popen(words, text=True, **options))
    CLEANUP.callback(process.kill)
    return process


def fails(number, call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        if error.errno != number:
            raise
        return True
    return False


def process_state(pid):
    """Returns the letter of a process's state, and its parent."""
    try:
        state, parent = Path(f"/proc/{pid}/stat").read_text().rsplit(") ", 1)[1].split()[:2]
    except OSError:
        return "Z", 0
    return state, int(parent)


def mount_points():
    points = [line.split()[1] for line in Path("/proc/mounts").read_text().splitlines() if " fuse.nexus" in line]
    return [point for point in points if point.startswith(f"{HERE}/")]


def script(name, body):
    path = HERE / name
    path.write_text(f"#!/bin/bash\n{body}\n")
    path.chmod(0o755)
    return path


class Volume:
    def __init__(self, name="m"):
        self.point, self.data = HERE / name, HERE / f"{name}.data"

    def mount(self, *flags, transport="device"):
        nexus("mount", self.point, "--data", self.data, "--transport", transport, *flags)
        return self

    def add(self, name, *flags):
        nexus("mount", HERE / name, "--data", self.data, *flags)
        return HERE / name

    def run(self, *words):
        return nexus("--mount", self.data, *words)

    def status(self):
        return json.loads(nexus("status", self.data, "--json"))[0]["running"]

    def pid(self):
        return int((self.data / "LOCK").read_text().split()[1])

    def restart(self, *flags, **options):
        before = self.pid()
        report = json.loads(nexus("restart", self.data, "--json", *flags, **options))
        assert before != report["pid"] == self.pid(), report
        return report["pause_ms"]

    def fails_to_restart(self, reason, *flags, **options):
        done = command("restart", self.data, *flags, **options)
        assert done.returncode == 1 and reason in done.stderr, done

    def refuses(self, reason, *flags, **options):
        before = self.pid()
        self.fails_to_restart(reason, *flags, **options)
        assert self.status()["pid"] == before

    def finish(self, *others):
        for point in [*others, self.point]:
            nexus("umount", point)
        nexus("fsck", "--deep", self.data)
        log = (self.data / "daemon.log").read_text()
        assert " ERROR " not in log, log


def share(first, count):
    """Has further nodes join the zone z of the first, and returns them."""
    others = [Volume(f"n{index}").mount("--listen", ADDRESSES[index + 1]) for index in range(count)]
    for other in others:
        invitation = next(word for word in first.run("zone", "invite", "z").split() if word.startswith("nexus://"))
        (other.point / "z").mkdir()
        nexus("join", invitation, other.point / "z")
    return others


def run_case(cases):
    """Runs the function that the program's argument names, and leaves no mount behind."""
    try:
        with CLEANUP:
            cases[sys.argv[1]]()
        assert not mount_points()
    finally:
        for point in reversed(mount_points()):
            subprocess.call(["fusermount3", "-uqz", point])
