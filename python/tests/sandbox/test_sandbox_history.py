"""Checkpoints, diff, undo, the log and branches."""

import os
import subprocess
import time

import pytest
from sandbox_support import CONFIG, make_project

from nexusfs import LogEvent, MergeConflictError, NexusError, Sandbox, UndoConflictError
from nexusfs.results import Conflict
from nexusfs.sandbox._command import find_program


def statuses(result):
    return {change.path: change.status for change in result.changes}


def test_diff_and_undo_follow_checkpoints(project):
    odd = os.fsdecode(b"--all\xff")
    (project / ".gitignore").write_text("build\n")
    with Sandbox(project) as box:
        assert not box.diff()
        box.write_text("first", "1\n")
        step = box.checkpoint()
        box.exec("mv config.toml moved.toml; echo 2 >>first; touch build").check()
        box.write_bytes(odd, b"\0")

        diff = box.diff(since=step)
        assert statuses(diff) == {"first": "modified", "moved.toml": "renamed", odd: "added"}
        assert [change.old_path for change in diff.changes if change.old_path] == ["config.toml"]
        assert diff.left_out == ("build",)
        subprocess.run(["git", "apply", "--reverse", "--check"], input=diff.patch, cwd=project, check=True)
        assert statuses(box.diff(all=True, exclude=["*.toml", "--all*"])).keys() == {"build", "first"}
        assert [(change.path, change.added_lines) for change in box.diff(paths="first").changes] == [("first", 2)]

        assert box.undo(to=step, paths=[odd]).restored == (str(project / odd),)
        assert box.undo(to=step, dry_run=True).restored_count == 3
        assert (project / "moved.toml").exists()
        box.undo(to=step)
        assert box.exec("cat first config.toml").stdout == "1\n" + CONFIG
        with pytest.raises(NexusError, match="no checkpoint 9") as raised:
            box.undo(to=9)
        assert raised.value.code == "not_found"
        with pytest.raises(ValueError, match="empty"):
            box.undo(paths=[])
    assert (box.summary.state, box.summary.changed_files) == ("finished", 1)
    box.undo()
    assert sorted(os.listdir(project)) == [".env", ".gitignore", "config.toml"]


def test_undo_reports_what_it_keeps(project):
    with Sandbox(project) as box:
        box.write_text("config.toml", "theirs\n")
    (project / "config.toml").write_text("mine\n")
    undone = box.undo()
    assert (undone.kept, undone.kept_count, undone.restored) == ((str(project / "config.toml"),), 1, ())


def test_the_log_has_typed_events_and_filters(project):
    start = int(time.time())
    with Sandbox(project, hide="**/.env", agent="tester") as box:
        box.exec("cat .env; mv config.toml moved.toml; mkdir new")
        denied, renamed, made = box.log(ops=["denied", "rename", "mkdir"])
        assert (denied.op, denied.path, denied.data["principal"]) == ("denied", str(project / ".env"), "agent:tester")
        assert renamed.target == str(project / "moved.toml")
        assert start <= renamed.time.timestamp() <= time.time()
        assert box.log(after=renamed.cursor) == [made] == box.log(path="new")
        with pytest.raises(NexusError) as raised:
            box.log(ops="nonsense")
        assert raised.value.code == "invalid_input"


def test_the_notice_of_removed_events_is_an_event():
    notice = {"id": "missed-2-after-7", "type": "io.nexus.missed", "data": {"after": 7, "events": 2}}
    event = LogEvent.from_json(notice)
    assert (event.op, event.cursor, event.time, event.data["events"]) == ("missed", "7", None, 2)


