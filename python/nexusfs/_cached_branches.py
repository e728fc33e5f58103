"""The branches that fsspec's cache keeps open. A user of pandas never gets these objects, and so cannot close them."""

from __future__ import annotations

import weakref

from nexusfs.tree import Tree

_NAMES: weakref.WeakKeyDictionary[Tree, str] = weakref.WeakKeyDictionary()


def add(tree: Tree, name: str) -> None:
    _NAMES[tree] = name


def release(name: str) -> None:
    """Closes the branches of this name that have no open file. A file system opens its own again when it is used."""
    for reference in _NAMES.keyrefs():
        tree = reference()
        if tree is not None and _NAMES[tree] == name and not tree._dependents.has_open_file():
            tree.close()
