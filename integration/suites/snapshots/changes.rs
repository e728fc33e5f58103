//! The diff, merge and restore commands: their output, their PATH arguments and their bad input.
#![expect(clippy::indexing_slicing, reason = "reading a missing index of a JSON value gives null")]

use std::fs;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::tool::Tool;
use serde_json::json;

use super::fixture::{Fixture, column, has_content, has_names, write_files};
use super::site;

/// The names of the functions of `changes.sh`, with spaces for underscores.
const BRANCH_CASES: &[&str] = &[
    "diff prints names and counts and JSON",
    "diff prints an exact patch and escapes it on a terminal",
    "a PATH of a merge counts from the current directory or from the top",
    "merge lists its conflicts and exits with 1",
];

pub fn cases() -> Vec<Case> {
    let mut cases = site::in_both(include_str!("changes.sh"), BRANCH_CASES);
    // These need snapshots or a branch's mount point.
    cases.extend([
        Case::new("diff compares a snapshot with the current files or with another", snapshots),
        Case::new("a PATH selects what to restore, and may lead through a snapshot or a mounted branch", paths),
        Case::new("automatic snapshots bring files back after rm -rf", trash),
        Case::new("a restore leaves a branch mounted inside the directory alone", restore_around_mount),
    ]);
    cases
}

fn prints(fixture: &Fixture, line: &str, expected: &str) -> Check {
    let output = fixture.ok(line)?;
    ensure!(output == expected, "{line} printed {output:?}, not {expected:?}");
    Ok(())
}

fn snapshots(lab: &Lab) -> Check {
    let fixture = Fixture::new(lab)?;
    write_files(&fixture.project, &[(".gitignore", "*.o\n")])?;
    fixture.ok("snapshot create project old")?;
    write_files(&fixture.project, &[("a", "one\nmore\n"), ("x.o", "built\n")])?;
    fs::rename(fixture.project.join("sub/b"), fixture.project.join("c"))?;
    prints(&fixture, "diff old --name-status", "M\ta\nR\tsub/b\tc\n")?;

    fixture.ok("snapshot create project new")?;
    write_files(&fixture.project, &[("a", "later\nstill\nmore\n")])?;
    let between = fixture.json("diff old project/.snapshots/new")?;
    let modified = json!({ "status": "modified", "path": "a", "kind": "file", "added_lines": 1, "deleted_lines": 0 });
    ensure!(between["changes"][0] == modified && between["left_out"] == json!(["x.o"]), "{between}");
    ensure!(column(&between["changes"], "old_path") == ["sub/b"], "{between}");
    for line in ["diff old unknown", "snapshot restore unknown"] {
        fixture.refuses(line, "unknown")?;
    }
    fixture.finish()
}

fn paths(lab: &Lab) -> Check {
    let fixture = Fixture::new(lab)?;
    let (project, sub) = (&fixture.project, fixture.project.join("sub"));
    fixture.ok("snapshot create project old")?;
    let absolute = sub.join("b").to_string_lossy().into_owned();
    for (cwd, path) in [
        (&sub, "b"),
        (project, "./sub/../sub/b"),
        (&fixture.root, "project/sub/b"),
        (&fixture.root, "sub/b"),
        (&fixture.root, &absolute),
        (&fixture.root, "project/.snapshots/old/sub/b"),
    ] {
        fs::remove_file(sub.join("b"))?;
        write_files(project, &[("a", path)])?;
        fixture.command(["snapshot", "restore", "old", path]).within(cwd).ok()?;
        has_content(&sub.join("b"), "two\n")?;
        has_content(&project.join("a"), path)?;
    }
    fixture.refuses("snapshot restore old ../elsewhere", "outside the directory")?;
    fixture.refuses("snapshot restore old /etc", "outside the directory")?;

    let point = fixture.branch(project, "try")?;
    write_files(&point, &[("sub/1", ""), ("sub/2", ""), ("sub/3", ""), ("sub/4", "")])?;
    fixture.command(["merge", "try", "1"]).within(point.join("sub")).ok()?;
    fixture.command(["merge", "try"]).args([point.join("sub/2"), sub.join("3")]).within("/").ok()?;
    has_names(&sub, &["1", "2", "3", "b"])?;
    fixture.finish()
}

fn trash(lab: &Lab) -> Check {
    let fixture = Fixture::new(lab)?;
    fixture.ok("snapshot auto project --every 15m --keep 7d")?;
    Tool::new("rm").arg("-rf").arg(&fixture.project).ok()?;
    let name = column(&fixture.json("snapshot ls")?, "name").concat();
    fixture.command(["snapshot", "restore", &name]).arg(fixture.project.join("sub")).ok()?;
    has_names(&fixture.project, &["sub"])?;
    let restored = fixture.json(&format!("snapshot restore {name}"))?;
    has_content(&fixture.project.join("a"), "one\n")?;
    has_content(&fixture.project.join("sub/b"), "two\n")?;
    ensure!(fixture.json(&format!("snapshot restore {name}"))?["undo"].is_null(), "restored twice");
    fixture.ok(&format!("snapshot restore {}", restored["undo"].as_str().unwrap_or_default()))?;
    has_names(&fixture.project, &["sub"])?;
    fixture.finish()
}

fn restore_around_mount(lab: &Lab) -> Check {
    let fixture = Fixture::new(lab)?;
    fixture.ok("snapshot create project old")?;
    fixture.ok("branch create project try --at project/try")?;
    write_files(&fixture.project, &[("a", "changed\n"), ("try/a", "in the branch\n")])?;
    fixture.ok("branch create project deep --at project/new/deep")?;
    fixture.refuses("snapshot restore old", "is mounted there")?;
    has_content(&fixture.project.join("a"), "changed\n")?;
    fixture.ok("branch rm deep")?;
    fixture.ok("snapshot restore old")?;
    has_content(&fixture.project.join("a"), "one\n")?;
    has_content(&fixture.project.join("try/a"), "in the branch\n")?;
    fixture.ok("branch rm try")?;
    fixture.finish()
}
