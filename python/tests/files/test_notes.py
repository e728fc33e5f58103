"""The kinds of the notes of a diff or merge."""

import pytest

from nexusfs import HalfWrittenWarning, _half_written, _notes

pytestmark = pytest.mark.filterwarnings("error")


def typed(kind, text):
    return _notes.from_json({"notes": [text], "typed_notes": [{"kind": kind, "text": text}]})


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
    assert _half_written.describe(typed(kind, '"a" may be half written: the writer was killed')) is None
