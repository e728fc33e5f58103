"""`AsyncSandbox`: each operation of a sandbox as calls of `nexus-fuse`."""

from __future__ import annotations

import json
import math
import os
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, Literal

from nexusfs.errors import MergeConflictError, from_code
from nexusfs.sandbox import _transfer
from nexusfs.sandbox._command import Command
from nexusfs.sandbox._keeper import Keeper
from nexusfs.sandbox._process import FAILED, AsyncProcess
from nexusfs.sandbox._results import (
    ExecResult,
    LogEvent,
    RunDiff,
    RunMerge,
    RunStep,
    RunSummary,
    StepChange,
    UndoResult,
)
from nexusfs.sandbox._rules import (
    Paths,
    Rules,
    StrPath,
    Texts,
    as_list,
    duration,
    env_flags,
    flags,
    host_path,
)

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

MAX_OUTPUT_BYTES = 16 << 20
_UPLOAD_CHUNK_BYTES = 1 << 20


class AsyncSandbox:
    """A sandbox for asyncio, in which commands can change `project` and nothing else.

    It runs within `async with`, or from `start` to `close`, and never outlives the program. Its changes stay, and
    `diff`, `undo`, `log` and `merge` still work after it has ended. A relative path in it starts at the project.
    """

    def __init__(self, project: StrPath = ".", **rules: Unpack[Rules]) -> None:
        self.project = os.path.realpath(host_path(project))
        """The project's path, which is the same inside and outside."""
        self.name = f"py-{os.urandom(8).hex()}"
        """Its name for `nexus-fuse`."""
        self.branch = rules.get("branch")
        """The branch that it works on."""
        self.run: int | None = None
        """The number of its run, once it has started."""
        self.summary: RunSummary | None = None
        """How it has ended, once it is closed."""
        self._flags = [f"--project={host_path(project)}", *flags(rules)]
        self._command = Command()
        self._keeper: Keeper | None = None

    def __repr__(self) -> str:
        return f"<sandbox {self.name} in {self.project}>"

    async def start(self) -> Self:
        """Starts the sandbox. Doubtful rules are reported as a `SandboxWarning`."""
        if self._keeper or self.run is not None:
            raise from_code("invalid_state", "the sandbox has been started before", "create a new one")
        if not os.path.isdir(self.project):
            raise from_code("not_found", "the project is not a directory", filename=self.project)
        keeper = self._keeper = Keeper(self._command, self.name, self._flags, self.project)
        try:
            self.run = await keeper.started()
        except BaseException:
            self._keeper = None
            await keeper.end(is_stopped=False)
            raise
        return self

    async def close(self) -> None:
        """Ends the sandbox with all its processes, and sets `summary`. In a forked process it does nothing."""
        keeper = self._keeper
        if keeper is None or keeper.owner != os.getpid():
            return
        arguments = ("stop", "--json", self._started_name())
        self._keeper = None
        try:
            reply = await self._command.call(*arguments)
            self.summary = RunSummary.from_json(reply.json(), reply.notes)
        finally:
            await keeper.end(is_stopped=self.summary is not None)

    async def __aenter__(self) -> Self:
        return await self.start()

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _started_name(self) -> str:
        if self.run is None:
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
        its process group. `combine_output` sends standard error to standard output.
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
        argv = ["sh", "-c", "--", command] if isinstance(command, str) else [os.fspath(word) for word in command]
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
        child = self._command.start("exec", *options, *limit, "--", *argv, combine_output=combine_output)
        return AsyncProcess(child, deadline, max_output_bytes, partial(self._check_usable, options))

    async def _check_usable(self, options: Sequence[str]) -> None:
        reply = await self._command.call("exec", "--json", *options, "--", "true")
        if reply.status == FAILED:
            raise reply.error()

    async def allow(self, hosts: Texts) -> None:
        """Lets a sandbox with network rules reach further hosts."""
        (await self._command.call("allow", "--json", "--", self._started_name(), *as_list(hosts))).check()

    # Files

    def _inside(self, path: StrPath) -> str:
        if not os.fspath(path):
            raise ValueError("a path cannot be empty")
        return os.path.join(self.project, path)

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
            if not self.branch and os.path.realpath(host_path(source)) == os.path.realpath(self._inside(path)):
                raise from_code("invalid_input", "a file cannot be uploaded onto itself", filename=os.fspath(path))
            await self._write(path, iter(partial(file.read, _UPLOAD_CHUNK_BYTES), b""))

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
        options = [*(f"--exclude={pattern}" for pattern in as_list(exclude)), *(["--all"] if all else [])]
        if paths is None:
            return options
        chosen = [self._inside(path) for path in as_list(paths)]
        if not chosen:
            raise ValueError("the list of paths is empty: None stands for all paths")
        return [*options, "--", *chosen]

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
        listing = (await self._command.call("diff", "--json", *arguments, cwd=self.project)).json()
        patch = (await self._command.call("diff", *arguments, cwd=self.project)).check()
        return RunDiff.from_json(listing, patch.stdout, patch.notes)

    async def undo(
        self, to: int = 0, *, paths: Paths | None = None, dry_run: bool = False, step: int | None = None
    ) -> UndoResult:
        """Takes back what the sandbox has done to the project since a checkpoint, and keeps the changes of others.

        With `step`, it takes back that step alone, and keeps the later ones too.
        """
        options = [*self._part("to", to, step), *(["--dry-run"] if dry_run else [])]
        reply = await self._command.call("undo", "--json", *options, *self._selection(paths))
        return UndoResult.from_json(reply.json())

    async def log(self, *, ops: Texts = (), path: StrPath | None = None, after: str | None = None) -> list[LogEvent]:
        """Returns the sandbox's events: all, or those of some operations, below a path or after an event's cursor."""
        options = [f"--run={self._started_name()}", *(f"--op={op}" for op in as_list(ops))]
        if path is not None:
            options.append(f"--path={self._inside(path)}")
        if after is not None:
            options.append(f"--after={after}")
        reply = (await self._command.call("log", "--json", *options)).check()
        return [LogEvent.from_json(json.loads(line)) for line in reply.stdout.splitlines()]

    # Branches

    def _branch_name(self) -> str:
        # Starting has checked the name, so it cannot be taken for a flag.
        self._started_name()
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
        if prefer not in (None, "ours", "theirs"):
            raise ValueError(f"prefer must be 'ours', 'theirs' or None, not {prefer!r}")
        switches = {f"--{prefer}": prefer is not None, "--markers": markers, "--dry-run": dry_run, "--again": again}
        options = [switch for switch, is_on in switches.items() if is_on]
        arguments = [*options, self._branch_name(), *self._selection(paths, exclude, all)]
        reply = await self._command.call("merge", "--json", *arguments, cwd=self.project)
        # Conflicts give the status of a failure, but a report.
        report = json.loads(reply.stdout or b"{}")
        if "conflicts" not in report:
            raise reply.error()
        merge = RunMerge.from_json(report)
        if merge.conflicts and not dry_run:
            hint = "pass prefer or markers, or change the files"
            where = ", ".join(repr(conflict.path) for conflict in merge.conflicts)
            error = MergeConflictError(f"cannot merge {self.branch}: there are conflicts at {where}: {hint}")
            error.hint = hint
            error.result = merge
            raise error
        return merge

    async def remove_branch(self) -> None:
        """Removes the branch with its unmerged changes. The sandbox must be closed."""
        (await self._command.call("branch", "rm", "--json", "--", self._branch_name(), cwd=self.project)).check()
