"""Lets one coroutine serve both blocking and asyncio callers.

The package's coroutines await nothing but `ready`. Under asyncio, that suspends the task. Under `run_blocking`, it
blocks the thread instead, so the coroutine finishes in its first step and needs no event loop.
"""

from __future__ import annotations

import select
import threading
import time
from collections.abc import Coroutine, Sequence
from typing import Any, TypeVar, cast

T = TypeVar("T")

# poll(2) takes its timeout as an int of milliseconds.
_MAX_WAIT_SECONDS = 86400.0


class _Mode(threading.local):
    is_blocking = False


_mode = _Mode()


def run_blocking(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine of this package to its end in the calling thread."""
    was_blocking = _mode.is_blocking
    try:
        _mode.is_blocking = True
        coroutine.send(None)
    except StopIteration as finished:
        return cast(T, finished.value)
    finally:
        _mode.is_blocking = was_blocking
    coroutine.close()
    raise RuntimeError("a blocking call tried to use the event loop")


async def ready(readable: Sequence[int], writable: Sequence[int] = (), deadline: float | None = None) -> set[int]:
    """Waits for descriptors, and returns those that are ready. At the deadline, or after a day, there may be none."""
    seconds = _MAX_WAIT_SECONDS if deadline is None else min(max(deadline - time.monotonic(), 0), _MAX_WAIT_SECONDS)
    poll = select.poll()
    for fd in readable:
        poll.register(fd, select.POLLIN)
    for fd in writable:
        poll.register(fd, select.POLLOUT)
    if not _mode.is_blocking:
        await _suspend(readable, writable, seconds)
        seconds = 0
    return {fd for fd, _ in poll.poll(seconds * 1000)}


async def _suspend(readable: Sequence[int], writable: Sequence[int], seconds: float) -> None:
    # Importing asyncio takes longer than running a command, and blocking programs never need it.
    import asyncio

    loop = asyncio.get_running_loop()
    woken = asyncio.Event()
    timer = loop.call_later(seconds, woken.set)
    try:
        for fd in readable:
            loop.add_reader(fd, woken.set)
        for fd in writable:
            loop.add_writer(fd, woken.set)
        await woken.wait()
    finally:
        timer.cancel()
        for fd in readable:
            loop.remove_reader(fd)
        for fd in writable:
            loop.remove_writer(fd)
