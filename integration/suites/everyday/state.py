"""Describes a directory tree and its git repositories, in lines that are equal if the same work was done."""

import hashlib
import stat
from pathlib import Path

from machine import execute

MAX_SHOWN_BYTES = 100


def describe(directory: Path, unstable: list[str]) -> list[str]:
    """Describes all that is below `directory`, except for the content of files that match a pattern of `unstable`."""
    paths = sorted(directory.iterdir())
    names = {path.name for path in paths}
    is_git = "HEAD" in names and ("objects" in names or "commondir" in names)
    lines = []
    for path in paths:
        mode = path.lstat().st_mode
        if is_git and path.name in ["index", "objects", "config", "config.worktree"]:
            lines += [f"{path}: {line}" for line in [stat.filemode(mode), *git_meaning(path)]]
        elif stat.S_ISREG(mode) and any(path.match(pattern) for pattern in unstable):
            lines.append(f"{path}: {stat.filemode(mode)}")
        else:
            lines.append(f"{path}: {entry(path)}")
            if stat.S_ISDIR(mode):
                lines += describe(path, unstable)
    return lines


def entry(path: Path) -> str:
    """Describes the type, mode and content of one path."""
    if path.is_symlink():
        return f"link to {path.readlink()}"
    if not path.exists():
        return "missing"
    mode = stat.filemode(path.stat().st_mode)
    if not path.is_file():
        return mode
    content = path.read_bytes()
    if len(content) <= MAX_SHOWN_BYTES:
        return f"{mode} {content!r}"
    return f"{mode} {len(content)} bytes, SHA-256 {hashlib.sha256(content).hexdigest()[:16]}"


def git_meaning(path: Path) -> list[str]:
    """Asks git about a part of a repository whose bytes depend on inode numbers, packing or layout."""
    if path.name == "index":
        return git(path.parent, "ls-files", "--stage", "-v")
    if path.name == "objects":
        return git(path.parent, "fsck", "--no-dangling")
    # The sort is stable, because the order of one key's values matters.
    return sorted(git(path.parent, "config", "--list", "--file", str(path)), key=lambda line: line.partition("=")[0])


def git(repository: Path, *arguments: str) -> list[str]:
    output = execute(["git", f"--git-dir={repository}", *arguments], repository)
    return (output.stdout + output.stderr).splitlines()
