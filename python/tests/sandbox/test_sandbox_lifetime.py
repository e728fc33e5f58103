"""A sandbox never outlives its program."""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys

import pytest
from sandbox_support import DAEMON, processes, run_isolated, wait_for_exit

from nexusfs import AsyncSandbox, NexusError, Sandbox
from nexusfs.sandbox._command import find_program

PRELUDE = """
import os, signal, sys
import nexusfs
box = nexusfs.Sandbox(sys.argv[1])
print(box.name, flush=True)
"""
BUSY = """
box.start()
box.exec("setsid sleep 600 >/dev/null 2>&1 &")
process = box.spawn("echo started; sleep 600")
process.read()
"""


def others(home):
    return {pid: command for pid, command in processes(home).items() if not command.startswith(DAEMON)}


def state_of(name):
    runs = subprocess.run([find_program(), "runs", "--tracked", "--json"], capture_output=True, check=True)
    return [run["state"] for run in json.loads(runs.stdout) if run["name"] == name]


def assert_ends(name, home, spared=None):
    """Waits for every process, including those that the keeper starts meanwhile."""
    while left := others(home).keys() - {spared}:
        wait_for_exit(left.pop())
    assert state_of(name) == ["finished"]


@contextlib.contextmanager
def program(script, project):
    command = [sys.executable, "-c", PRELUDE + script, project]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, start_new_session=True
    ) as p:
        yield p, p.stdout.readline().strip()


@pytest.mark.parametrize(
    ("ending", "status"),
    [("os.killpg(0, signal.SIGKILL)", -signal.SIGKILL), ("sys.exit(3)", 3), ("os.execv('/bin/true', ['true'])", 0)],
)
def test_the_end_of_the_program_ends_the_sandbox(project, home, ending, status):
    with program(BUSY + ending, project) as (process, name):
        assert process.wait() == status
        assert_ends(name, home)


def test_a_kill_during_the_start_leaves_nothing(project, home):
    script = """
from nexusfs.sandbox._keeper import Keeper
Keeper.started = lambda keeper: os.killpg(0, signal.SIGKILL)
box.start()
"""
    with program(script, project) as (process, name):
        assert process.wait() == -signal.SIGKILL
        assert_ends(name, home)


def test_a_forked_process_does_not_keep_the_sandbox_alive(project, home):
    script = """
if os.fork() == 0:
    print(os.getpid(), flush=True)
    sys.stdin.read()
    os._exit(0)
os.kill(os.getpid(), signal.SIGKILL)
"""
    with program(BUSY + script, project) as (process, name):
        forked = int(process.stdout.readline())
        assert process.wait() == -signal.SIGKILL
        assert_ends(name, home, spared=forked)
        assert forked in others(home)
    wait_for_exit(forked)


def test_a_forked_process_can_use_the_sandbox_but_does_not_end_it(project):
    script = """
with box, box.spawn("cat") as process:
    if os.fork() == 0:
        sys.exit(box.exec("echo child >file").exit_code)
    os.wait()
    process.write("parent")
    process.close_input()
    print(box.read_text("file") + process.wait().stdout)
"""
    with program(script, project) as (process, _):
        assert process.stdout.read() == "child\nparent\n"
        assert process.wait() == 0


def test_a_cancelled_start_leaves_nothing(project, home):
    box = AsyncSandbox(project)

    async def cancel():
        task = asyncio.create_task(box.start())
        asyncio.get_running_loop().call_soon(task.cancel)
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(cancel())
    assert state_of(box.name) == ["finished"]
    assert_ends(box.name, home)


def test_use_before_the_start_or_after_the_end_is_an_error(project, home):
    descriptors = os.listdir("/proc/self/fd")
    box = Sandbox(project)
    with pytest.raises(NexusError, match="has not started"):
        box.exec("true")
    with box:
        running = box.spawn("echo started; sleep 600")
        running.read()
    for use in (
        running.wait,
        lambda: box.exec("true"),
        lambda: box.read_text("config.toml"),
        box.checkpoint,
        box.start,
    ):
        with pytest.raises(NexusError) as raised:
            use()
        assert raised.value.code == "invalid_state"
    box.close()
    assert os.listdir("/proc/self/fd") == descriptors
    assert_ends(box.name, home)


def test_a_sandbox_ends_with_its_lifetime(project):
    with Sandbox(project, lifetime=1) as box, pytest.raises(NexusError, match="has ended"):
        box.exec("sleep 600")


def test_an_ordinary_user_can_do_the_same(scratch):
    run_isolated("ordinary_user.py", scratch)


def test_a_detached_sandbox_outlives_its_program_and_can_be_attached(project, home):
    with program("with box: box.write_text('/tmp/state', 'kept'); box.detach()", project) as (process, name):
        assert process.wait() == 0
    with Sandbox.attach(name) as box:
        box.exec("cp /tmp/state .").check()
    assert (box.project, box.read_text("state")) == (str(project), "kept")
    assert [change.path for change in box.diff().changes] == ["state"]
    box.close()
    assert_ends(name, home)
    with pytest.raises(NexusError, match="has ended"):
        Sandbox.attach(name)
