"""A sandbox client for the OpenAI Agents SDK, whose workspace is the project of a sandbox."""

from __future__ import annotations

import io
import itertools
import shlex
import time
import uuid
from contextlib import suppress
from pathlib import Path
from typing import Literal

from agents.sandbox import errors
from agents.sandbox.manifest import Manifest
from agents.sandbox.session import (
    BaseSandboxSession,
    SandboxSession,
    SandboxSessionState,
    pty_types,
    tar_workspace,
)
from agents.sandbox.session.manager import Instrumentation
from agents.sandbox.session.sandbox_client import BaseSandboxClient
from agents.sandbox.snapshot import (
    LocalSnapshotSpec,
    SnapshotBase,
    SnapshotSpec,
    resolve_snapshot,
)
from agents.sandbox.snapshot_defaults import default_local_snapshot_base_dir
from agents.sandbox.types import ExecResult, User

from nexusfs.errors import NexusError
from nexusfs.sandbox import AsyncProcess, AsyncSandbox, Sandbox

__all__ = ["NexusSandboxClient"]

# What the model gets of a running command in one call. The rest waits for the next.
_MAX_UPDATE_CHARACTERS = 1 << 20
_DEFAULT_YIELD_SECONDS = 10.0


class NexusSessionState(SandboxSessionState):
    """Holds no rules, so a stored state cannot widen them."""

    type: Literal["nexus"] = "nexus"


class NexusSandboxClient(BaseSandboxClient[None]):
    """Gives agents a sandbox that the caller starts and closes. Its rules decide, whatever a manifest grants."""

    backend_id = "nexus"
    supports_default_options = True

    def __init__(self, sandbox: Sandbox | AsyncSandbox, *, instrumentation: Instrumentation | None = None) -> None:
        self._sandbox = sandbox.aio if isinstance(sandbox, Sandbox) else sandbox
        self._instrumentation = instrumentation

    async def create(
        self,
        *,
        snapshot: SnapshotSpec | SnapshotBase | None = None,
        manifest: Manifest | None = None,
        options: None = None,
    ) -> SandboxSession:
        manifest = self._validate_manifest_for_create(manifest or Manifest())
        if manifest.root == Manifest().root:
            manifest = manifest.model_copy(update={"root": self._sandbox.project}, deep=True)
        # The SDK's default would archive the project after each run, and replace it with that archive on resuming.
        if isinstance(snapshot, LocalSnapshotSpec) and snapshot.base_path == default_local_snapshot_base_dir():
            snapshot = None
        session_id = uuid.uuid4()
        stored = resolve_snapshot(snapshot, str(session_id))
        return self._open(NexusSessionState(session_id=session_id, manifest=manifest, snapshot=stored), is_new=True)

    async def resume(self, state: SandboxSessionState) -> SandboxSession:
        if not isinstance(state, NexusSessionState):
            raise TypeError(f"cannot resume a session of the back end {state.type!r} in a Nexus sandbox")
        state.assert_path_grants_rebound()
        return self._open(state, is_new=False)

    def _open(self, state: NexusSessionState, is_new: bool) -> SandboxSession:
        manifest = state.manifest
        if manifest.root != self._sandbox.project:
            raise ValueError(f"the manifest's root is {manifest.root}, but the project is {self._sandbox.project}")
        if manifest.users or manifest.groups or manifest.mount_targets():
            raise ValueError("a Nexus sandbox has one user and cannot mount: remove the users, groups and mounts")
        session = _Session(self._sandbox, state)
        session._set_start_state_preserved(not is_new)
        return self._wrap_session(session, instrumentation=self._instrumentation)

    async def delete(self, session: SandboxSession) -> SandboxSession:
        """Kills the session's commands. The project and the sandbox are the caller's, and stay."""
        await session.pty_terminate_all()
        return session

    def deserialize_session_state(self, payload: dict[str, object]) -> SandboxSessionState:
        return self._deserialize_session_state_payload(payload, NexusSessionState)


