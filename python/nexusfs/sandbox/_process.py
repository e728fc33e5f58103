"""`AsyncProcess`: a command that runs in a sandbox."""

from __future__ import annotations

import codecs
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING

from nexusfs.sandbox._child import Child, Stream
from nexusfs.sandbox._results import ExecResult, Output

if TYPE_CHECKING:
    from typing_extensions import Self

# The exit statuses of `nexus-fuse exec` itself.
TIMED_OUT = 124
FAILED = 125


class _Capture:
    """Decodes a stream, and keeps its end."""

    def __init__(self, stream: Stream, max_bytes: int) -> None:
        self._stream = stream
        self._max_bytes = max_bytes
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self.kept = bytearray()
        self.is_truncated = False

    def add(self, data: bytes) -> Output:
        self.kept += data
        if len(self.kept) > self._max_bytes:
            del self.kept[: len(self.kept) - self._max_bytes]
            self.is_truncated = True
        return Output(self._stream, data, self._decoder.decode(data))


class AsyncProcess:
    """A running command. Iterating over it yields its output, and leaving `async with` kills it.

    It pauses when a pipe of unread output is full. One task or thread at a time can read or wait.
    """

    def __init__(
        self,
        child: Child,
        deadline: float | None,
        max_output_bytes: int,
        check_sandbox: Callable[[], Awaitable[None]],
    ) -> None:
        self._child = child
        self._deadline = deadline
        self._check_sandbox = check_sandbox
        self._stdout = _Capture("stdout", max_output_bytes)
        self._stderr = _Capture("stderr", max_output_bytes)
        self._unread: deque[Output] = deque()
        self._has_timed_out = False
        self._result: ExecResult | None = None

    async def read(self, timeout: float | None = None) -> Output | None:
        """Returns the next piece of output, or `None` once the command has ended.

        Raises `TimeoutError` if neither happens within `timeout` seconds. The command then goes on.
        """
        give_up = None if timeout is None else time.monotonic() + timeout
        while not self._unread and self._child.status is None:
            deadlines = [deadline for deadline in (self._deadline, give_up) if deadline is not None]
            for stream, data in await self._child.read(min(deadlines, default=None)):
                self._unread.append((self._stdout if stream == "stdout" else self._stderr).add(data))
            now = time.monotonic()
            if self._deadline is not None and now >= self._deadline:
                self._deadline = None
                self._has_timed_out = self._child.status in (None, TIMED_OUT)
                self.kill()
            if give_up is not None and now >= give_up and not self._unread and self._child.status is None:
                raise TimeoutError(f"the command has printed nothing for {timeout} seconds")
        if self._unread:
            return self._unread.popleft()
        await self._finish()
        return None

    async def wait(self) -> ExecResult:
        """Waits for the command's end. The result also has the output that has been read."""
        while await self.read():
            pass
        return await self._finish()

    async def _finish(self) -> ExecResult:
        if self._result is None:
            status = self._child.status or 0
            if status == FAILED:
                # A command can exit with this status too, and print anything. So the sandbox is asked.
                await self._check_sandbox()
            exit_code = 128 - status if status < 0 else status
            self._result = ExecResult(
                exit_code=TIMED_OUT if self._has_timed_out else exit_code,
                stdout_bytes=bytes(self._stdout.kept),
                stderr_bytes=bytes(self._stderr.kept),
                timed_out=self._has_timed_out,
                truncated=self._stdout.is_truncated or self._stderr.is_truncated,
            )
        return self._result

    def write(self, data: str | bytes | Iterable[bytes]) -> None:
        """Adds to the command's input without blocking. What a pipe cannot hold is sent by later reads and waits."""
        if isinstance(data, str):
            data = data.encode()
        self._child.feed([bytes(data)] if isinstance(data, bytes | bytearray | memoryview) else data)

    def close_input(self) -> None:
        """Ends the command's input after what has been written."""
        self._child.end_input()

    def kill(self) -> None:
        """Kills the command with all that it has started. Any thread can call this."""
        self._child.kill()

    def close(self) -> None:
        """Kills the command if it is running, and drops its unread output."""
        self._child.close()

    def __aiter__(self) -> AsyncProcess:
        return self

    async def __anext__(self) -> Output:
        output = await self.read()
        if output is None:
            raise StopAsyncIteration
        return output

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()
