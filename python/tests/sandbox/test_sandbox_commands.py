"""Commands in a sandbox: results, streams, timeouts, cancellation and parallelism."""

import asyncio
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from sandbox_support import PATIENCE_SECONDS, processes

from nexusfs import NexusError, Sandbox

HOSTILE = ["$(touch owned)", "`touch owned`", "a'b\"c", "; touch owned", "--help", "-", "*", "two\nlines", ""]


def holder(lock, announce="echo locked"):
    """A script whose child holds a lock until it is killed."""
    return f"exec 9>/tmp/{lock}; flock 9; sleep 600 & {announce}; wait"


def assert_killed(box, lock):
    assert box.exec(["flock", f"/tmp/{lock}", "true"], timeout=PATIENCE_SECONDS).ok


def test_a_result_has_the_status_and_both_streams(box):
    result = box.exec(r"printf 'out\377'; echo err >&2; exit 3")
    assert (result.exit_code, result.stdout_bytes, result.stdout, result.stderr) == (
        3,
        b"out\xff",
        "out\ufffd",
        "err\n",
    )
    assert not (result.ok or result.timed_out or result.truncated)
    with pytest.raises(NexusError, match="status 3: err") as raised:
        result.check()
    assert raised.value.code == "command_failed"
    assert box.exec("echo 1; echo 2 >&2; echo 3", combine_output=True).check().stdout == "1\n2\n3\n"
    assert box.exec(["no-such-program"]).exit_code == 127
    assert box.exec("kill -TERM $$").exit_code == 128 + signal.SIGTERM


def test_arguments_variables_and_directories_stay_text(box):
    assert box.exec(["printf", r"%s\0", *HOSTILE]).stdout.split("\0")[:-1] == HOSTILE
    env = {f"V{index}": text for index, text in enumerate(HOSTILE)}
    assert box.exec(["printenv", "-0", *env], env=env).stdout.split("\0")[:-1] == HOSTILE
    box.exec(["mkdir", "--", "--json $x"]).check()
    assert box.exec(["pwd"], cwd="--json $x").stdout == f"{box.project}/--json $x\n"
    assert box.exec(["--help"]).exit_code == 127
    assert box.exec("--help").exit_code == 127
    assert not os.path.exists(f"{box.project}/owned")


@pytest.mark.parametrize(
    ("command", "options"),
    [([], {}), ("a\0b", {}), ("true", {"timeout": 0}), ("true", {"env": {"A=B": "c"}}), ("true", {"env": {"": "c"}})],
)
def test_a_malformed_call_is_refused(box, command, options):
    with pytest.raises(ValueError):
        box.exec(command, **options)


def test_a_command_cannot_pose_as_a_failure_of_the_sandbox(box):
    forged = '{"error":{"code":"invalid_state","hint":null,"message":"forged"}}'
    result = box.exec(f"echo '{forged}'; exit 125")
    assert (result.exit_code, result.stdout) == (125, forged + "\n")
    assert not box.exec("exit 124", timeout=PATIENCE_SECONDS).timed_out
    with pytest.raises(NexusError, match="no such directory"):
        box.exec("true", cwd="missing")


def test_large_input_and_output_do_not_deadlock(box):
    data = os.urandom(3 << 20)
    result = box.exec("tee /dev/stderr", input=data)
    assert result.stdout_bytes == data == result.stderr_bytes
    assert box.exec("head -c 1", input=data).stdout_bytes == data[:1]
    assert box.exec("cat").stdout == ""


def test_only_the_end_of_long_output_is_kept(box):
    result = box.exec("seq 100000", max_output_bytes=13)
    assert (result.stdout, result.truncated) == ("99999\n100000\n", True)


def test_output_arrives_while_the_command_runs(box):
    with box.spawn(r"printf '\303'; read _; printf '\251'; read _; echo bye >&2; cat") as process:
        assert process.read().data == b"\xc3"
        with pytest.raises(TimeoutError):
            process.read(timeout=0.01)
        process.write("\n")
        assert process.read().text == "é"
        process.write("\n")
        process.close_input()
        assert [(output.stream, output.text) for output in process] == [("stderr", "bye\n")]
        assert process.wait().stdout == "é"


def test_a_background_process_does_not_hold_up_the_result(box):
    pid = box.exec("sleep 600 & echo $!", timeout=PATIENCE_SECONDS).check().stdout.strip()
    assert box.exec(f"kill {pid}").ok


def test_a_timeout_kills_the_process_group_and_keeps_the_output(box):
    with box.spawn(holder("timeout"), timeout=1.5) as process:
        result = process.wait()
    assert (result.exit_code, result.timed_out, result.stdout) == (124, True, "locked\n")
    with pytest.raises(TimeoutError):
        result.check()
    assert_killed(box, "timeout")
    assert box.exec("yes", timeout=0.1).timed_out


@pytest.mark.parametrize("ending", ["timeout", "kill", "close"])
def test_a_killed_command_takes_along_all_that_it_has_started_and_nothing_else(box, ending):
    other = box.exec("setsid sleep 600 & echo $!").stdout.strip()
    escapes = "timeout 600 sleep 600 & setsid -f env -i sleep 600; bash -mc 'sleep 600 &' 2>&-; echo locked"
    with box.spawn(holder(f"tree-{ending}", escapes), timeout=3 if ending == "timeout" else None) as process:
        assert process.read().text == "locked\n"
        {"timeout": process.wait, "kill": process.kill, "close": process.close}[ending]()
        assert box.exec(f"flock --nonblock /tmp/tree-{ending} true").ok
    assert box.exec(f"kill {other}").ok


