"""Tells what each note of a diff or merge is about."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple


class Note(NamedTuple):
    """A note with its kind, such as `open_on_client`."""

    kind: str
    text: str


def from_json(report: Mapping[str, Any]) -> list[Note]:
    """Returns the notes in the output of `diff --json` or `merge --json`."""
    return [Note(note["kind"], note["text"]) for note in report.get("typed_notes", ())]
