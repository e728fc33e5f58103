//! Large merges and restores: their cost, their interruption, and crashes between their batches.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use nexus_harness::case::{Case, Invariant};
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::tool::Tool;

use super::fixture::{Fixture, has_content};

/// Enough files for several batches.
const FILES: u32 = 700;
const FAILPOINT: &str = "NEXUS_FAILPOINT";

pub fn cases() -> Vec<Case> {
    let cases = [
        Case::new("large changes take linear time, show progress and can be interrupted", scale),
        Case::new("a crash before a large merge commits leaves nothing of it", |lab| {
            crash(lab, &Crash { failpoint: "patch.stored:2", is_into_branch: false, is_committed: false })
        }),
        Case::new("a crash between the batches of a merge is finished at the next mount", |lab| {
            crash(lab, &Crash { failpoint: "patch.applied:1", is_into_branch: false, is_committed: true })
        })
        .proves(Invariant(18)),
        Case::new("a crash between the batches of a merge into a branch is finished too", |lab| {
            crash(lab, &Crash { failpoint: "patch.applied:2", is_into_branch: true, is_committed: true })
        })
        .long(),
    ];
    cases.map(Case::early).into()
}

fn scale(lab: &Lab) -> Check {
    let fixture = Fixture::new(lab)?;
    let tool = Tool::python(include_str!("size.py")).arg(&lab.binary).arg(fixture.scratch.path());
    let tool = tool.arg(fixture.mount.pid()?.to_string()).arg(lab.shorten("750", "1500"));
    let output = tool.within(&fixture.root).timeout_s(600).ok()?;
    output.lines().for_each(|line| println!("        {line}"));
    fixture.finish()
}

struct Crash {
    failpoint: &'static str,
    is_into_branch: bool,
    is_committed: bool,
}

fn crash(lab: &Lab, crash: &Crash) -> Check {
    let mut fixture = Fixture::with(lab, |mount| mount.with_variable(FAILPOINT, crash.failpoint))?;
    let mut target = fixture.project.clone();
    if crash.is_into_branch {
        target = fixture.outside("parent");
        fixture.mount.add_branch(Some(&fixture.project), "parent", &target)?;
    }
    fs::create_dir(target.join("old"))?;
    (0..FILES).try_for_each(|number| fs::write(target.join(format!("old/{number}")), "old"))?;
    // Its merged text is in a file without a name, which must outlive the crash. It is in one of the last batches.
    fs::write(target.join("text"), "1\n2\n3\n")?;
    let branch = fixture.outside("edit");
    fixture.mount.add_branch(Some(&target), "edit", &branch)?;
    fs::remove_dir_all(branch.join("old"))?;
    fs::create_dir(branch.join("new"))?;
    (0..2 * FILES).try_for_each(|number| fs::write(branch.join(format!("new/{number}")), format!("new {number}")))?;
    fs::write(branch.join("text"), "1\n2\ntheirs\n")?;
    fs::write(target.join("later"), "ours\n2\n3\n")?;
    fs::rename(target.join("later"), target.join("text"))?;

    let beside = fixture.root.join("beside");
    fs::create_dir(&beside)?;
    let is_over = AtomicBool::new(false);
    let mut written = 0;
    let ended = thread::scope(|scope| {
        // Changes outside the merged directory land between its batches, and must survive too.
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) && fs::write(beside.join(format!("{written}")), "kept").is_ok() {
                written += 1;
                thread::sleep(Duration::from_millis(20));
            }
        });
        let ended = fixture.command(["merge", "edit"]).run();
        is_over.store(true, Ordering::Relaxed);
        ended
    })?;
    ensure!(ended.code != 0, "the merge did not reach {}: {ended:?}", crash.failpoint);
    fixture.mount.kill()?;
    fixture.mount.fsck()?;
    fixture.mount.remove_variable(FAILPOINT);
    fixture.mount.start()?;
    fixture.ok("gc")?;
    if crash.is_into_branch {
        fixture.mount.add_branch(None, "parent", &target)?;
    }
    has_version(&target, crash.is_committed).during("after the crash")?;
    (0..written).try_for_each(|number: u32| has_content(&beside.join(format!("{number}")), "kept"))?;
    fixture.ok("merge edit")?;
    fixture.ok("branch rm edit")?;
    fixture.ok("gc")?;
    has_version(&target, true).during("after the next merge")?;
    fixture.mount.stop()?;
    fixture.mount.fsck()
}

/// Checks that a directory has all changes of the branch, or none.
fn has_version(dir: &Path, is_merged: bool) -> Check {
    ensure!(dir.join("new").exists() == is_merged && dir.join("old").exists() != is_merged, "the merge is partial");
    if !is_merged {
        (0..FILES).try_for_each(|number| has_content(&dir.join(format!("old/{number}")), "old"))?;
        return has_content(&dir.join("text"), "ours\n2\n3\n");
    }
    (0..2 * FILES).try_for_each(|number| has_content(&dir.join(format!("new/{number}")), &format!("new {number}")))?;
    has_content(&dir.join("text"), "ours\n2\ntheirs\n")
}