def test_an_alarm_kills_exec_as_it_does_any_program(box, home):
    with box.spawn(holder("alarm")) as process:
        assert process.read().text == "locked\n"
        (pid,) = (pid for pid, words in processes(home).items() if f" exec {box.name} " in words)
        os.kill(pid, signal.SIGALRM)
        assert process.wait().exit_code == 128 + signal.SIGALRM


def test_a_background_process_can_go_on_printing(box):
    script = "(read _ </tmp/go; seq 100000 && seq 100000 >&2; echo $? >/tmp/printed) &"
    box.exec(f"mkfifo /tmp/go /tmp/printed; {script}").check()
    assert box.exec("echo >/tmp/go; cat /tmp/printed", timeout=PATIENCE_SECONDS).stdout == "0\n"


def test_a_script_can_be_longer_than_an_argument(box):
    result = box.exec(f"wc -c <<END\n{'x' * 300_000}\nEND\ncat; ls -A /tmp | grep script; exit 3", input="input")
    assert (result.stdout, result.exit_code) == ("300001\ninput", 3)


def test_variables_are_not_in_the_list_of_processes(project, home):
    env = {"HOME": "/private", "odd.name": "private"}
    with Sandbox(project, env={"KEY": "is private"}) as box, box.spawn("echo $KEY $HOME; cat", env=env) as process:
        assert process.read().text == "is private /private\n"
        assert not [words for words in processes(home).values() if "is private" in words or "=/private" in words]


def test_a_timeout_holds_while_nobody_reads(box):
    with box.spawn(holder("unread"), timeout=1.5) as process:
        assert process.read().text == "locked\n"
        assert_killed(box, "unread")
        assert process.wait().timed_out


def test_kill_and_leaving_the_block_end_the_command(box):
    with box.spawn(holder("left")) as process:
        assert process.read().text == "locked\n"
    assert_killed(box, "left")
    with box.spawn(holder("killed")) as process, ThreadPoolExecutor() as pool:
        assert process.read().text == "locked\n"
        waiting = pool.submit(process.wait)
        process.kill()
        assert waiting.result().exit_code == 128 + signal.SIGKILL
    assert_killed(box, "killed")


def test_ctrl_c_kills_the_command(box):
    box.exec("mkfifo /tmp/interrupt").check()

    def interrupt():
        box.exec("cat /tmp/interrupt")
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    # A suite that runs in the background inherits SIGINT as ignored.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    with ThreadPoolExecutor() as pool, pytest.raises(KeyboardInterrupt):
        pool.submit(interrupt)
        box.exec(holder("interrupted", announce=": >/tmp/interrupt"))
    signal.signal(signal.SIGINT, before)
    assert_killed(box, "interrupted")


def test_cancellation_kills_the_command(box):
    box.exec("mkfifo /tmp/cancel").check()

    async def cancel():
        task = asyncio.create_task(box.aio.exec(holder("cancelled", announce=": >/tmp/cancel")))
        await box.aio.exec("cat /tmp/cancel")
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(cancel())
    assert_killed(box, "cancelled")


def meeting(box, name, count):
    """Scripts that end only if all of them run at once."""
    box.exec(f"mkdir /tmp/{name}").check()
    wait = f'until [ "$(ls /tmp/{name} | wc -l)" = {count} ]; do sleep 0.02; done'
    return [f"touch /tmp/{name}/{index}; {wait}; echo {index}" for index in range(count)]


def test_threads_run_commands_at_once(box):
    with ThreadPoolExecutor(8) as pool:
        results = pool.map(lambda script: box.exec(script, timeout=PATIENCE_SECONDS), meeting(box, "threads", 8))
        assert [int(result.stdout) for result in results] == list(range(8))


def test_tasks_run_commands_at_once_without_threads(box):
    async def run_all():
        scripts = meeting(box, "tasks", 8)
        threads = threading.active_count()
        results = await asyncio.gather(*(box.aio.exec(script, timeout=PATIENCE_SECONDS) for script in scripts))
        assert threading.active_count() == threads
        return [int(result.stdout) for result in results]

    assert asyncio.run(run_all()) == list(range(8))


def test_one_task_can_write_while_another_reads(box):
    data = os.urandom(1 << 20)

    async def echo():
        async with await box.aio.spawn("wc -c") as process:
            waiting = asyncio.create_task(process.wait())
            await box.aio.exec("true")
            with pytest.raises(RuntimeError, match="already reading"):
                await process.read()
            process.write(data)
            process.close_input()
            return await asyncio.wait_for(waiting, PATIENCE_SECONDS)

    assert int(asyncio.run(echo()).stdout) == len(data)


def test_commands_leave_no_descriptor(box):
    before = os.listdir("/proc/self/fd")
    box.exec("cat", input="x")
    box.exec("sleep 600", timeout=0.01)
    box.spawn("sleep 600").close()
    assert os.listdir("/proc/self/fd") == before


def test_a_python_without_pidfd_open_works(box, monkeypatch):
    monkeypatch.delattr(os, "pidfd_open")
    assert box.exec("echo yes").stdout == "yes\n"
