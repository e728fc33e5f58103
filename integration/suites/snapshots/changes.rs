//! The diff, merge and restore commands: their output, their PATH arguments and their bad input.
#![expect(clippy::indexing_slicing, reason = "reading a missing index of a JSON value gives null")]

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::status;
use nexus_harness::tool::Tool;
use serde_json::{Value, json};

use super::fixture::{Fixture, column, has_content, has_names, write_files};

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("diff prints names, counts and JSON", summaries),
        Case::new("diff prints an exact patch, and escapes it on a terminal", patch),
        Case::new("a PATH counts from the current directory or from the top", paths),
        Case::new("merge lists its conflicts and exits with 1", conflicts),
        Case::new("automatic snapshots bring files back after rm -rf", trash),
        Case::new("a restore leaves a branch mounted inside the directory alone", restore_around_mount),
    ]
}

fn prints(fixture: &Fixture, line: &str, expected: &str) -> Check {
    let output = fixture.ok(line)?;
    ensure!(output == expected, "{line} printed {output:?}, not {expected:?}");
    Ok(())
}

fn summaries(lab: &Lab) -> Check {
    let fixture = Fixture::new(lab)?;
    write_files(&fixture.project, &[(".gitignore", "*.o\n")])?;
    fixture.ok("snapshot create project old")?;
    write_files(&fixture.project, &[("a", "one\nmore\n"), ("x.o", "built\n")])?;
    fs::rename(fixture.project.join("sub/b"), fixture.project.join("c"))?;
    prints(&fixture, "diff old --name-status", "M\ta\nR\tsub/b\tc\n")?;
    prints(&fixture, "diff old --name-status --all --exclude a", "R\tsub/b\tc\nA\tx.o\n")?;
    prints(&fixture, "diff old --stat -- a", " a | 1 +\n 1 path changed, 1 insertion(+), 0 deletions(-)\n")?;
    ensure!(fixture.command(["diff", "old"]).run()?.err.contains("left out 1 path: x.o"), "no word of x.o");

    fixture.ok("snapshot create project new")?;
    fs::write(fixture.project.join(OsStr::from_bytes(b"\xff\n")), "")?;
    prints(&fixture, "diff new --name-status", "A\t\\xff\\n\n")?;
    ensure!(fixture.json("diff new")?["changes"][0]["path"] == json!([255, 10]), "the name is mangled");
    let named = fixture.command(["diff", "new", "--name-status", "--"]).arg(OsStr::from_bytes(b"\xff\n")).ok()?;
    ensure!(named.starts_with('A'), "a PATH that is not UTF-8 selects nothing");
    let between = fixture.json("diff old project/.snapshots/new")?;
    let modified = json!({ "status": "modified", "path": "a", "kind": "file", "added_lines": 1, "deleted_lines": 0 });
    ensure!(between["changes"][0] == modified && between["left_out"] == json!(["x.o"]), "{between}");
    ensure!(column(&between["changes"], "old_path") == ["sub/b"], "{between}");
    for line in ["diff unknown", "diff old unknown", "diff unknown -- a", "merge unknown", "snapshot restore unknown"] {
        fixture.refuses(line, "unknown")?;
    }
    fixture.finish()
}

fn patch(lab: &Lab) -> Check {
    let fixture = Fixture::new(lab)?;
    let point = fixture.branch(&fixture.project, "try")?;
    // Longer than one part of the control protocol.
    fs::write(point.join("long"), "a line of text\n".repeat(50_000))?;
    fs::write(point.join("a"), b"\x1b[2J\xff\tone\r\n")?;
    let shell = |script| Tool::shell(script).env("NEXUS", &lab.binary).within(&fixture.root).ok();
    shell(r#"cp -a project ../copy; "$NEXUS" diff try >../patch; cd ../copy; git apply ../patch; diff -r . ../try"#)?;
    let shown = shell(r#"script -qec '"$NEXUS" diff try -- a' /dev/null"#)?;
    // The progress line comes first, and has escape sequences of its own.
    let patch = shown.split_once("diff --git").map_or("", |(_, patch)| patch);
    ensure!(patch.contains("+\\x1b[2J\\xff\tone\\r") && !patch.contains('\x1b'), "{shown:?}");
    let cut = shell(r#"{ "$NEXUS" diff try || echo "status $?" >&3; } 3>../status | head -c 4; cat ../status"#)?;
    ensure!(cut == "diffstatus 141\n", "a closed pipe gave {cut:?}");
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

fn conflicts(lab: &Lab) -> Check {
    let fixture = Fixture::new(lab)?;
    let points = [fixture.branch(&fixture.project, "first")?, fixture.branch(&fixture.project, "second")?];
    points.iter().try_for_each(|point| write_files(point, &[("a", "theirs\n"), ("new", "new\n")]))?;
    prints(&fixture, "merge first --dry-run", "M\ta\nA\tnew\nwould merge 2 changes from first\n")?;
    write_files(&fixture.project, &[("a", "ours\n")])?;
    let ended = fixture.command(["merge", "first"]).run()?;
    ensure!(ended.code == 1 && ended.out == "conflict\ta\tboth changed\n", "{ended:?}");
    let ended = fixture.command(["merge", "first", "--json"]).run()?;
    let report: Value = status::parse(&ended.out)?;
    ensure!(
        ended.code == 1 && report["merged"] == false && report["conflicts"][0]["kind"] == "both_changed",
        "{report}"
    );
    has_names(&fixture.project, &["a", "sub"])?;

    let report = fixture.json("merge first --ours")?;
    ensure!(report["merged"] == true && column(&report["resolved"], "path") == ["a"], "{report}");
    has_content(&fixture.project.join("a"), "ours\n")?;
    has_content(&fixture.project.join("new"), "new\n")?;
    fixture.ok("merge second --theirs")?;
    has_content(&fixture.project.join("a"), "theirs\n")?;
    prints(&fixture, "merge second", "nothing to merge from second; --again repeats earlier merges\n")?;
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
