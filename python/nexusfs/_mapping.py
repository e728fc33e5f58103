"""Makes fsspec's `FSMap` report a failed removal in Nexus.

Its `clear` ignores every exception, and its `del` turns each into a `KeyError`, which `pop` then ignores. A subclass
would not help, because `fsspec.get_mapper` and pickles create the class directly. Other file systems are not affected.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from fsspec.mapping import FSMap


def _clear(mapping: Any) -> None:
    fs = mapping.fs
    if not fs.lexists(mapping.root):
        return
    found = fs.info(mapping.root)
    if found["type"] == "directory" and not found["islink"]:
        # The directory itself may be the root, or all that the caller has been granted.
        fs.rm(fs.ls(mapping.root, detail=False), recursive=True)
    else:
        fs.rm_file(mapping.root)
        fs.mkdir(mapping.root)


def _delete(mapping: Any, key: str) -> None:
    try:
        mapping.fs.rm_file(mapping._key_to_str(key))
    except mapping.missing_exceptions as error:
        raise KeyError(key) from error


def _replace(name: str, replacement: Callable[..., None], fs_class: type) -> None:
    original = getattr(FSMap, name)

    @functools.wraps(original)
    def method(mapping: FSMap, *arguments: Any) -> None:
        chosen = replacement if isinstance(mapping.fs, fs_class) else original
        chosen(mapping, *arguments)

    setattr(FSMap, name, method)


def report_errors_of(fs_class: type) -> None:
    """Changes the mappings on file systems of this class."""
    _replace("clear", _clear, fs_class)
    _replace("__delitem__", _delete, fs_class)
