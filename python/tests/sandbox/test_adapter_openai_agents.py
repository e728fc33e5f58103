"""The client for the OpenAI Agents SDK, in a real agent loop and through the SDK's sessions."""

import asyncio
import io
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
from sandbox_support import CONFIG, run_example

from nexusfs import Sandbox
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


@pytest.mark.parametrize("has_own_snapshot", [False, True])
def test_resuming_restores_the_project_only_from_a_configured_snapshot(project, scratch, has_own_snapshot):
    snapshot = LocalSnapshotSpec(base_path=scratch) if has_own_snapshot else resolve_default_local_snapshot_spec()

    async def run(client):
        manifest = Manifest(entries={"note": File(content=b"manifest")})
        async with await client.create(snapshot=snapshot, manifest=manifest) as session:
            await session.write(Path("note"), io.BytesIO(b"agent"))
        stored = client.serialize_session_state(session.state)
        (project / "note").write_text("owner")
        async with await client.resume(client.deserialize_session_state(stored)) as session:
            return (await session.read(Path("note"))).read()

    with Sandbox(project, hide="**/.env") as box:
        assert asyncio.run(run(NexusSandboxClient(box))) == (b"agent" if has_own_snapshot else b"owner")
    assert (project / ".env").read_text() == "KEY=secret\n"
