"""Snapshots, branches, diff and merge."""

import contextlib
import os
import pickle
from datetime import datetime, timedelta, timezone

import pytest

from nexusfs import (
    Change,
    Conflict,
    MergeConflictError,
    NexusError,
    UnmergedBranchWarning,
)

pytestmark = pytest.mark.filterwarnings("error")


@contextlib.contextmanager
def kept_branch(fs, name):
    """A branch of the directory `name`, which must be kept with a warning."""
    with pytest.warns(UnmergedBranchWarning, match=name), fs.branch(name, name) as branch:
        yield branch


def has_branch(fs, name):
    return name in [branch.name for branch in fs.branches()]


def test_a_snapshot_is_compared_read_restored_and_removed(whole, name, tree):
    odd = os.fsdecode(b"\xff")
    tree.write_text("old", "first")
    whole.create_snapshot(name, name)
    tree.rename("old", "new")
    tree.write_text(odd, "")

    (saved,) = [snapshot for snapshot in whole.snapshots() if snapshot.name == name]
    assert abs(saved.created - datetime.now(timezone.utc)) < timedelta(minutes=1)
    assert whole.diff(name).changes == (Change("renamed", "new", old_path="old"), Change("added", odd))
    assert whole.diff(name, paths=[b"\xff"]).changes == (Change("added", odd),)
    with whole.open_snapshot(name) as snapshot:
        assert snapshot.read_text("old") == "first"
        with pytest.raises(OSError) as caught:
            snapshot.write_text("old", "")
        # On a server, the view's own check comes first.
        assert caught.value.code in ("read_only", "permission_denied")

    restored = whole.restore_snapshot(name)
    assert restored.changed == 2 and restored.undo in [snapshot.name for snapshot in whole.snapshots()]
    assert tree.listdir() == ["old"]
    whole.remove_snapshot(name)
    with pytest.raises(FileNotFoundError) as caught:
        whole.diff(name)
    assert caught.value.code == "not_found"


def test_a_merged_branch_is_removed_after_its_block(whole, name, tree):
    with whole.branch(name, name) as branch:
        branch.write_text("notes.md", "hello")
        assert tree.listdir() == []
        assert branch.merge().changes == (Change("added", "notes.md"),)
    assert tree.read_text("notes.md") == "hello"
    assert branch.closed and not has_branch(whole, name)


def test_unmerged_work_is_kept_even_if_it_is_still_buffered(whole, name):
    with kept_branch(whole, name) as branch:
        file = branch.open("late", "w")
        branch.merge()
        file.write("work")
    with whole.open_branch(name) as branch:
        assert branch.read_text("late") == "work"
        branch.merge()
    assert has_branch(whole, name)


def test_ignored_files_that_a_merge_left_out_are_kept(whole, name, tree):
    tree.write_text(".gitignore", "*.log\n")
    with kept_branch(whole, name) as branch:
        branch.write_text("run.log", "result")
        assert branch.merge().left_out == ("run.log",)
    whole.merge(name, all=True)
    assert tree.read_text("run.log") == "result"


@pytest.mark.parametrize("exception", [ZeroDivisionError, KeyboardInterrupt])
def test_an_exception_keeps_the_work_and_merges_nothing(whole, name, tree, exception):
    def fail():
        with whole.branch(name, name) as branch:
            branch.write_text("file", "work")
            raise exception

    with pytest.warns(UnmergedBranchWarning), pytest.raises(exception):
        fail()
    assert tree.listdir() == []
    assert whole.diff(name).changes == (Change("added", "file"),)


def test_discard_removes_the_branch_with_its_work(whole, name, tree):
    with whole.branch(name, name) as branch:
        branch.write_text("file", "work")
        branch.discard()
    assert tree.listdir() == [] and not has_branch(whole, name)


def test_a_conflict_is_an_error_until_a_side_is_preferred(whole, name, tree):
    tree.write_text("file", "base\n")
    with whole.branch(name, name) as branch:
        tree.write_text("file", "ours\n")
        branch.write_text("file", "theirs\n")
        with pytest.raises(MergeConflictError, match="'file'") as caught:
            branch.merge()
        error = pickle.loads(pickle.dumps(caught.value))
        assert (error.code, error.result.conflicts) == ("conflict", (Conflict("file", "both_changed"),))
        assert branch.merge(dry_run=True).conflicts == error.result.conflicts
        assert branch.merge(markers=True, dry_run=True).marked == ("file",)
        assert tree.read_text("file") == "ours\n"
        with pytest.raises(ValueError, match="prefer"):
            branch.merge(prefer="mine")
        assert branch.merge(prefer="theirs").undo is not None
    assert tree.read_text("file") == "theirs\n"


def test_a_name_that_is_taken_or_missing_is_an_error(whole, name):
    # A server refuses the session.
    with pytest.raises((FileNotFoundError, PermissionError), match=name):
        whole.open_branch(name)
    whole.create_branch(name, name)
    with pytest.raises(NexusError) as caught:
        whole.branch(name, name)
    assert caught.value.code == "already_exists" and has_branch(whole, name)
    whole.remove_branch(name)
    assert not has_branch(whole, name)


def test_one_string_is_not_taken_for_a_list_of_paths(whole, name):
    with pytest.raises(TypeError):
        whole.diff(name, paths="src")


def test_a_branch_is_free_as_soon_as_it_is_closed(whole, name):
    # The release of the file races with the end of the session, and is rarely the later one.
    for _ in range(30):
        branch = whole.branch(name, name)
        branch.write_text("file", "work")
        branch.discard()
    assert not has_branch(whole, name)


def test_an_empty_list_of_paths_does_not_merge_everything(whole, name):
    with whole.branch(name, name) as branch:
        branch.write_text("unapproved", "content")
        with pytest.raises(ValueError, match="empty"):
            branch.merge(paths=[])
        assert whole.listdir(name) == []
        branch.merge()
