"""A sandbox client for the OpenAI Agents SDK, whose workspace is the project of a sandbox."""

from __future__ import annotations

import asyncio
import io
import itertools
import re
import shlex
import uuid
import warnings
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path, PurePosixPath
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
from agents.sandbox.types import ExecResult, ExposedPortEndpoint, User
from agents.sandbox.util.tar_utils import validate_tar_bytes

from nexusfs.adapters import _archives
from nexusfs.errors import NexusError
from nexusfs.sandbox import AsyncProcess, AsyncSandbox, Sandbox, SandboxWarning

__all__ = ["NexusSandboxClient"]

# What the model gets of a running command in one call. The rest waits for the next.
_MAX_UPDATE_CHARACTERS = 1 << 20
# Beyond this, the oldest output that the model has not read is dropped, with a notice.
_MAX_UNREAD_CHARACTERS = 16 << 20
_DEFAULT_YIELD_SECONDS = 10.0


class NexusSessionState(SandboxSessionState):
    """Holds no rules, so a stored state cannot widen them."""

    type: Literal["nexus"] = "nexus"


class NexusSandboxClient(BaseSandboxClient[None]):
    """Gives agents a sandbox that the caller starts and closes. Its rules decide, whatever a manifest grants.

    Args:
        exposed_ports: Ports that `resolve_exposed_port` publishes, besides those of the sandbox's `publish`.
        prefer: Whose version of a file stays if the project differs from the snapshot of a resumed session. By default
            it is the snapshot's, after a checkpoint, and an error in a sandbox that has no checkpoints.
    """

    backend_id = "nexus"
    supports_default_options = True

    def __init__(
        self,
        sandbox: Sandbox | AsyncSandbox,
        *,
        instrumentation: Instrumentation | None = None,
        exposed_ports: Iterable[int] = (),
        prefer: Literal["project", "snapshot"] | None = None,
    ) -> None:
        if prefer not in (None, "project", "snapshot"):
            raise ValueError(f"prefer must be 'project', 'snapshot' or None, not {prefer!r}")
        self._prefer = prefer
        self._exposed_ports = tuple(exposed_ports)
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
        # The SDK's default would archive the project after each run, although the project lasts.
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
        state.exposed_ports = tuple(dict.fromkeys([*self._sandbox._published, *self._exposed_ports]))
        session = _Session(self._sandbox, state, self._prefer)
        session._set_start_state_preserved(not is_new)
        return self._wrap_session(session, instrumentation=self._instrumentation)

    async def delete(self, session: SandboxSession) -> SandboxSession:
        """Kills the session's commands. The project and the sandbox are the caller's, and stay."""
        await session.pty_terminate_all()
        return session

    def deserialize_session_state(self, payload: dict[str, object]) -> SandboxSessionState:
        return self._deserialize_session_state_payload(payload, NexusSessionState)


class _Command:
    """A command whose output is read between the model's calls too, so that a server never waits for a full pipe."""

    def __init__(self, process: AsyncProcess) -> None:
        self.process = process
        self._unread: deque[str] = deque()
        self._unread_characters = 0
        self._dropped_characters = 0
        self._start_reader()

    def _start_reader(self) -> None:
        self._has_update = asyncio.Event()
        self._reader = asyncio.create_task(self._read_all())
        self._reader.add_done_callback(lambda _: self._has_update.set())

    async def _read_all(self) -> int:
        async for output in self.process:
            self._unread.append(output.text)
            self._unread_characters += len(output.text)
            while self._unread_characters > _MAX_UNREAD_CHARACTERS:
                self._dropped_characters += len(self._take_piece())
            if self._unread_characters >= _MAX_UPDATE_CHARACTERS:
                self._has_update.set()
        return (await self.process.wait()).exit_code

    def _take_piece(self) -> str:
        piece = self._unread.popleft()
        self._unread_characters -= len(piece)
        return piece

    async def take_output(self, seconds: float) -> str:
        """Waits this long for the command's end, or for as much output as one call returns."""
        # The event loop of an earlier call may have ended.
        if self._reader.cancelled():
            self._start_reader()
        if not self._reader.done() and self._unread_characters < _MAX_UPDATE_CHARACTERS:
            self._has_update.clear()
            with suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._has_update.wait(), seconds)
        text = f"[{self._dropped_characters} characters of output were dropped]\n" if self._dropped_characters else ""
        self._dropped_characters = 0
        while self._unread and len(text) < _MAX_UPDATE_CHARACTERS:
            text += self._take_piece()
        return text

    def exit_code(self) -> int | None:
        """There is none until the command has ended and all its output has been taken."""
        return self._reader.result() if self._reader.done() and not self._unread else None

    async def close(self) -> None:
        self.process.close()
        if not self._reader.done():
            await asyncio.gather(self._reader, return_exceptions=True)


