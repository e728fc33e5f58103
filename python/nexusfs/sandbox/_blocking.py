"""`Sandbox` and `Process`: the blocking forms of `AsyncSandbox` and `AsyncProcess`."""

from __future__ import annotations

import functools
from collections.abc import Callable, Coroutine, Iterable, Iterator
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, TypeVar

from nexusfs.sandbox._async import AsyncSandbox
from nexusfs.sandbox._process import AsyncProcess
from nexusfs.sandbox._results import Output, RunSummary
from nexusfs.sandbox._rules import Rules, StrPath
from nexusfs.sandbox._waiting import run_blocking

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

A = TypeVar("A")
P = ParamSpec("P")
T = TypeVar("T")


class _Blocking(Generic[A]):
    aio: A
    """The same object for asyncio."""


def _blocking(method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[_Blocking[A], P], T]:
    @functools.wraps(method)
    def call(self: _Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run_blocking(method(self.aio, *args, **kwargs))

    return call


class Process(_Blocking[AsyncProcess]):
    """A running command. Iterating over it yields its output, and leaving `with` kills it.

    It pauses when a pipe of unread output is full. One thread at a time can read or wait.
    """

    def __init__(self, process: AsyncProcess) -> None:
        self.aio = process

    read = _blocking(AsyncProcess.read)
    wait = _blocking(AsyncProcess.wait)

    def write(self, data: str | bytes | Iterable[bytes]) -> None:
        """Adds to the command's input without blocking. What a pipe cannot hold is sent by later reads and waits."""
        self.aio.write(data)

    def close_input(self) -> None:
        """Ends the command's input after what has been written."""
        self.aio.close_input()

    def kill(self) -> None:
        """Kills the command with all that it has started. Any thread can call this."""
        self.aio.kill()

    def close(self) -> None:
        """Kills the command if it is running, and drops its unread output."""
        self.aio.close()

    def __iter__(self) -> Iterator[Output]:
        return iter(self.read, None)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _spawning(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, AsyncProcess]],
) -> Callable[Concatenate[_Blocking[A], P], Process]:
    @functools.wraps(method)
    def call(self: _Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> Process:
        return Process(run_blocking(method(self.aio, *args, **kwargs)))

    return call


class Sandbox(_Blocking[AsyncSandbox]):
    """A sandbox in which commands can change `project` and nothing else. Several threads can use it at once.

    It runs within `with`, or from `start` to `close`, and outlives the program only after `detach`. Its changes stay,
    and `diff`, `undo`, `log` and `merge` still work after it has ended. A relative path in it starts at the project.
    With `server`, the project is a path in the sandbox, and the default is all that the token shows.
    """

    def __init__(self, project: StrPath = ".", **rules: Unpack[Rules]) -> None:
        self._wrap(AsyncSandbox(project, **rules))

    @classmethod
    def attach(
        cls, name: str, *, token: str | None = None, token_file: StrPath | None = None, tls_ca: StrPath | None = None
    ) -> Self:
        """Returns this user's running sandbox of that name on this machine. Leaving `with` does not end it.

        Commands and files need no token. It is for the calls that ask a server, such as `diff`.
        """
        sandbox = cls.__new__(cls)
        sandbox._wrap(run_blocking(AsyncSandbox.attach(name, token=token, token_file=token_file, tls_ca=tls_ca)))
        return sandbox

    def _wrap(self, sandbox: AsyncSandbox) -> None:
        self.aio = sandbox
        self.project = self.aio.project
        """The project's path. Without a server, it is the same inside and outside."""
        self.name = self.aio.name
        """Its name for `nexus-fuse`."""
        self.branch = self.aio.branch
        """The branch that it works on."""

    def __repr__(self) -> str:
        return repr(self.aio)

    @property
    def run(self) -> int | None:
        """The number of its run, once it has started. In a workspace of a server it has none."""
        return self.aio.run

    @property
    def summary(self) -> RunSummary | None:
        """How it has ended, once it is closed."""
        return self.aio.summary

    def start(self) -> Self:
        """Starts the sandbox. Doubtful rules are reported as a `SandboxWarning`."""
        run_blocking(self.aio.start())
        self.branch = self.aio.branch
        return self

    def __enter__(self) -> Self:
        return self if self.aio._is_detached else self.start()

    def __exit__(self, *_: object) -> None:
        if not self.aio._is_detached:
            self.close()

    detach = _blocking(AsyncSandbox.detach)
    close = _blocking(AsyncSandbox.close)
    exec = _blocking(AsyncSandbox.exec)
    spawn = _spawning(AsyncSandbox.spawn)
    allow = _blocking(AsyncSandbox.allow)
    publish = _blocking(AsyncSandbox.publish)
    read_bytes = _blocking(AsyncSandbox.read_bytes)
    read_text = _blocking(AsyncSandbox.read_text)
    write_bytes = _blocking(AsyncSandbox.write_bytes)
    write_text = _blocking(AsyncSandbox.write_text)
    upload = _blocking(AsyncSandbox.upload)
    upload_tree = _blocking(AsyncSandbox.upload_tree)
    download = _blocking(AsyncSandbox.download)
    checkpoint = _blocking(AsyncSandbox.checkpoint)
    timeline = _blocking(AsyncSandbox.timeline)
    step_changes = _blocking(AsyncSandbox.step_changes)
    diff = _blocking(AsyncSandbox.diff)
    undo = _blocking(AsyncSandbox.undo)
    rewind = _blocking(AsyncSandbox.rewind)
    redo = _blocking(AsyncSandbox.redo)
    log = _blocking(AsyncSandbox.log)
    diff_branch = _blocking(AsyncSandbox.diff_branch)
    merge = _blocking(AsyncSandbox.merge)
    remove_branch = _blocking(AsyncSandbox.remove_branch)
