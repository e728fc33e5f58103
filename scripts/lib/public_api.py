"""Checks or writes the lists in tests/public_api/. scripts/public-api runs it, with cargo's messages as its input.

An item is public if a path leads to it on which nothing is #[doc(hidden)]. It is listed with its members under one main
path. Each further name is one line of the kind `reexport`, because a release freezes that name too.
"""

from __future__ import annotations

import gc
import re
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rustdoc_json import Build, Json

LISTS = Path("tests/public_api")
RELEASES = Path("tests/released_api")


class Crate:
    """Rustdoc's description of one crate."""

    def __init__(self, document: Json) -> None:
        self.items = {int(key): Item(self, item) for key, item in document["index"].items()}
        # These identify an item across crates, whereas an id holds only within one document.
        self.definitions = {int(key): (entry["kind"], *entry["path"]) for key, entry in document["paths"].items()}
        self.root = self.items[document["root"]]

    def find(self, ids: Iterable[int | None]) -> list[Item]:
        """The items with these ids. Rustdoc has left out the private ones."""
        return [self.items[id_] for id_ in ids if id_ is not None and id_ in self.items]

    def visible(self, ids: Iterable[int | None]) -> list[Item]:
        return [item for item in self.find(ids) if not item.is_hidden]


class Item:
    def __init__(self, crate: Crate, item: Json) -> None:
        self.crate = crate
        self.name: str = item["name"]
        self.kind: str = next(iter(item["inner"]))
        self.inner: Any = item["inner"][self.kind]
        self.is_hidden = {"other": "#[doc(hidden)]"} in item["attrs"]
        self.is_exhaustive = "non_exhaustive" not in item["attrs"]

    def fields(self) -> list[Item]:
        """The public fields, if this is a struct or a variant."""
        match self.inner:
            case {"kind": {"tuple": ids} | {"plain": {"fields": ids}} | {"struct": {"fields": ids}}}:
                return self.crate.visible(ids)
        return []

    def members(self) -> list[Item]:
        """The public fields, variants and associated items, except those that implement a trait."""
        if self.kind == "trait":
            return self.crate.visible(self.inner["items"])
        members = self.fields()
        if self.kind in ("struct", "enum"):
            members += self.crate.visible(self.inner.get("variants", []))
            for block in self.crate.visible(self.inner["impls"]):
                if block.inner["trait"] is None:
                    members += self.crate.visible(block.inner["items"])
        return members

    def lines(self, path: str) -> Iterator[str]:
        yield f"{path} {self.kind}"
        for member in self.members():
            yield from member.lines(f"{path}::{member.name}")


@dataclass
class Binding:
    """A name that a module exports."""

    name: str
    item: Item | None
    is_hidden: bool


@dataclass
class Export:
    """One path, and the modules on it. It has no item if that belongs to a third party."""

    path: str
    item: Item | None
    modules: list[Item]
    is_hidden: bool

    def rank(self) -> tuple[bool, int, str]:
        """The path with the lowest rank is an item's main one: the shortest in its own crate."""
        is_foreign = self.item is None or self.path.split("::")[0] != self.item.crate.root.name
        return is_foreign, len(self.modules), self.path