class _Session(BaseSandboxSession):
    state: NexusSessionState

    def __init__(self, sandbox: AsyncSandbox, state: NexusSessionState, prefer: str | None) -> None:
        self.state = state
        self._prefer = prefer
        self._sandbox = sandbox
        self._is_running = False
        self._processes: dict[int, _Command] = {}
        self._process_ids = itertools.count(pty_types.PTY_PROCESS_ID_MIN)

    async def _after_start(self) -> None:
        self._is_running = True

    async def _after_shutdown(self) -> None:
        self._is_running = False

    async def running(self) -> bool:
        return self._is_running and self._sandbox.summary is None

    async def _resolve_exposed_port(self, port: int) -> ExposedPortEndpoint:
        try:
            await self._sandbox.publish(port)
        except OSError as error:
            raise errors.ExposedPortUnavailableError(
                port=port, exposed_ports=self.state.exposed_ports, reason="backend_unavailable", cause=error
            ) from error
        return ExposedPortEndpoint(host="127.0.0.1", port=port)

    # Commands

    async def _shortened(self, command: Sequence[str | Path]) -> list[str]:
        """Makes the script of a shell fit into an argument."""
        argv = [str(word) for word in command]
        for index, flag in enumerate(argv[:-1]):
            if argv[0].endswith("sh") and re.fullmatch("-[a-z]*c", flag):
                argv[index + 1] = await self._sandbox._short_script(argv[index + 1])
                break
        return argv

    def _prepare_exec_command(
        self, *command: str | Path, shell: bool | list[str], user: str | User | None
    ) -> list[str]:
        _refuse_user(user)
        # A login shell would replace the sandbox's PATH with the system's.
        return super()._prepare_exec_command(*command, shell=["sh", "-c"] if shell is True else shell, user=None)

    async def _exec_internal(self, *command: str | Path, timeout: float | None = None) -> ExecResult:
        env = await self.state.manifest.environment.resolve()
        try:
            result = await self._sandbox.exec(await self._shortened(command), env=env, timeout=timeout)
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
        if len(self._processes) >= pty_types.PTY_PROCESSES_MAX:
            await self._processes.pop(next(iter(self._processes))).close()
        try:
            argv = await self._shortened(argv)
            if tty:
                # `script` gives its command to $SHELL, and other shells quote differently.
                env = {**env, "SHELL": "/bin/sh"}
                script = await self._sandbox._short_script(f"exec {shlex.join(argv)}")
                argv = ["script", "--quiet", "--return", "--command", script, "/dev/null"]
            process = await self._sandbox.spawn(argv, env=env, timeout=timeout, combine_output=True, max_output_bytes=0)
        except OSError as error:
            raise errors.ExecTransportError(command=command, message=str(error), cause=error) from error
        if not tty:
            process.close_input()
        process_id = next(self._process_ids)
        self._processes[process_id] = _Command(process)
        return await self._follow(process_id, yield_time_s, max_output_tokens)

    async def pty_write_stdin(
        self, *, session_id: int, chars: str, yield_time_s: float | None = None, max_output_tokens: int | None = None
    ) -> pty_types.PtyExecUpdate:
        process = self._resolve_pty_session_entry(pty_processes=self._processes, session_id=session_id).process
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
        command = self._processes[process_id] = self._processes.pop(process_id)
        wait_ms = pty_types.clamp_pty_yield_time_ms(
            int((_DEFAULT_YIELD_SECONDS if seconds is None else seconds) * 1000)
        )
        text = await command.take_output(wait_ms / 1000)
        exit_code = command.exit_code()
        if exit_code is not None:
            self._processes.pop(process_id, None)
        text, token_count = pty_types.truncate_text_by_tokens(text, max_tokens)
        return pty_types.PtyExecUpdate(process_id if exit_code is None else None, text.encode(), exit_code, token_count)

    async def pty_terminate_all(self) -> None:
        while self._processes:
            await self._processes.popitem()[1].close()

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

    # Snapshots

    def _should_compute_snapshot_fingerprint_on_persist(self) -> bool:
        return False

    async def _clear_workspace_root_on_resume(self) -> None:
        """The SDK takes its workspace for a disposable copy, but this one is the user's project."""

    async def _restore_snapshot_into_workspace_on_resume(self) -> None:
        with await self.state.snapshot.restore(dependencies=self.dependencies) as file:
            saved = file.read()
        found = _archives.compare(saved, (await self.persist_workspace()).read())
        if found.changed and self._prefer == "project":
            # Adding only the missing files would mix two states, such as a database with an old journal.
            warnings.warn(f"{_difference(found)}, so nothing is restored", SandboxWarning, stacklevel=1)
        elif found.changed or found.missing:
            await self._restore(saved, found)

    async def _restore(self, saved: bytes, found: _archives.Differences) -> None:
        paths = found.changed + found.missing
        checkpoint = await self._checkpoint_before(found)
        notice = f"restoring {_first_paths(paths)} from the session's snapshot"
        if checkpoint is not None:
            notice += f": undo(to={checkpoint}) takes that back, and prefer='project' keeps later edits"
            notice += ". An undo does not cover `plain` paths"
        elif found.changed:
            notice += ": this sandbox has no checkpoints, so the replaced versions are lost"
        warnings.warn(notice, SandboxWarning, stacklevel=1)
        try:
            # These go first, because an undo leaves a database alone that has somebody else's journal.
            if found.stale_journals:
                (await self._sandbox.exec(["rm", "-f", "--", *found.stale_journals])).check()
            await self.hydrate_workspace(_archives.select(saved, set(paths)))
        except BaseException:
            if checkpoint is not None and (kept := (await self._sandbox.undo(to=checkpoint)).kept):
                warnings.warn(f"the failed restore is not undone at {_first_paths(kept)}", SandboxWarning, stacklevel=1)
            raise

    async def _checkpoint_before(self, found: _archives.Differences) -> int | None:
        """Without a checkpoint, the project's own versions would be lost for good, so the caller has to ask for that."""
        try:
            return await self._sandbox.checkpoint("restore the session's snapshot")
        except NexusError as error:
            if not found.changed or self._prefer == "snapshot":
                return None
            message = (
                f"{_difference(found)}, and was left as it is, because restoring could not be undone: "
                "give NexusSandboxClient prefer='project' or 'snapshot'"
            )
            raise errors.WorkspaceArchiveWriteError(path=Path(self._sandbox.project), message=message) from error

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
        # A virtual environment has links that lead outside. The sandbox confines what follows them.
        validate_tar_bytes(archive, allow_external_symlink_targets=True)
        result = await self._sandbox.exec(["tar", "--no-same-owner", "-xf", "-"], input=archive)
        if not result.ok:
            raise errors.WorkspaceArchiveWriteError(path=Path(self._sandbox.project), message=result.stderr)


def _difference(found: _archives.Differences) -> str:
    return f"the project differs from the session's snapshot at {_first_paths(found.changed)}"


def _first_paths(paths: Sequence[PurePosixPath | str], count: int = 5) -> str:
    first = ", ".join(repr(str(path)) for path in paths[:count])
    return f"{first} and {len(paths) - count} more" if len(paths) > count else first


def _refuse_user(user: str | User | None) -> None:
    if user is not None:
        raise ValueError("a Nexus sandbox has one user: remove run_as")