class _Session(BaseSandboxSession):
    def __init__(self, sandbox: AsyncSandbox, state: NexusSessionState) -> None:
        self.state = state
        self._sandbox = sandbox
        self._is_running = False
        self._processes: dict[int, AsyncProcess] = {}
        self._process_ids = itertools.count(pty_types.PTY_PROCESS_ID_MIN)

    async def _after_start(self) -> None:
        self._is_running = True

    async def _after_shutdown(self) -> None:
        self._is_running = False

    async def running(self) -> bool:
        return self._is_running and self._sandbox.summary is None

    # Commands

    def _prepare_exec_command(
        self, *command: str | Path, shell: bool | list[str], user: str | User | None
    ) -> list[str]:
        _refuse_user(user)
        # A login shell would replace the sandbox's PATH with the system's.
        return super()._prepare_exec_command(*command, shell=["sh", "-c"] if shell is True else shell, user=None)

    async def _exec_internal(self, *command: str | Path, timeout: float | None = None) -> ExecResult:
        env = await self.state.manifest.environment.resolve()
        try:
            result = await self._sandbox.exec(command, env=env, timeout=timeout)
        except OSError as error:
            raise errors.ExecTransportError(command=command, message=str(error), cause=error) from error
        if result.timed_out:
            raise errors.ExecTimeoutError(command=command, timeout_s=timeout)
        notice = b"\nOnly the end of the output was kept.\n" if result.truncated else b""
        return ExecResult(stdout=result.stdout_bytes, stderr=result.stderr_bytes + notice, exit_code=result.exit_code)

    def supports_pty(self) -> bool:
        """Without this, the SDK kills every command that takes longer than the model cares to wait."""
        return True

    async def pty_exec_start(
        self,
        *command: str | Path,
        timeout: float | None = None,
        shell: bool | list[str] = True,
        user: str | User | None = None,
        tty: bool = False,
        yield_time_s: float | None = None,
        max_output_tokens: int | None = None,
    ) -> pty_types.PtyExecUpdate:
        argv = self._prepare_exec_command(*command, shell=shell, user=user)
        env = await self.state.manifest.environment.resolve()
        if tty:
            # `script` gives its command to $SHELL, and other shells quote differently.
            env = {**env, "SHELL": "/bin/sh"}
            argv = ["script", "--quiet", "--return", "--command", f"exec {shlex.join(argv)}", "/dev/null"]
        if len(self._processes) >= pty_types.PTY_PROCESSES_MAX:
            self._processes.pop(next(iter(self._processes))).close()
        process = await self._sandbox.spawn(argv, env=env, timeout=timeout, combine_output=True, max_output_bytes=0)
        if not tty:
            process.close_input()
        process_id = next(self._process_ids)
        self._processes[process_id] = process
        return await self._follow(process_id, yield_time_s, max_output_tokens)

    async def pty_write_stdin(
        self, *, session_id: int, chars: str, yield_time_s: float | None = None, max_output_tokens: int | None = None
    ) -> pty_types.PtyExecUpdate:
        process = self._resolve_pty_session_entry(pty_processes=self._processes, session_id=session_id)
        if chars:
            try:
                process.write(chars)
            except ValueError as error:
                # The SDK recognizes these words, and tells the model to ask for a terminal.
                raise RuntimeError("stdin is not available for this process") from error
        asked_ms = int((yield_time_s or 0) * 1000)
        wait_ms = pty_types.resolve_pty_write_yield_time_ms(yield_time_ms=asked_ms, input_empty=not chars)
        return await self._follow(session_id, wait_ms / 1000, max_output_tokens)

    async def _follow(self, process_id: int, seconds: float | None, max_tokens: int | None) -> pty_types.PtyExecUpdate:
        # The order of the dictionary is that of last use.
        process = self._processes[process_id] = self._processes.pop(process_id)
        wait_ms = pty_types.clamp_pty_yield_time_ms(
            int((_DEFAULT_YIELD_SECONDS if seconds is None else seconds) * 1000)
        )
        deadline = time.monotonic() + wait_ms / 1000
        text = ""
        exit_code = None
        with suppress(TimeoutError):
            while exit_code is None and len(text) < _MAX_UPDATE_CHARACTERS and time.monotonic() < deadline:
                if output := await process.read(deadline - time.monotonic()):
                    text += output.text
                else:
                    exit_code = (await process.wait()).exit_code
                    self._processes.pop(process_id, None)
        text, token_count = pty_types.truncate_text_by_tokens(text, max_tokens)
        return pty_types.PtyExecUpdate(process_id if exit_code is None else None, text.encode(), exit_code, token_count)

    async def pty_terminate_all(self) -> None:
        while self._processes:
            self._processes.popitem()[1].close()

    # Files

    async def read(self, path: Path, *, user: str | User | None = None) -> io.IOBase:
        _refuse_user(user)
        try:
            return io.BytesIO(await self._sandbox.read_bytes(self.normalize_path(path)))
        except FileNotFoundError as error:
            raise errors.WorkspaceReadNotFoundError(path=path, cause=error) from error
        except NexusError as error:
            raise errors.WorkspaceArchiveReadError(path=path, context={"reason": str(error)}, cause=error) from error

    async def write(self, path: Path, data: io.IOBase, *, user: str | User | None = None) -> None:
        _refuse_user(user)
        content = data.read()
        try:
            await self._sandbox.write_bytes(
                self.normalize_path(path, for_write=True), content.encode() if isinstance(content, str) else content
            )
        except NexusError as error:
            raise errors.WorkspaceArchiveWriteError(path=path, message=str(error), cause=error) from error

    async def persist_workspace(self) -> io.IOBase:
        excludes = " ".join(tar_workspace.workspace_tar_exclude_args(self))
        archive = io.BytesIO()
        async with await self._sandbox.spawn(f"tar {excludes} --hard-dereference -cf - .") as process:
            async for output in process:
                if output.stream == "stdout":
                    archive.write(output.data)
            result = await process.wait()
        if not result.ok:
            raise errors.WorkspaceArchiveReadError(path=Path(self._sandbox.project), context={"stderr": result.stderr})
        archive.seek(0)
        return archive

    async def hydrate_workspace(self, data: io.IOBase) -> None:
        archive = data.read()
        tar_workspace.validate_workspace_tar_for_extraction(archive, protected=set())
        result = await self._sandbox.exec(["tar", "--no-same-owner", "-xf", "-"], input=archive)
        if not result.ok:
            raise errors.WorkspaceArchiveWriteError(path=Path(self._sandbox.project), message=result.stderr)


def _refuse_user(user: str | User | None) -> None:
    if user is not None:
        raise ValueError("a Nexus sandbox has one user: remove run_as")
