"""`AsyncSandbox`: each operation of a sandbox as calls of `nexus-fuse`."""

from __future__ import annotations

import math
import os
import time
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from nexusfs import _expiry
from nexusfs.errors import from_code
from nexusfs.sandbox import _review, _transfer
from nexusfs.sandbox._command import Command, server_environment
from nexusfs.sandbox._keeper import Keeper, SandboxWarning
from nexusfs.sandbox._process import FAILED, AsyncProcess
from nexusfs.sandbox._results import (
    ExecResult,
    Json,
    LogEvent,
    RunDiff,
    RunMerge,
    RunStep,
    RunSummary,
    StepChange,
    UndoResult,
    _optional_path,
)
from nexusfs.sandbox._rules import (
    Paths,
    Rules,
    StrPath,
    Texts,
    as_list,
    duration,
    env_flags,
    env_holders,
    flags,
    host_path,
)

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

MAX_OUTPUT_BYTES = 16 << 20
# Linux's limit on one argument of a program, with its final NUL.
_MAX_ARGUMENT_BYTES = 128 << 10
DEFAULT_TOP = "/work"


async def _describe(command: Command, name: str) -> Json:
    return dict((await command.call("runs", "--json", f"--sandbox={name}")).json())


class AsyncSandbox:
    """A sandbox for asyncio, in which commands can change `project` and nothing else.

    It runs within `async with`, or from `start` to `close`, and outlives the program only after `detach`. Its changes
    stay, and `diff`, `undo`, `log` and `merge` still work after it has ended. A relative path in it starts at the
    project. With `server`, the project is a path in the sandbox, and the default is all that the token shows.
    """

    def __init__(self, project: StrPath = ".", **rules: Unpack[Rules]) -> None:
        server = rules.get("server")
        # Where commands see the files of the server, if there is one.
        self._top = os.path.normpath(rules.get("at") or DEFAULT_TOP) if server else None
        typed = os.path.normpath(os.path.join(self._top, project)) if self._top else host_path(project)
        self.project = typed if server else os.path.realpath(typed)
        """The project's path. Without a server, it is the same inside and outside."""
        self.name = f"py-{os.urandom(8).hex()}"
        """Its name for `nexus-fuse`."""
        self.branch = rules.get("branch")
        """The branch that it works on."""
        self.run: int | None = None
        """The number of its run, once it has started. In a workspace of a server it has none."""
        self.summary: RunSummary | None = None
        """How it has ended, once it is closed."""
        # An iterator can be read only once.
        self._published = rules["publish"] = as_list(rules.get("publish") or ())
        self._flags = [f"--project={typed}", *flags(rules)]
        self._env_holders = env_holders(rules.get("env") or {})
        credentials = rules.get("token"), rules.get("token_file"), rules.get("tls_ca")
        self._command = Command(server_environment(server, *credentials) if server else None)
        self._has_started = False
        self._is_detached = False
        self._keeper: Keeper | None = None
        self._warning_file: str | None = None

    def __repr__(self) -> str:
        return f"<sandbox {self.name} in {self.project}>"

    async def start(self) -> Self:
        """Starts the sandbox. Doubtful rules are reported as a `SandboxWarning`."""
        if self._keeper or self._has_started:
            raise from_code("invalid_state", "the sandbox has been started before", "create a new one")
        cwd = "/" if self._top else self.project
        if not os.path.isdir(cwd):
            raise from_code("not_found", "the project is not a directory", filename=self.project)
        keeper = self._keeper = Keeper(self._command, self.name, self._flags, cwd, self._env_holders)
        try:
            self.run = await keeper.started()
            if self.run is None:
                self._watch_workspace(await _describe(self._command, self.name))
            for note in keeper.notes:
                if note != self._workspace_warning():
                    warnings.warn(note, SandboxWarning, stacklevel=1)
        except BaseException:
            self._keeper = None
            await keeper.end(must_stop=True)
            raise
        self._has_started = True
        return self

    def _watch_workspace(self, description: Json) -> None:
        self.branch = description["branch"]
        self._warning_file = _optional_path(description["warning_file"])
        _expiry.watch(self._workspace_warning)

    def _workspace_warning(self) -> str | None:
        if self._warning_file is None or not (self._keeper or self._is_detached):
            return None
        try:
            return Path(self._warning_file).read_text("utf-8")
        except FileNotFoundError:
            return ""

    async def detach(self) -> None:
        """Lets the sandbox outlive its `with` block and this program, until `close`, `lifetime` or `expire` ends it."""
        self._started_name()
        keeper = self._keeper
        if keeper is not None and keeper.owner == os.getpid():
            self._is_detached = True
            self._keeper = None
            await keeper.end(must_stop=False)
        if not self._is_detached:
            raise from_code("invalid_state", "the sandbox is closed, or was started before this process was forked")

    @classmethod
    async def attach(
        cls, name: str, *, token: str | None = None, token_file: StrPath | None = None, tls_ca: StrPath | None = None
    ) -> Self:
        """Returns this user's running sandbox of that name on this machine. Leaving `with` does not end it.

        Commands and files need no token. It is for the calls that ask a server, such as `diff`.
        """
        found = await _describe(Command(), name)
        project = _optional_path(found["project"])
        if not found["running"] or project is None:
            raise from_code("invalid_state", f"the sandbox {name} has ended, or is of an earlier release")
        rules: Rules = {"token": token, "token_file": token_file, "tls_ca": tls_ca}
        rules.update({"server": found["server"], "at": _optional_path(found["at"]), "branch": found["branch"]})
        sandbox = cls(project, **rules)
        sandbox.name = name
        sandbox.run = found["run"]
        sandbox._has_started = sandbox._is_detached = True
        if sandbox.run is None:
            sandbox._watch_workspace(found)
        return sandbox

    async def close(self) -> None:
        """Ends the sandbox with all its processes, and sets `summary`. In a forked process it does nothing.

        Raises an error if its server may lack some of its changes.
        """
        keeper = self._keeper
        if not self._is_detached and (keeper is None or keeper.owner != os.getpid()):
            return
        arguments = ("stop", "--json", self._started_name())
        self._keeper = None
        has_stopped = False
        try:
            reply = await self._command.call(*arguments)
            self._is_detached = False
            if self._top and reply.status != 0:
                self.summary = RunSummary(state="interrupted", changed_files=None, notes=(str(reply.error()),))
            self.summary = RunSummary.from_json(reply.json(), reply.notes)
            has_stopped = True
        finally:
            if keeper:
                await keeper.end(must_stop=not has_stopped)

    async def __aenter__(self) -> Self:
        return self if self._is_detached else await self.start()

    async def __aexit__(self, *_: object) -> None:
        if not self._is_detached:
            await self.close()

    def _started_name(self) -> str:
        if not self._has_started:
            raise from_code("invalid_state", "the sandbox has not started", "use it in a `with` block, or call start()")
        return self.name

    # Commands

    async def exec(
        self,
        command: str | Sequence[StrPath],
        *,
        input: str | bytes = b"",
        cwd: StrPath | None = None,
        env: Mapping[str, str] | None = None,
        timeout: float | None = None,
        combine_output: bool = False,
        max_output_bytes: int = MAX_OUTPUT_BYTES,
    ) -> ExecResult:
        """Runs a command to its end. A string is a script for `sh`, and a list is a program with its arguments.

        A failure or a timeout of the command is a result, not an exception. The timeout, cancellation and Ctrl-C kill
        it with all that it has started. `combine_output` sends standard error to standard output.
        """
        process = await self.spawn(
            command, cwd=cwd, env=env, timeout=timeout, combine_output=combine_output, max_output_bytes=max_output_bytes
        )
        with closing(process):
            process.write(input)
            process.close_input()
            return await process.wait()

    async def spawn(
        self,
        command: str | Sequence[StrPath],
        *,
        cwd: StrPath | None = None,
        env: Mapping[str, str] | None = None,
        timeout: float | None = None,
        combine_output: bool = False,
        max_output_bytes: int = MAX_OUTPUT_BYTES,
    ) -> AsyncProcess:
        """Starts a command as `exec` does, and returns at once. Its input stays open until `close_input`."""
        if isinstance(command, str):
            command = ["sh", "-c", "--", await self._short_script(command)]
        argv = [os.fspath(word) for word in command]
        if not argv:
            raise ValueError("the command is empty")
        if timeout is not None and not 0 < timeout < math.inf:
            raise ValueError(f"the timeout must be positive and finite, or None, not {timeout}")
        options = [self._started_name(), *env_flags(env or {})]
        if cwd is not None:
            options.append(f"--dir={self._inside(cwd)}")
        deadline = None if timeout is None else time.monotonic() + timeout
        # The command's own timeout is coarser, but also holds while nobody reads.
        limit = [] if timeout is None else [f"--timeout={duration(timeout)}"]
        holders = env_holders(env or {})
        child = self._command.start("exec", *options, *limit, "--", *argv, env=holders, combine_output=combine_output)
        return AsyncProcess(child, deadline, max_output_bytes, partial(self._check_usable, options, holders))

    async def _short_script(self, script: str) -> str:
        """Returns a script for a shell that fits into an argument. A longer one goes into a file that removes itself."""
        content = os.fsencode(script)
        if len(content) < _MAX_ARGUMENT_BYTES or b"\0" in content:
            return script
        path = f"/tmp/.nexus-script-{os.urandom(8).hex()}"
        await self._write(path, [f"command -p rm {path}; ".encode(), content])
        return f". {path}"

    async def _check_usable(self, options: Sequence[str], env: Mapping[str, str]) -> None:
        reply = await self._command.call("exec", "--json", *options, "--", "true", env=env)
        if reply.status == FAILED:
            raise reply.error()

    async def allow(self, hosts: Texts) -> None:
        """Lets a sandbox with network rules reach further hosts."""
        (await self._command.call("allow", "--json", "--", self._started_name(), *as_list(hosts))).check()

    async def publish(self, port: int) -> None:
        """Lets this machine reach a port of the sandbox, at the same port of its own loopback address."""
        if port in self._published:
            return
        # A sandbox without network rules has the machine's own ports.
        network = "/proc/self/ns/net"
        if (await self.exec(["readlink", network])).check().stdout.strip() != os.readlink(network):
            if self.run is None:
                hint = f"start the sandbox with publish=[{port}]"
                raise from_code("unsupported", "the network rules of a sandbox in a workspace cannot change", hint)
            (await self._command.call("allow", "--json", f"--publish={port}", self._started_name())).check()
        self._published.append(port)

    # Files

    def _inside(self, path: StrPath) -> str:
        if not os.fspath(path):
            raise ValueError("a path cannot be empty")
        return os.path.join(self.project, path)

    def _outside(self, path: StrPath) -> str:
        """Returns a path of the sandbox as the commands about its history take it."""
        if self._top is None:
            return self._inside(path)
        relative = os.path.relpath(self._inside(path), self._top)
        if relative.split("/")[0] == "..":
            raise ValueError(f"{os.fspath(path)!r} is not among the server's files, which are in {self._top}")
        return os.path.normpath(f"/{relative}")

    def _refuse_same(self, source: StrPath, path: StrPath) -> None:
        is_shared = not self.branch and self._top is None
        if is_shared and os.path.realpath(host_path(source)) == os.path.realpath(self._inside(path)):
            raise from_code("invalid_input", "a file cannot be uploaded onto itself", filename=os.fspath(path))

    async def read_bytes(self, path: StrPath) -> bytes:
        """Returns a file's content, as a command in the sandbox would find it."""
        chunks: list[bytes] = []
        await self._read(path, chunks.append)
        return b"".join(chunks)

    async def read_text(self, path: StrPath, encoding: str = "utf-8") -> str:
        """Returns a file's text, with its line endings as they are."""
        return (await self.read_bytes(path)).decode(encoding)

    async def write_bytes(self, path: StrPath, data: bytes) -> None:
        """Creates or overwrites a file, and the directories above it, as a command in the sandbox would."""
        await self._write(path, [memoryview(data).tobytes()])

    async def write_text(self, path: StrPath, text: str, encoding: str = "utf-8") -> None:
        """Creates or overwrites a text file, and the directories above it."""
        await self._write(path, [text.encode(encoding)])

    async def upload(self, source: StrPath, path: StrPath) -> None:
        """Copies the content of the host's file `source` to `path` in the sandbox, piece by piece."""
        with open(host_path(source), "rb") as file:  # noqa: ASYNC230
            self._refuse_same(source, path)
            await self._write(path, iter(partial(file.read, _transfer.CHUNK_BYTES), b""))

    async def upload_tree(self, source: StrPath, path: StrPath = ".", *, exclude: Texts = ()) -> None:
        """Copies what is in the host's directory `source` into `path`, with modes, times and symbolic links.

        Files of the same names are replaced, and others stay. It needs `tar`, and a failure can leave a part behind.
        `exclude` takes patterns of `fnmatch`: for a name at any depth, or with a slash for a path from `source`.
        """
        self._refuse_same(source, path)
        archive = _transfer.archive(host_path(source), as_list(exclude))
        with closing(await self.spawn(_transfer.extract_command(self._inside(path)))) as process:
            process.write(archive)
            process.close_input()
            _transfer.check_extraction(await process.wait(), os.fspath(path))

    async def download(self, path: StrPath, destination: StrPath) -> None:
        """Copies the content of `path` in the sandbox to the host's file `destination`, which only success replaces."""
        with _transfer.replacing(host_path(destination)) as file:
            await self._read(path, file.write)

    async def _read(self, path: StrPath, store: Callable[[bytes], object]) -> None:
        with closing(await self.spawn(_transfer.read_command(self._inside(path)))) as process:
            async for output in process:
                if output.stream == "stdout":
                    store(output.data)
            _transfer.check(await process.wait(), os.fspath(path))

    async def _write(self, path: StrPath, chunks: Iterable[bytes]) -> None:
        with closing(await self.spawn(_transfer.write_command(self._inside(path)))) as process:
            process.write(chunks)
            process.close_input()
            _transfer.check(await process.wait(), os.fspath(path))

    # History

    def _selection(self, paths: Paths | None, exclude: Texts = (), all: bool = False) -> list[str]:
        return _review.selection(paths, exclude, all, self._outside)

    async def checkpoint(self, label: str = "") -> int:
        """Adds a point for `diff` and `undo`, and returns its number. The sandbox's start is point 0.

        It begins a step of the timeline, which keeps the first 200 bytes of `label`.
        """
        # An argument has a limited length, and can hold neither NUL nor a lone surrogate.
        label = label.strip()[:1000].replace("\0", " ").encode(errors="replace").decode()
        options = [f"--label={label}"] if label else []
        reply = await self._command.call("checkpoint", "--json", *options, self._started_name())
        return int(reply.json()["checkpoint"])

    async def timeline(self) -> list[RunStep]:
        """Returns the sandbox's steps, oldest first."""
        reply = await self._command.call("timeline", "--json", f"--run={self._started_name()}")
        return [RunStep.from_json(step) for step in reply.json()["steps"]]

    async def step_changes(self, step: int) -> list[StepChange]:
        """Returns the first 2,000 files that a step has changed, each with the programs that did it."""
        reply = await self._command.call("timeline", "--json", f"--run={self._started_name()}", f"--step={step}")
        return [StepChange.from_json(change) for change in reply.json()["files"]]

    def _part(self, name: str, checkpoint: int, step: int | None) -> list[str]:
        if step is not None and checkpoint:
            raise ValueError(f"give either {name} or step")
        return [f"--run={self._started_name()}", f"--{name}={checkpoint}" if step is None else f"--step={step}"]

    async def diff(
        self,
        since: int = 0,
        *,
        paths: Paths | None = None,
        exclude: Texts = (),
        all: bool = False,
        step: int | None = None,
    ) -> RunDiff:
        """Returns what the sandbox has changed since a checkpoint, or in one step, without the changes of others.

        `exclude` takes patterns in the syntax of `.gitignore`. `all` includes `.git` and what git would ignore.
        """
        selection = self._selection(paths, exclude, all)
        return await self._diff(*self._part("since", since, step), *selection)

    async def _diff(self, *arguments: str) -> RunDiff:
        return await _review.diff(self._command, arguments, self.project)

    async def undo(
        self,
        to: int = 0,
        *,
        paths: Paths | None = None,
        dry_run: bool = False,
        step: int | None = None,
        atomic: bool = False,
    ) -> UndoResult:
        """Takes back what the sandbox has done to the project since a checkpoint, and keeps the changes of others.

        With `step`, it takes back that step alone, and keeps the later ones too. With `atomic`, it treats conflicts
        as `rewind` does.
        """
        options = [*self._part("to", to, step), *(["--atomic"] if atomic else [])]
        return await _review.undo(self._command, "undo", [*options, *self._selection(paths)], dry_run)

    async def rewind(self, step: int, *, dry_run: bool = False) -> UndoResult:
        """Takes back a step and all later ones, and keeps the changes of others.

        A conflict changes nothing and raises `UndoConflictError`. A dry run returns the conflicts in `kept` instead.
        """
        return await _review.undo(self._command, "rewind", [f"--run={self._started_name()}", "--", str(step)], dry_run)

    async def redo(self, *, dry_run: bool = False) -> UndoResult:
        """Takes back the last `undo` or `rewind`, and keeps later changes. It treats conflicts as `rewind` does."""
        return await _review.undo(self._command, "redo", [f"--run={self._started_name()}"], dry_run)

    async def log(self, *, ops: Texts = (), path: StrPath | None = None, after: str | None = None) -> list[LogEvent]:
        """Returns the sandbox's events: all, or those of some operations, below a path or after an event's cursor."""
        options = [f"--run={self._started_name()}"]
        if path is not None:
            options.append(f"--path={self._outside(path)}")
        return await _review.log(self._command, options, ops, after)

    # Branches

    def _branch_name(self) -> str:
        # Starting has checked the name, so it cannot be taken for a flag.
        self._started_name()
        if self._top is not None:
            raise from_code("unsupported", "a sandbox does not manage the branches of a server", "use Fs.workspace")
        if self.branch is None:
            raise from_code("invalid_state", "the sandbox works on no branch", "create it with branch=NAME")
        return self.branch

    async def diff_branch(self, *, paths: Paths | None = None, exclude: Texts = (), all: bool = False) -> RunDiff:
        """Returns all changes of the branch, including those of earlier sandboxes."""
        return await self._diff(self._branch_name(), *self._selection(paths, exclude, all))

    async def merge(
        self,
        *,
        paths: Paths | None = None,
        exclude: Texts = (),
        all: bool = False,
        prefer: Literal["ours", "theirs"] | None = None,
        markers: bool = False,
        dry_run: bool = False,
        again: bool = False,
    ) -> RunMerge:
        """Applies the branch's changes to the project. The arguments are those of `Fs.merge`.

        A conflict changes nothing and raises `MergeConflictError`, unless `prefer` decides it for the project (`ours`)
        or the branch (`theirs`), or `markers` writes both versions. A dry run returns the conflicts instead.
        """
        options = _review.switches(prefer, markers=markers, dry_run=dry_run, again=again)
        arguments = [*options, *self._selection(paths, exclude, all)]
        return await _review.merge(self._command, self._branch_name(), arguments, self.project)

    async def remove_branch(self) -> None:
        """Removes the branch with its unmerged changes. The sandbox must be closed."""
        (await self._command.call("branch", "rm", "--json", "--", self._branch_name(), cwd=self.project)).check()
