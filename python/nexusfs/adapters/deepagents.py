"""A back end for LangChain's deepagents, whose file tools and `execute` then work in a sandbox."""

from __future__ import annotations

import errno
import os
import shlex
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, TypeVar

import deepagents
from deepagents.backends import CompositeBackend
from deepagents.backends.protocol import (
    ExecuteResponse,
    FileDownloadResponse,
    FileUploadResponse,
    GlobResult,
    GrepResult,
    LsResult,
)
from deepagents.backends.sandbox import BaseSandbox

from nexusfs.sandbox import AsyncSandbox, Sandbox
from nexusfs.sandbox._waiting import run_blocking

if TYPE_CHECKING:
    from typing_extensions import Self

__all__ = ["NexusBackend", "create_backend"]

DEFAULT_TIMEOUT_SECONDS = 120

# From release 0.7, a pattern matches at any depth unless it starts with this.
_ANCHOR = "" if deepagents.__version__.startswith("0.6.") else "/"

# What deepagents makes of the model's `.`.
_DOT = "/."

_FILE_ERRORS: dict[int | None, str] = {
    errno.ENOENT: "file_not_found",
    errno.EACCES: "permission_denied",
    errno.EPERM: "permission_denied",
    errno.EROFS: "permission_denied",
    errno.EISDIR: "is_directory",
    errno.ENOTDIR: "invalid_path",
    errno.EINVAL: "invalid_path",
}

_Result = TypeVar("_Result", GlobResult, GrepResult, LsResult)


class _Search:
    """Watches the command of a search, since deepagents takes the output of a failed one for all matches."""

    def __init__(self, root: str | None = None) -> None:
        # deepagents finds no matches, and no error, below a path that cannot be read.
        self.root_check = "" if root is None else f"find -H {shlex.quote(root)} -maxdepth 1 >/dev/null || exit\n"
        self.response: ExecuteResponse | None = None

    def __enter__(self) -> Self:
        self._token = _CURRENT_SEARCH.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        _CURRENT_SEARCH.reset(self._token)

    def checked(self, result: _Result) -> _Result:
        if self.response is None or result.error:
            return result
        if self.response.truncated:
            return type(result)(error="There are too many results. Narrow the search.")
        if self.response.exit_code:
            last_line = self.response.output.strip().rpartition("\n")[2]
            return type(result)(error=f"The search failed with status {self.response.exit_code}. {last_line}")
        return result


_CURRENT_SEARCH: ContextVar[_Search | None] = ContextVar("search", default=None)


def create_backend(sandbox: Sandbox | AsyncSandbox, *, timeout: int = DEFAULT_TIMEOUT_SECONDS) -> CompositeBackend:
    """Returns the `backend` for `create_deep_agent`. `timeout` is for commands to which the model gives none.

    deepagents saves long results and old messages in `/`, which is read-only in a sandbox. This moves them to its /tmp.
    """
    return CompositeBackend(NexusBackend(sandbox, timeout=timeout), routes={}, artifacts_root="/tmp/deepagents")


