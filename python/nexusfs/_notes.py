"""Tells what each note of a diff or merge is about."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple


class Note(NamedTuple):
    """A note with its kind, such as `open_on_client`."""

    kind: str
    text: str


def classify(texts: Iterable[str], typed: Iterable[tuple[str, str]]) -> list[Note]:
    """Returns the notes with the kinds in `typed`, which is empty if the server is of release 0.4.0 or earlier."""
    return [Note(kind, text) for kind, text in typed] or [Note(_kind_by_wording(text), text) for text in texts]


def from_json(report: Mapping[str, Any]) -> list[Note]:
    """Returns the notes in the output of `diff --json` or `merge --json`."""
    typed = ((note["kind"], note["text"]) for note in report.get("typed_notes", ()))
    return classify(report.get("notes", ()), typed)


def _kind_by_wording(text: str) -> str:
    """These are the words of the releases that sent no kinds, so they must not follow later changes."""
    if text.endswith("its client does not answer"):
        return "client_silent"
    _, mark, reason = text.rpartition(" may be half written: ")
    if not mark:
        return "other"
    if reason == "open for writing on a client":
        return "open_on_client"
    if reason == "open for writing in a mount or run":
        return "open_in_mount"
    if reason.startswith("open for writing when a client's session was lost"):
        return "session_lost"
    return "write_interrupted"