def test_a_branch_is_resumed_merged_and_removed(project):
    with Sandbox(project, branch="try") as box:
        box.write_text("config.toml", "theirs\n")
    with Sandbox(project, branch="try") as box:
        box.write_text("new", "new\n")
        assert box.read_text("config.toml") == "theirs\n"
        with pytest.raises(NexusError) as raised:
            box.remove_branch()
        assert raised.value.code == "busy"
    assert (project / "config.toml").read_text() == CONFIG
    assert statuses(box.diff()) == {"new": "added"}
    assert statuses(box.diff_branch()) == {"config.toml": "modified", "new": "added"}

    (project / "config.toml").write_text("ours\n")
    conflicts = (Conflict("config.toml", "both_changed"),)
    assert box.merge(dry_run=True).conflicts == conflicts
    assert box.merge(dry_run=True, markers=True).marked == ("config.toml",)
    with pytest.raises(MergeConflictError, match="config.toml") as raised:
        box.merge()
    assert (raised.value.code, raised.value.result.conflicts) == ("conflict", conflicts)
    assert not (project / "new").exists()
    assert statuses(box.merge(paths="new")) == {"new": "added"}
    assert box.merge(prefer="theirs").resolved == conflicts
    assert (project / "config.toml").read_text() == "theirs\n"

    box.remove_branch()
    with pytest.raises(NexusError) as raised:
        box.merge()
    assert raised.value.code == "not_found"


def test_a_project_in_a_volume_works_the_same(scratch):
    mount = scratch / "mount"
    mount.mkdir()
    subprocess.run([find_program(), "mount", mount, "--data", scratch / "data"], check=True)
    try:
        project = make_project(mount / "app")
        with Sandbox(project) as box:
            step = box.checkpoint()
            box.exec("rm config.toml").check()
            assert statuses(box.diff(since=step)) == {"config.toml": "deleted"}
            box.undo(to=step)
            assert box.read_text("config.toml") == CONFIG
        with Sandbox(project, branch="try") as box:
            box.write_text("new", "new")
        assert statuses(box.merge()) == {"new": "added"}
        box.remove_branch()
        assert (project / "new").read_text() == "new"
    finally:
        subprocess.run([find_program(), "umount", mount], check=True)


def test_merge_needs_a_branch(box):
    with pytest.raises(NexusError, match="no branch"):
        box.merge()


def test_a_step_is_listed_shown_and_undone_alone(project):
    with Sandbox(project) as box:
        box.checkpoint("--clean\0up\n" + " " * 200_000)
        box.exec(["rm", "config.toml"]).check()
        box.checkpoint("add")
        box.write_text("later", "1\n")
        first, second = box.timeline()
        assert (first.number, first.label, first.programs, first.changed_files) == (1, "--clean up", ("rm",), 1)
        assert (second.checkpoint, second.added_lines) == (2, 1)
        assert [(change.path, change.programs) for change in box.step_changes(1)] == [("config.toml", ("rm",))]
        assert statuses(box.diff(step=1)) == {"config.toml": "deleted"}
        assert box.undo(step=1).restored_count == 1
        assert box.exec("cat later config.toml").stdout == "1\n" + CONFIG
        assert [step.undone for step in box.timeline()] == [True, False]
        with pytest.raises(ValueError, match="either"):
            box.undo(to=1, step=1)


def test_rewind_and_redo_do_all_or_nothing(project):
    with Sandbox(project) as box:
        for number in "123":
            box.checkpoint(number)
            box.exec(f"echo {number} | tee last >{number}").check()
        with pytest.raises(UndoConflictError, match="nothing was changed") as caught:
            box.undo(step=2, atomic=True)
        assert caught.value.kept == (str(project / "last"),)
        assert box.rewind(2).restored_count == 3
        assert box.read_text("last") == "1\n"
        (project / "3").write_text("mine\n")
        assert box.redo(dry_run=True).kept_count == 1
        with pytest.raises(UndoConflictError):
            box.redo()
        (project / "3").unlink()
        assert box.redo().restored_count == 3
        assert not any(step.undone for step in box.timeline())
        with pytest.raises(NexusError, match="no undo"):
            box.redo()
