"""The commands that move a file's content into and out of a sandbox.

They run inside it, so its rules hold and a symbolic link leads only to what it may see. A path is always an argument,
and never part of a script.
"""

from __future__ import annotations

import errno
import os

from nexusfs.errors import from_code
from nexusfs.sandbox._results import ExecResult

# A named pipe or a device might never end.
_REFUSE_SPECIAL = """
if [ -e "$1" ] && [ ! -f "$1" ] && [ ! -d "$1" ]; then echo 'Invalid argument' >&2; exit 1; fi
"""
_READ = 'exec cat -- "$1"'
# Unlike a shell's redirection, tee reports its errno in the C library's words.
_WRITE = '{ [ -e "$2" ] || mkdir -p -- "$2"; } && exec tee -- "$1" >/dev/null'

ENV = {"LC_ALL": "C"}

_CODES = {
    errno.ENOENT: "not_found",
    errno.EEXIST: "already_exists",
    errno.EACCES: "permission_denied",
    errno.EPERM: "permission_denied",
    errno.EROFS: "read_only",
    errno.ENOSPC: "no_space",
    errno.EDQUOT: "quota_exceeded",
    errno.EISDIR: "invalid_input",
    errno.ENOTDIR: "invalid_input",
    errno.ENAMETOOLONG: "invalid_input",
    errno.ELOOP: "invalid_input",
    errno.EINVAL: "invalid_input",
}


def read_command(path: str) -> list[str]:
    """Prints the file at an absolute path."""
    return ["sh", "-c", _REFUSE_SPECIAL + _READ, "sh", path]


def write_command(path: str) -> list[str]:
    """Stores its input at an absolute path, and creates the directories above it."""
    return ["sh", "-c", _REFUSE_SPECIAL + _WRITE, "sh", path, os.path.dirname(path)]


def check(result: ExecResult, path: str) -> None:
    """Raises the error that the same operation on a local file would."""
    if result.ok:
        return
    said = result.stderr.strip()
    for number, code in _CODES.items():
        if said.endswith(os.strerror(number)):
            raise from_code(code, os.strerror(number), errno=number, filename=path)
    raise from_code("io", said or f"the transfer ended with status {result.exit_code}", filename=path)
