"""`Child`: a process on the host, whose input and output are passed on without threads."""

from __future__ import annotations

import fcntl
import os
import select
import signal
import subprocess
import threading
import time
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import IO, Literal

from nexusfs.sandbox._descriptors import exit_notice, private_pipe
from nexusfs.sandbox._waiting import ready

Stream = Literal["stdout", "stderr"]

# How long a command may take to die. The sandbox gives up a little earlier.
_KILL_TIMEOUT_SECONDS = 3
# It strikes the timeout of `exec` at once. Python 3.10 has no name for it.
_SIGSTKFLT = 16


def _discard_rest(pipe: IO[bytes]) -> None:
    """Gives a pipe that a background process still has a reader, without which its next write would kill it.

    The reader is a process, since the sandbox may outlive this program. It exits with the last writer.
    """
    poll = select.poll()
    poll.register(pipe, select.POLLHUP)
    if not poll.poll(0):
        null = subprocess.DEVNULL
        argv = ["/bin/sh", "-c", "exec 3<&0; cat <&3 &"]
        subprocess.run(argv, stdin=pipe, stdout=null, stderr=null, env={}, cwd="/", start_new_session=True, check=False)


class Child:
    """Its output is read during `read`, and so is the input written that did not fit into the pipe."""

    def __init__(self, argv: Sequence[str], env: Mapping[str, str], cwd: str, combine_output: bool = False) -> None:
        read_end, self._input = private_pipe()
        try:
            # A session of its own keeps the terminal's Ctrl-C from it: the program decides what that ends.
            self._process = subprocess.Popen(
                argv,
                stdin=read_end,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT if combine_output else subprocess.PIPE,
                bufsize=0,
                env=env,
                cwd=cwd,
                start_new_session=True,
            )
        except BaseException:
            self._input.close()
            raise
        finally:
            read_end.close()
        try:
            self._exit_notice = exit_notice(self._process.pid)
            self._wakeup, self._waker = private_pipe()
        except BaseException:
            self._input.close()
            with self._process:
                self._process.kill()
            raise
        for file in (self._input, self._wakeup, self._waker):
            os.set_blocking(file.fileno(), False)
        pipes: dict[Stream, IO[bytes] | None] = {"stdout": self._process.stdout, "stderr": self._process.stderr}
        self._pipes = {stream: pipe for stream, pipe in pipes.items() if pipe}
        self._sources: deque[Iterator[bytes]] = deque()
        self._unsent = memoryview(b"")
        self._is_input_complete = False
        self._lock = threading.RLock()
        self._is_reading = False
        self._is_abandoned = False
        self._is_killed = False
        self._owner = os.getpid()
        self.status: int | None = None
        """Its exit status, or the negated number of the signal that killed it, once all output has been read."""

    def feed(self, chunks: Iterable[bytes]) -> None:
        """Adds input. What the pipe has room for is written at once."""
        if self._is_input_complete:
            raise ValueError("the command's input is closed")
        self._sources.append(iter(chunks))
        self._offer()

    def end_input(self) -> None:
        """Closes the input after what has been fed."""
        if not self._is_input_complete:
            self._is_input_complete = True
            self._offer()

    def _offer(self) -> None:
        with self._lock:
            if self.status is not None:
                return
            if self._is_reading:
                # The task or thread that is reading owns the descriptors.
                self._waker.write(b"\0")
                return
            self._send()
            if self._is_input_complete:
                # Nothing more can be fed, and hundreds of commands at once would run out of descriptors.
                self._wakeup.close()
                self._waker.close()

    def _send(self) -> None:
        while not self._input.closed and (self._unsent or self._sources):
            if not self._unsent:
                chunk = next(self._sources[0], None)
                if chunk is None:
                    self._sources.popleft()
                self._unsent = memoryview(chunk or b"")
                continue
            try:
                self._unsent = self._unsent[os.write(self._input.fileno(), self._unsent) :]
            except BlockingIOError:
                return
            except BrokenPipeError:
                # As in a shell's pipeline, a command need not read all its input.
                self._input.close()
        if self._is_input_complete and not self._sources:
            self._input.close()

    async def read(self, deadline: float | None = None) -> list[tuple[Stream, bytes]]:
        """Returns the next output. There is none at the deadline, and after the process has exited."""
        with self._lock:
            if self._is_reading:
                raise RuntimeError("another task or thread is already reading this command's output")
            self._is_reading = True
        try:
            while self.status is None:
                chunks = await self._step(deadline)
                if chunks or (deadline is not None and time.monotonic() >= deadline):
                    return chunks
            return []
        finally:
            with self._lock:
                self._is_reading = False
                if self._is_abandoned:
                    self.close()
                else:
                    self._offer()

    async def _step(self, deadline: float | None) -> list[tuple[Stream, bytes]]:
        readable = [self._exit_notice.fileno(), *(pipe.fileno() for pipe in self._pipes.values())]
        writable = [self._input.fileno()] if self._unsent and not self._input.closed else []
        wakeup = [] if self._wakeup.closed else [self._wakeup.fileno()]
        found = await ready([*readable, *wakeup], writable, deadline)
        if found.intersection(wakeup):
            self._wakeup.readall()
        chunks: list[tuple[Stream, bytes]] = []
        has_exited = self._exit_notice.fileno() in found
        if has_exited:
            # poll(2) may have looked at a pipe just before the last write.
            found = await ready(readable, deadline=0)
        for stream, pipe in list(self._pipes.items()):
            if pipe.fileno() in found:
                # One read of the pipe's capacity empties it.
                if data := os.read(pipe.fileno(), fcntl.fcntl(pipe, fcntl.F_GETPIPE_SZ)):
                    chunks.append((stream, data))
                else:
                    self._pipes.pop(stream).close()
        # The end of the pipes is not awaited, because a background process may keep them open for ever.
        if has_exited:
            self._release()
        else:
            self._send()
        return chunks

    def kill(self) -> None:
        """Kills the process if it is running. `exec` first sees its command die, with all that it has started."""
        if self._process.poll() is not None:
            return
        self._is_killed = True
        try:
            self._process.send_signal(_SIGSTKFLT)
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(_KILL_TIMEOUT_SECONDS)
        finally:
            self._process.kill()

    def close(self) -> None:
        """Kills the process if it is running, and drops its unread output. In a forked process it does nothing."""
        if self._owner != os.getpid():
            return
        with self._lock:
            self._is_abandoned = True
            self.kill()
            if self.status is None and not self._is_reading:
                self._release()

    def _release(self) -> None:
        with self._lock:
            status = self._process.wait()
            self.status = -signal.SIGKILL if self._is_killed else status
            try:
                for pipe in self._pipes.values():
                    _discard_rest(pipe)
            finally:
                for file in (self._input, self._exit_notice, self._wakeup, self._waker, *self._pipes.values()):
                    file.close()
