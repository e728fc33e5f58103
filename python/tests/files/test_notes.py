"""The kinds of the notes of a diff or merge, also from servers that send none."""

import pytest

from nexusfs import HalfWrittenWarning, _half_written, _notes

pytestmark = pytest.mark.filterwarnings("error")

RELEASED_WORDING = {
    "open_on_client": '"a" may be half written: open for writing on a client',
    "open_in_mount": '"a" may be half written: open for writing in a mount or run',
    "write_interrupted": '"a" may be half written: the writer was killed, or a write has failed',
    "session_lost": 'b is incomplete: "a" may be half written: open for writing when a client\'s session was lost. '
    "A merge will need --accept-incomplete",
    "client_silent": "b may lack changes: its client does not answer",
    "other": '".gitignore" is too large',
}


def typed(kind, text):
    return _notes.from_json({"notes": [text], "typed_notes": [{"kind": kind, "text": text}]})


@pytest.mark.parametrize("rest", [{}, {"typed_notes": []}])
def test_the_notes_of_an_older_server_are_recognised_by_their_wording(rest):
    notes = _notes.from_json({"notes": list(RELEASED_WORDING.values()), **rest})
    assert notes == list(RELEASED_WORDING.items())


@pytest.mark.parametrize("kind", ["open_in_mount", "write_interrupted", "session_lost"])
def test_a_merge_warns_whatever_the_wording(kind):
    with pytest.warns(HalfWrittenWarning, match="in the merge of b, new words"):
        _half_written.warn("b", typed(kind, "new words"))


def test_a_file_that_is_open_on_a_client_is_described_without_a_warning():
    notes = typed("open_on_client", "new words")
    assert _half_written.describe(notes) == "new words"
    _half_written.warn("b", notes)


@pytest.mark.parametrize("kind", ["other", "of_a_later_release"])
def test_the_wording_does_not_override_a_kind(kind):
    assert _half_written.describe(typed(kind, RELEASED_WORDING["write_interrupted"])) is None
