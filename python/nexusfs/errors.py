"""Nexus's errors as exceptions.

Each is a `NexusError`, which has Nexus's error code. Where Python has a subclass of `OSError` for the cause, the
exception is an instance of that too, so `except FileNotFoundError` works as it does for local files.
"""

from __future__ import annotations

import errno as errnos

from nexusfs.results import Changes


class NexusError(OSError):
    """A failure that Nexus has reported."""

    code: str = "unknown"
    """Why it failed, such as `not_found`. The names are stable, and a later release may add more."""
    hint: str | None = None
    """What to do next. It is also the end of the message."""


class MergeConflictError(NexusError):
    """A merge has found conflicts, and has changed nothing."""

    code = "conflict"
    result: Changes
    """The merge's conflicts, and the changes that it would have made."""


class UndoConflictError(NexusError):
    """A rewind, a redo or an atomic undo has found paths that it cannot restore."""

    code = "conflict"
    kept: tuple[str, ...]
    """The first of those paths."""
    restored: tuple[str, ...]
    """Empty, unless the conflict arose only after the plan was made."""


class UnmergedBranchWarning(UserWarning):
    """A `with` block has ended, and its branch is kept because it may have work that is not merged."""


class ExpiryWarning(UserWarning):
    """A workspace that is in use is about to expire, or has expired. `Workspace.set_limits` gives it more time."""


class HalfWrittenWarning(UserWarning):
    """A merge takes a file that may be cut short, as when its writer was killed. `Workspace.status` tells beforehand."""


class NexusFileNotFoundError(NexusError, FileNotFoundError): ...


class NexusFileExistsError(NexusError, FileExistsError): ...


class NexusIsADirectoryError(NexusError, IsADirectoryError): ...


class NexusNotADirectoryError(NexusError, NotADirectoryError): ...


class NexusPermissionError(NexusError, PermissionError): ...


class NexusTimeoutError(NexusError, TimeoutError): ...


class NexusInterruptedError(NexusError, InterruptedError): ...


class NexusConnectionError(NexusError, ConnectionError): ...


_CLASS_OF_ERRNO: dict[int | None, type[NexusError]] = {
    errnos.ENOENT: NexusFileNotFoundError,
    errnos.EEXIST: NexusFileExistsError,
    errnos.EISDIR: NexusIsADirectoryError,
    errnos.ENOTDIR: NexusNotADirectoryError,
    errnos.EACCES: NexusPermissionError,
    errnos.EPERM: NexusPermissionError,
    errnos.ETIMEDOUT: NexusTimeoutError,
    errnos.EINTR: NexusInterruptedError,
    errnos.ENOTCONN: NexusConnectionError,
}

# The codes that stand for one errno. The others have none unless a file operation has returned one.
_ERRNO_OF_CODE = {
    "not_found": errnos.ENOENT,
    "already_exists": errnos.EEXIST,
    "permission_denied": errnos.EACCES,
    "busy": errnos.EBUSY,
    "read_only": errnos.EROFS,
    "no_space": errnos.ENOSPC,
    "quota_exceeded": errnos.EDQUOT,
    "unsupported": errnos.ENOTSUP,
    "not_mounted": errnos.ENOTCONN,
    "unavailable": errnos.ENOTCONN,
    "timed_out": errnos.ETIMEDOUT,
    "interrupted": errnos.EINTR,
}


def from_code(
    code: str,
    message: str,
    hint: str | None = None,
    *,
    errno: int | None = None,
    filename: str | None = None,
    filename2: str | None = None,
) -> NexusError:
    """Returns the exception for an error's code, message and hint, as `nexus-fuse --json` prints them."""
    if hint:
        hint = hint.replace("with --accept-incomplete", "with Workspace.merge(accept_incomplete=True)")
        hint = hint.replace("with --exclude", "with exclude=[...]")
    text = f"{message}: {hint}" if hint else message
    if errno is None:
        errno = _ERRNO_OF_CODE.get(code)
    if errno is None:
        error = NexusError(text if filename is None else f"{text}: {filename!r}")
    else:
        error = _CLASS_OF_ERRNO.get(errno, NexusError)(errno, text, filename, None, filename2)
    error.code = code
    error.hint = hint
    return error
