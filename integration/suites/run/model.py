"""A seeded model test of tracked directories: random operations, with an owner at work and with kills.

The model is the same operations in a plain directory. usage: model.py SEED ROUNDS
"""

import json
import os
import random
import select
import shutil
import signal
import stat
import subprocess
import sys
from pathlib import Path

PROJECT = Path.home() / "project"
PLAIN = Path.home() / "plain"
PRIVATE = Path.home() / ".local/state/nexus/.private/volume"
FAILPOINTS = ["tracked.removed", "tracked.written"]

# Applies the operation on each line of its input, and prints its errno.
ACTOR = """
import json, os, shutil, sys
def write(path, flags, text):
    file = os.open(path, flags | os.O_WRONLY | os.O_NOFOLLOW, 0o644)
    os.write(file, text.encode())
    os.close(file)
for line in sys.stdin:
    op, path, other, text = json.loads(line)
    try:
        if op == "write": write(path, os.O_CREAT | os.O_TRUNC, text)
        elif op == "append": write(path, os.O_CREAT | os.O_APPEND, text)
        elif op == "patch": write(path, 0, text[:3])
        elif op == "mkdir": os.mkdir(path)
        elif op == "unlink": os.unlink(path)
        elif op == "rmtree": shutil.rmtree(path)
        elif op == "rename": os.rename(path, other)
        elif op == "link": os.link(path, other, follow_symlinks=False)
        elif op == "symlink": os.symlink("nowhere/" + text[:4], path)
        elif op == "chmod": os.chmod(path, 0o755 if len(text) % 2 else 0o700)
        print(0, flush=True)
    except OSError as error:
        print(error.errno, flush=True)
"""
WEIGHTS = {"write": 5, "append": 3, "patch": 2, "mkdir": 4, "unlink": 2, "rmtree": 1, "rename": 5, "link": 1, "symlink": 1, "chmod": 1}


def operations(rng, count):
    def path():
        return "/".join(rng.choice("abcd") for _ in range(rng.choice([1, 2, 2, 3])))

    kinds = rng.choices(list(WEIGHTS), list(WEIGHTS.values()), k=count)
    return [[kind, path(), path(), f"{rng.getrandbits(rng.randint(20, 60))}\n"] for kind in kinds]


class Actor:
    def __init__(self, where, prefix=()):
        command = [*prefix, "python3", "-c", ACTOR]
        self.process = subprocess.Popen(command, cwd=where, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def send(self, ops):
        self.process.stdin.write("".join(json.dumps(op) + "\n" for op in ops))
        self.process.stdin.flush()

    def apply(self, ops):
        self.send(ops)
        return [self.process.stdout.readline() for _ in ops]

    def end(self):
        self.process.communicate()


def agent(*flags):
    return Actor(PROJECT, ["nexus-fuse", "run", "--project", ".", *flags, "--"])


def tree(top):
    found = {}
    for parent, dirs, files in os.walk(top):
        for path in (Path(parent, name) for name in dirs + files):
            mode = path.lstat().st_mode
            content = os.readlink(path) if stat.S_ISLNK(mode) else path.read_text() if stat.S_ISREG(mode) else None
            found[str(path.relative_to(top))] = (oct(mode), content)
    return found


def assert_same(actual, expected, what):
    differences = {path: (actual.get(path), expected.get(path)) for path in actual | expected if actual.get(path) != expected.get(path)}
    assert not differences, f"{what}: (actual, expected) {differences}"


def nexus(*words, env=None):
    return subprocess.run(["nexus-fuse", *words], cwd=PROJECT, env=env, capture_output=True, text=True, check=False)


def succeed(*words):
    result = nexus(*words)
    assert result.returncode == 0, result
    return result.stdout


def kill_daemon():
    pid = json.loads(succeed("status", "--json", str(PRIVATE)))[0]["running"]["pid"]
    process = os.pidfd_open(pid)
    os.kill(pid, signal.SIGKILL)
    select.select([process], [], [])
    os.close(process)


def with_crash(rng, *words):
    """Runs a command in a daemon that may abort half way. The next command has to finish the work."""
    kill_daemon()
    failpoint = f"{rng.choice(FAILPOINTS)}:{rng.randint(1, 3)}"
    if nexus(*words, env={**os.environ, "NEXUS_FAILPOINT": failpoint}).returncode == 0:
        kill_daemon()
    succeed("runs")


def start_round(rng):
    ops = operations(rng, 80)
    for top in (PROJECT, PLAIN):
        shutil.rmtree(top, ignore_errors=True)
        top.mkdir()
        owner = Actor(top)
        owner.apply([["mkdir", name, "", ""] for name in "ab"] + ops)
        owner.end()
    return tree(PROJECT)


def work(rng, actor):
    ops = operations(rng, 60)
    plain = Actor(PLAIN)
    for op, actual, expected in zip(ops, actor.apply(ops), plain.apply(ops), strict=True):
        assert actual == expected, f"{op}: errno {actual}, expected {expected}"
    plain.end()


def undo_gives_the_original(rng):
    original = start_round(rng)
    actor = agent()
    work(rng, actor)
    actor.end()
    assert_same(tree(PROJECT), tree(PLAIN), "after the run")
    with_crash(rng, "undo")
    assert_same(tree(PROJECT), original, "after the undo")


def undo_survives_a_kill(rng):
    original = start_round(rng)
    actor = agent()
    work(rng, actor)
    actor.send(operations(rng, 600))
    actor.process.stdout.readline()
    if rng.random() < 0.7:
        kill_daemon()
    actor.process.kill()
    actor.end()
    succeed("undo")
    assert_same(tree(PROJECT), original, "after a kill and the undo")


def a_merged_branch_equals_the_model(rng):
    original = start_round(rng)
    for _ in range(2):
        actor = agent("--branch", "try")
        work(rng, actor)
        actor.end()
        kill_daemon()
    assert_same(tree(PROJECT), original, "before the merge")
    with_crash(rng, "merge", "try")
    assert_same(tree(PROJECT), tree(PLAIN), "after the merge")
    succeed("branch", "rm", "try")


def the_owners_work_survives_the_undo(rng):
    start_round(rng)
    actor = agent()
    owners = {}
    for step in range(12):
        actor.apply(operations(rng, 6))
        files = [path for path, (_, content) in tree(PROJECT).items() if content and not (PROJECT / path).is_symlink()]
        dirs = [path for path, (_, content) in tree(PROJECT).items() if content is None]
        path = PROJECT / rng.choice(files + [f"{name}/own{step}" for name in [".", *dirs]])
        owners[step] = f"the owner's line {step}\n"
        with path.open("a") as file:
            file.write(owners[step])
    actor.end()
    at_end = "".join(content or "" for _, content in tree(PROJECT).values())
    said = succeed("undo")
    afterwards = "".join(content or "" for _, content in tree(PROJECT).values())
    lost = [line for line in owners.values() if line in at_end and line not in afterwards]
    assert not lost, f"the undo has lost {lost}: {said}"


SCENARIOS = [undo_gives_the_original, undo_survives_a_kill, a_merged_branch_equals_the_model, the_owners_work_survives_the_undo]

for seed in range(int(sys.argv[1]), int(sys.argv[1]) + int(sys.argv[2])):
    for scenario in SCENARIOS:
        print(f"{scenario.__name__}, seed {seed}", file=sys.stderr)
        scenario(random.Random(seed))
