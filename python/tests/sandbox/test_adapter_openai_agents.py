"""The client for the OpenAI Agents SDK, in a real agent loop and through the SDK's sessions."""

import asyncio
import io
import os
import socket
import subprocess
import tarfile
from pathlib import Path

import pytest
from agents.sandbox import Manifest, errors
from agents.sandbox.entries import File
from agents.sandbox.manifest import Environment
from agents.sandbox.snapshot import LocalSnapshotSpec
from agents.sandbox.snapshot_defaults import resolve_default_local_snapshot_spec
from agents.sandbox.types import User
from agents.testing import ScriptedModel, assistant_message, function_call
from openai.types.responses import ResponseCustomToolCall
from sandbox_support import CONFIG, fork, run_example

from nexusfs import Sandbox, SandboxWarning
from nexusfs.adapters.openai_agents import NexusSandboxClient

PATCH = "*** Begin Patch\n*** Update File: config.toml\n@@\n-port = 8080\n+port = 80\n*** End Patch\n"


@pytest.fixture
def own_loop():
    """`Runner.run_sync` leaves the thread's loop open."""
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    yield
    asyncio.set_event_loop(None)
    loop.close()


def in_session(box, use, **options):
    async def run():
        async with await NexusSandboxClient(box).create(**options) as session:
            await use(session)

    asyncio.run(run())


def test_the_guides_agent_works_under_the_rules_and_is_undone(project, home, own_loop):
    model = ScriptedModel(
        [
            [function_call("exec_command", {"cmd": "cat .env config.toml"}, call_id="read")],
            [ResponseCustomToolCall(type="custom_tool_call", name="apply_patch", input=PATCH, call_id="patch")],
            [assistant_message("Done")],
        ]
    )
    names = run_example("OpenAI Agents SDK", model=model)
    read, _ = (item.output for item in names["result"].new_items if item.type == "tool_call_output_item")
    assert "exited with code 1" in read
    assert f".env: No such file or directory\n{CONFIG}" in read
    assert (project / "config.toml").read_text() == "port = 80\n"
    assert not list(home.rglob("*.tar"))
    names["box"].undo()
    assert (project / "config.toml").read_text() == CONFIG


def test_a_session_applies_its_manifest_and_reports_the_sdks_errors(box):
    async def use(session):
        assert (await session.exec("cat task/brief.md; echo $MODE")).stdout == b"brief test\n"
        assert [Path(entry.path).name for entry in await session.ls("task")] == ["brief.md"]
        with pytest.raises(errors.WorkspaceReadNotFoundError):
            await session.read(Path(".env"))
        with pytest.raises(errors.WorkspaceArchiveWriteError, match="Permission denied"):
            await session.write(Path("config.toml"), io.BytesIO(b""))
        with pytest.raises(errors.ExecTimeoutError):
            await session.exec("sleep 600", timeout=0.05)
        with pytest.raises(ValueError, match="one user"):
            await session.exec("true", user="other")

    entries = {"task/brief.md": File(content=b"brief ")}
    in_session(box, use, manifest=Manifest(entries=entries, environment=Environment(value={"MODE": "test"})))


@pytest.mark.parametrize("manifest", [Manifest(root="/elsewhere"), Manifest(users=[User(name="other")])])
def test_a_manifest_that_cannot_hold_is_refused(box, manifest):
    with pytest.raises(ValueError):
        asyncio.run(NexusSandboxClient(box).create(manifest=manifest))


def test_a_long_command_goes_on_until_the_session_ends(box):
    async def use(session):
        await session.exec("mkfifo /tmp/locked")
        script = "exec 9>/tmp/session; flock 9; : >/tmp/locked; sleep 600"
        update = await session.pty_exec_start(script, yield_time_s=0)
        assert update.exit_code is None
        await session.exec("cat /tmp/locked", timeout=30)
        with pytest.raises(RuntimeError, match="stdin is not available"):
            await session.pty_write_stdin(session_id=update.process_id, chars="x")

        asking = await session.pty_exec_start(
            "test -t 0 && read name && echo hi $name; exit 7", tty=True, yield_time_s=0
        )
        update = await session.pty_write_stdin(session_id=asking.process_id, chars="Ann\n", yield_time_s=30)
        assert (update.exit_code, update.process_id) == (7, None)
        assert b"hi Ann" in update.output

    in_session(box, use)
    assert box.exec("flock /tmp/session true", timeout=30).ok


def test_a_long_script_runs_and_unread_output_does_not_pause_it(box):
    async def use(session):
        script = "#" + "'" * 200_000 + "\necho ran"
        assert (await session.exec(script)).stdout == b"ran\n"
        for text in script, "#" + script[-50_000:]:
            update = await session.pty_exec_start(text, shell=["bash", "-c"], tty=True, yield_time_s=30)
            assert update.output.strip() == b"ran"
        await session.exec("mkfifo /tmp/start /tmp/end")
        for size, is_whole in (3 << 20, True), (20 << 20, False):
            script = f"cat /tmp/start; head -c {size} /dev/zero; : >/tmp/end"
            update = await session.pty_exec_start(script, yield_time_s=0)
            await session.exec(": >/tmp/start; cat /tmp/end", timeout=60)
            output = b""
            while update.exit_code is None:
                update = await session.pty_write_stdin(session_id=update.process_id, chars="", yield_time_s=30)
                output += update.output
            assert (len(output) == size, b"were dropped]" not in output) == (is_whole, is_whole)

    in_session(box, use)


