"""Moves files into and out of a sandbox.

The program that does so (sandbox/confinement/transfer.rs) runs inside it, so its rules hold and a symbolic link leads only to
what it may see.
"""

from __future__ import annotations

import errno
import fnmatch
import json
import os
import stat
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import BinaryIO

from nexusfs.errors import NexusError, from_code
from nexusfs.sandbox._results import ExecResult

CHUNK_BYTES = 1 << 20
_PROGRAM = "/dev/nexus-transfer"
_EXCLUDE = "exclude leaves files out"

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
    return [_PROGRAM, "read", path]


def write_command(path: str) -> list[str]:
    """Stores its input at an absolute path, and creates the directories above it."""
    if path.endswith("/"):
        raise _error(errno.EISDIR, path)
    return [_PROGRAM, "write", path]


def extract_command(path: str) -> list[str]:
    """Extracts the archive on its input into a directory, which it creates."""
    return ["sh", "-c", 'export LC_ALL=C; mkdir -p "$0" && cd "$0" && exec tar --no-same-owner -xpf -', path]


def _is_excluded(path: str, patterns: Sequence[str]) -> bool:
    for pattern in patterns:
        subject = path if "/" in pattern.rstrip("/") else os.path.basename(path)
        wanted = os.path.normpath(pattern).lstrip("/")
        if fnmatch.fnmatchcase(subject, wanted) or fnmatch.fnmatchcase(subject, wanted.removeprefix("**/")):
            return True
    return False


def archive(top: str, exclude: Sequence[str]) -> Iterator[bytes]:
    """Returns a tar archive of a host's directory in pieces. It is listed at once, since the copy may land inside it."""
    names = []
    pending = [""]
    while pending:
        directory = pending.pop()
        with os.scandir(os.path.join(top, directory)) as entries:
            for entry in entries:
                name = os.path.join(directory, entry.name)
                if _is_excluded(name, exclude):
                    continue
                names.append(name)
                if entry.is_dir(follow_symlinks=False):
                    pending.append(name)
                elif not entry.is_symlink() and not entry.is_file():
                    raise from_code("unsupported", "a special file cannot be uploaded", _EXCLUDE, filename=entry.path)
    # tar sets a directory's mode and time when it leaves it.
    return _archive_pieces(top, sorted(names, key=lambda name: name.split("/")))


def _archive_pieces(top: str, names: list[str]) -> Iterator[bytes]:
    # Importing it takes longer than running a command.
    import tarfile

    last_headers = []
    for name in names:
        path = os.path.join(top, name)
        found = os.lstat(path)
        member = tarfile.TarInfo(name)
        member.mode = found.st_mode & 0o777
        member.mtime = found.st_mtime
        if stat.S_ISLNK(found.st_mode):
            member.type = tarfile.SYMTYPE
            member.linkname = os.readlink(path)
        elif stat.S_ISDIR(found.st_mode):
            member.type = tarfile.DIRTYPE
            # As root, tar expects to write into any directory, but a sandbox has no capabilities.
            if member.mode & stat.S_IRWXU != stat.S_IRWXU:
                last_headers.append(member.tobuf())
                member.mode |= stat.S_IRWXU
        if not member.isfile():
            yield member.tobuf()
            continue
        with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW), "rb") as file:
            left = member.size = os.fstat(file.fileno()).st_size
            yield member.tobuf()
            while left:
                chunk = file.read(min(left, CHUNK_BYTES))
                if not chunk:
                    raise from_code("io", "the file has shrunk while it was uploaded", filename=path)
                left -= len(chunk)
                yield chunk
        yield bytes(-member.size % tarfile.BLOCKSIZE)
    yield from reversed(last_headers)
    yield bytes(2 * tarfile.BLOCKSIZE)


def check(result: ExecResult, path: str) -> None:
    """Raises the error that the same operation on a local file would."""
    if result.ok:
        return
    said = result.stderr.strip()
    try:
        # The dynamic linker may have printed warnings before it.
        number = int(json.loads(said.splitlines()[-1])["errno"])
    except (IndexError, KeyError, TypeError, ValueError):
        raise from_code("io", said or f"the transfer ended with status {result.exit_code}", filename=path) from None
    raise _error(number, path)


def check_extraction(result: ExecResult, path: str) -> None:
    """Raises tar's first error. It prints a further one for each file in a directory that it could not create."""
    if result.ok:
        return
    for line in result.stderr.splitlines():
        for number, code in _CODES.items():
            if line.endswith(f": {os.strerror(number)}"):
                message = f"the upload is incomplete: {line.removeprefix('tar: ')}"
                raise from_code(code, message, _EXCLUDE, errno=number, filename=path)
    check(result, path)


def _error(number: int, path: str) -> NexusError:
    return from_code(_CODES.get(number, "io"), os.strerror(number), errno=number, filename=path)


def _replaceable(path: str) -> os.stat_result | None:
    """Returns the attributes of the host's file, if there is one."""
    if not os.path.lexists(path):
        return None
    old = os.lstat(path)
    if stat.S_ISDIR(old.st_mode):
        raise _error(errno.EISDIR, path)
    # A symbolic link is not followed, because the sandbox may have made it.
    if not stat.S_ISREG(old.st_mode):
        raise from_code("invalid_input", "the destination is a symbolic link or a special file", filename=path)
    if not os.access(path, os.W_OK, effective_ids=True):
        raise _error(errno.EACCES, path)
    return old


@contextmanager
def replacing(path: str) -> Iterator[BinaryIO]:
    """Yields a file that takes the place and permissions of the host's file if the block succeeds."""
    old = _replaceable(path)
    temporary = os.path.join(os.path.dirname(path), f".nexus-download-{os.urandom(8).hex()}")
    try:
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600 if old else 0o666)
    except OSError as error:
        raise _error(error.errno or errno.EIO, path) from None
    try:
        with open(descriptor, "wb") as file:
            yield file
            if old:
                # Only root can keep another user's ownership.
                with suppress(PermissionError):
                    os.fchown(descriptor, old.st_uid, old.st_gid)
                os.fchmod(descriptor, old.st_mode & 0o777)
        os.replace(temporary, path)
    finally:
        with suppress(FileNotFoundError):
            os.unlink(temporary)
