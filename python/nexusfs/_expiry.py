"""Issues a server's warnings about a workspace as `ExpiryWarning`.

That takes a thread, because a program may make no call for hours while its agent works.
"""

from __future__ import annotations

import threading
import time
import warnings
import weakref
from collections.abc import Callable
from contextlib import suppress

from nexusfs.errors import ExpiryWarning

# A bound method that returns the current warning, an empty string without one, or `None` if no more can come.
Source = Callable[[], str | None]

_POLL_SECONDS = 1


def watch(source: Source) -> None:
    """Issues the current warning at once, and later ones for as long as the source's object exists."""
    current = source()
    if current is None:
        return
    _issue(current)
    # An interpreter that is exiting starts no thread.
    with suppress(RuntimeError):
        arguments = weakref.WeakMethod(source), current
        threading.Thread(target=_follow, args=arguments, name="nexusfs-expiry", daemon=True).start()


def _follow(reference: weakref.WeakMethod[Source], issued: str) -> None:
    while (current := _poll(reference)) is not None:
        if current != issued:
            issued = current
            _issue(current)


def _poll(reference: weakref.WeakMethod[Source]) -> str | None:
    time.sleep(_POLL_SECONDS)
    source = reference()
    return None if source is None else source()


def _issue(text: str) -> None:
    if text:
        warnings.warn(f"{text}. In Python, call Workspace.set_limits(ttl=...)", ExpiryWarning, stacklevel=1)