@pytest.mark.parametrize("network", ["open", "published", "restricted"])
def test_a_port_is_exposed(project, network):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    rules = {"open": {}, "published": {"publish": [port]}, "restricted": {"network": False}}[network]
    serve = f"import socket; s = socket.create_server(('127.0.0.1', {port})); print(); s.accept()[0].send(b'hi')"

    async def resolve(client):
        async with await client.create() as session:
            with pytest.raises(errors.ExposedPortUnavailableError):
                await session.resolve_exposed_port(port - 1)
            return await session.resolve_exposed_port(port)

    with Sandbox(project, **rules) as box, box.spawn(["python3", "-uc", serve]) as server:
        server.read()
        endpoint = asyncio.run(resolve(NexusSandboxClient(box, exposed_ports=[] if "publish" in rules else [port])))
        with socket.create_connection((endpoint.host, endpoint.port), timeout=60) as connection:
            assert connection.recv(2) == b"hi"


def save(box, snapshot):
    """Runs a session that writes `note`, and returns its state."""

    async def run(client):
        manifest = Manifest(entries={"note": File(content=b"manifest")})
        async with await client.create(snapshot=snapshot, manifest=manifest) as session:
            await session.write(Path("note"), io.BytesIO(b"agent"))
        return client.serialize_session_state(session.state)

    return asyncio.run(run(NexusSandboxClient(box)))


def resume(box, stored, **options):
    """Returns the `note` that the resumed session finds."""

    async def run(client):
        async with await client.resume(client.deserialize_session_state(stored)) as session:
            return (await session.read(Path("note"))).read()

    return asyncio.run(run(NexusSandboxClient(box, **options)))


def commit(project, message):
    """Returns the messages of all commits."""
    git = "git -c user.name=Ann -c user.email=ann@example.invalid"
    script = f"git init -q --template= && {git} commit -q --allow-empty -m {message} && git log --format=%s"
    return subprocess.check_output(["sh", "-c", script], cwd=project, text=True).split()


def test_resuming_without_a_configured_snapshot_finds_the_project_as_it_is(project):
    with Sandbox(project) as box:
        stored = save(box, resolve_default_local_snapshot_spec())
        (project / "note").write_text("owner")
        assert resume(box, stored) == b"owner"


def test_resuming_loses_none_of_the_owners_later_work(project, scratch):
    (project / "python").symlink_to("/usr/bin/python3")
    commit(project, "first")
    with Sandbox(project, preset="shell") as box:
        stored = save(box, LocalSnapshotSpec(base_path=scratch))
        (project / "note").write_text("owner")
        with pytest.warns(SandboxWarning, match="'note', so nothing is restored"):
            assert resume(box, stored, prefer="project") == b"owner"
    for name in "note", "new":
        (project / name).write_text("later")
    commit(project, "second")
    with Sandbox(project, preset="shell") as box:
        with pytest.warns(SandboxWarning, match=r"undo\(to=1\)"):
            assert resume(box, stored) == b"owner"
        assert sorted(os.listdir(project)) == [".env", ".git", "config.toml", "new", "note", "python"]
        assert commit(project, "third") == ["third", "second", "first"]
        box.undo(to=1)
    assert (project / "note").read_text() == "later"


@pytest.mark.filterwarnings("ignore:restoring")
def test_a_restore_mixes_no_two_states(project, scratch):
    (project / "db").write_text("SQLite format 3\0")
    with Sandbox(project, read_only="config.toml") as box:
        stored = save(box, LocalSnapshotSpec(base_path=scratch))
        names = "db", "db-wal", "note", "config.toml"
        for name in names:
            (project / name).write_text("later")
        with pytest.raises(errors.WorkspaceArchiveWriteError, match="config.toml"):
            resume(box, stored)
        assert {(project / name).read_text() for name in names} == {"later"}
        (project / "config.toml").write_text(CONFIG)
        assert resume(box, stored) == b"agent"
    assert [name for name in names if not (project / name).exists()] == ["db-wal"]


def test_in_a_workspace_a_restore_replaces_files_only_on_request(hub, server, scratch):
    _, box = fork(hub, server, "resumed")
    with box:
        stored = save(box, LocalSnapshotSpec(base_path=scratch))
        assert resume(box, stored) == b"agent"
        box.write_text("note", "later")
        with pytest.raises(errors.WorkspaceArchiveWriteError, match="left as it is"):
            resume(box, stored)
        with pytest.warns(SandboxWarning, match="restoring 'note'"):
            assert resume(box, stored, prefer="snapshot") == b"agent"


def test_only_a_whole_snapshot_fills_an_empty_project(project, scratch):
    (project / "python").symlink_to("/usr/bin/python3")
    commit(project, "first")
    with Sandbox(project, preset="shell") as box:
        stored = save(box, LocalSnapshotSpec(base_path=scratch))
    (archive,) = scratch.glob("*.tar")
    whole = archive.read_bytes()
    project.rename(scratch / "moved")
    project.mkdir()
    with Sandbox(project, preset="shell") as box:
        archive.write_bytes(whole[:512])
        with pytest.raises(tarfile.ReadError):
            resume(box, stored)
        archive.write_bytes(whole)
        with pytest.warns(SandboxWarning, match="restoring"):
            assert resume(box, stored) == b"agent"
    assert os.readlink(project / "python") == "/usr/bin/python3"
    assert commit(project, "second") == ["second", "first"]