class Surface:
    """The public paths of some crates, which may export each other's items."""

    def __init__(self, crates: list[Crate]) -> None:
        self.defined: dict[tuple[str, ...], Item] = {}
        for crate in crates:
            for id_, definition in crate.definitions.items():
                if definition[1] == crate.root.name and id_ in crate.items:
                    self.defined[definition] = crate.items[id_]
        self.all_exports: list[Export] = []
        for crate in crates:
            self.all_exports += self.walk(Export(crate.root.name, crate.root, modules=[], is_hidden=False))
        self.exports = [export for export in self.all_exports if not export.is_hidden]
        self.main_paths: dict[Item, str] = {}
        for export in sorted(self.exports, key=Export.rank):
            if export.item:
                self.main_paths.setdefault(export.item, export.path)

    def resolve(self, crate: Crate, id_: int) -> Item | None:
        item = self.defined.get(crate.definitions.get(id_, ()))
        return item or crate.items.get(id_)

    def bindings(self, module: Item, importers: list[Item]) -> list[Binding]:
        """All names that a module exports. `importers` have led here with `use module::*`, which may form a cycle."""
        own = []
        imported = []
        for item in module.crate.find(module.inner["items"]):
            if item.kind != "use":
                own.append(Binding(item.name, item, item.is_hidden))
                continue
            target = self.resolve(module.crate, item.inner["id"])
            if not item.inner["is_glob"]:
                own.append(Binding(item.inner["name"], target, item.is_hidden or bool(target and target.is_hidden)))
            elif target is None or target.kind != "module":
                own.append(Binding(f"*({item.inner['name']})", None, item.is_hidden))
            elif target not in importers:
                for binding in self.bindings(target, [*importers, module]):
                    imported.append(Binding(binding.name, binding.item, item.is_hidden or binding.is_hidden))
        # Rustdoc still shows a name that only a hidden one shadows, so a release would record it.
        shadowed = {binding.name for binding in own if not binding.is_hidden}
        return own + [binding for binding in imported if binding.name not in shadowed]

    def walk(self, export: Export) -> Iterator[Export]:
        yield export
        module = export.item
        if module is None or module.kind != "module" or module in export.modules:
            return
        for binding in self.bindings(module, []):
            path = f"{export.path}::{binding.name}"
            is_hidden = export.is_hidden or module.is_hidden or binding.is_hidden
            yield from self.walk(Export(path, binding.item, [*export.modules, module], is_hidden))

    def lists(self) -> dict[Path, set[str]]:
        """The lines of each crate's list."""
        lists: dict[Path, set[str]] = defaultdict(set)
        for export in self.exports:
            lines = lists[LISTS / f"{export.path.split('::')[0]}.txt"]
            if export.item and self.main_paths[export.item] == export.path:
                lines.update(export.item.lines(export.path))
            elif self.main_paths[export.modules[-1]] == export.path.rpartition("::")[0]:
                lines.add(f"{export.path} reexport")
        return lists

    def new_exhaustive_types(self, released_paths: set[str]) -> list[str]:
        """The enums and the structs with public fields that no release has, and that lack #[non_exhaustive]."""
        # A moved or renamed type keeps its released path as a hidden re-export or alias.
        released = {export.item for export in self.all_exports if export.path in released_paths}
        for item in list(released):
            if item and item.kind == "type_alias" and "resolved_path" in item.inner["type"]:
                released.add(self.resolve(item.crate, item.inner["type"]["resolved_path"]["id"]))
        found = []
        for item, path in self.main_paths.items():
            can_grow = item.kind == "enum" or (item.kind == "struct" and item.fields())
            if can_grow and item.is_exhaustive and item not in released:
                found.append(path)
        return sorted(found)


def released_paths() -> set[str]:
    text = "\n".join(file.read_text() for file in RELEASES.glob("*.items"))
    return set(re.findall(r"^use (\S+) as _;", text, re.MULTILINE))


def write(lists: dict[Path, set[str]]) -> None:
    for file in LISTS.glob("*.txt"):
        file.unlink()
    for file, lines in lists.items():
        file.write_text("".join(f"{line}\n" for line in sorted(lines)))


def main() -> int:
    # The documents are millions of objects that live until the end. Searching them for garbage only takes time.
    gc.disable()
    surface = Surface([Crate(document) for document in Build(sys.stdin).document_product()])
    lists = surface.lists()
    if sys.argv[1:] == ["--update"]:
        write(lists)
    found = {line for lines in lists.values() for line in lines}
    listed = {line for file in LISTS.glob("*.txt") for line in file.read_text().splitlines()}
    reexports = sum(line.endswith(" reexport") for line in found)
    print(f"{len(found) - reexports} public items and {reexports} re-exports in {len(lists)} crates")

    for line in sorted(found ^ listed):
        print("+" if line in found else "-", line)
    if found != listed:
        print(f"The public items differ from {LISTS}/, and the next release would freeze the new ones.")
        print("Make them private or #[doc(hidden)]. If the change is meant for users, run scripts/public-api --update.")
    exhaustive = surface.new_exhaustive_types(released_paths())
    for path in exhaustive:
        print(f"{path} is in no release: make it private, #[doc(hidden)] or #[non_exhaustive]")
    return 1 if found != listed or exhaustive else 0


if __name__ == "__main__":
    sys.exit(main())