class NexusBackend(BaseSandbox):
    """Works in a sandbox that the caller starts and closes. deepagents' file tools need `python3` in it."""

    def __init__(self, sandbox: Sandbox | AsyncSandbox, *, timeout: int = DEFAULT_TIMEOUT_SECONDS) -> None:
        self._sandbox = sandbox.aio if isinstance(sandbox, Sandbox) else sandbox
        self._timeout = timeout

    @property
    def id(self) -> str:
        return self._sandbox.name

    def execute(self, command: str, *, timeout: int | None = None) -> ExecuteResponse:
        return run_blocking(self.aexecute(command, timeout=timeout))

    def upload_files(self, files: list[tuple[str, bytes]]) -> list[FileUploadResponse]:
        return run_blocking(self.aupload_files(files))

    def download_files(self, paths: list[str]) -> list[FileDownloadResponse]:
        return run_blocking(self.adownload_files(paths))

    def ls(self, path: str) -> LsResult:
        with _Search() as search:
            return search.checked(super().ls(self._sandbox.project if path == _DOT else path))

    async def als(self, path: str) -> LsResult:
        with _Search() as search:
            return search.checked(await super().als(self._sandbox.project if path == _DOT else path))

    # Without a path, deepagents' `glob` searches the whole machine, and its `grep` returns paths that no tool takes.
    def glob(self, pattern: str, path: str | None = None) -> GlobResult:
        pattern, root = self._glob_arguments(pattern, path)
        with _Search(root) as search:
            found = search.checked(super().glob(pattern, root))
        return found if root == path else _with_absolute_paths(found, root)

    async def aglob(self, pattern: str, path: str | None = None) -> GlobResult:
        pattern, root = self._glob_arguments(pattern, path)
        with _Search(root) as search:
            found = search.checked(await super().aglob(pattern, root))
        return found if root == path else _with_absolute_paths(found, root)

    def grep(self, pattern: str, path: str | None = None, glob: str | None = None, **options: Any) -> GrepResult:
        root = self._search_root(path)
        with _Search(root) as search:
            return search.checked(super().grep(pattern, root, glob, **options))

    async def agrep(self, pattern: str, path: str | None = None, glob: str | None = None, **options: Any) -> GrepResult:
        root = self._search_root(path)
        with _Search(root) as search:
            return search.checked(await super().agrep(pattern, root, glob, **options))

    def _search_root(self, path: str | None) -> str:
        if not path or path in (".", _DOT):
            return self._sandbox.project
        return os.path.join(self._sandbox.project, path)

    def _glob_arguments(self, pattern: str, path: str | None) -> tuple[str, str]:
        project = self._sandbox.project
        if path in (None, "", "/") and pattern.startswith(f"{project}/"):
            return _ANCHOR + pattern.removeprefix(f"{project}/"), project
        return pattern, "/" if not path and pattern.startswith("/") else self._search_root(path)

    async def aexecute(self, command: str, *, timeout: int | None = None) -> ExecuteResponse:
        if search := _CURRENT_SEARCH.get():
            command = search.root_check + command
        seconds = self._timeout if timeout is None else timeout
        # In deepagents, a timeout of 0 stands for none.
        result = await self._sandbox.exec(command, timeout=seconds or None, combine_output=True)
        notice = f"\nThe command was killed at its timeout of {seconds} s." if result.timed_out else ""
        response = ExecuteResponse(result.stdout + notice, exit_code=result.exit_code, truncated=result.truncated)
        if search:
            search.response = response
        return response

    async def aupload_files(self, files: list[tuple[str, bytes]]) -> list[FileUploadResponse]:
        return [await self._upload(path, content) for path, content in files]

    async def adownload_files(self, paths: list[str]) -> list[FileDownloadResponse]:
        return [await self._download(path) for path in paths]

    async def _upload(self, path: str, content: bytes) -> FileUploadResponse:
        try:
            await self._sandbox.write_bytes(_checked(path), content)
        except OSError as error:
            return FileUploadResponse(path, error=_FILE_ERRORS.get(error.errno, str(error)))
        return FileUploadResponse(path)

    async def _download(self, path: str) -> FileDownloadResponse:
        try:
            return FileDownloadResponse(path, content=await self._sandbox.read_bytes(_checked(path)))
        except OSError as error:
            return FileDownloadResponse(path, error=_FILE_ERRORS.get(error.errno, str(error)))


def _with_absolute_paths(found: GlobResult, root: str) -> GlobResult:
    for match in found.matches or ():
        match["path"] = os.path.join(root, match["path"])
    return found


def _checked(path: str) -> str:
    if not path.startswith("/") or "\0" in path:
        raise OSError(errno.EINVAL, "deepagents takes only absolute paths", path)
    return path
