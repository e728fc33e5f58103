//! SIGKILL of the daemon during merges and restores, each of which must be done entirely or not at all.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::thread;
use std::time::Instant;

use nexus_harness::case::{Case, Invariant};
use nexus_harness::failure::{Check, During, Stop, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::signal;
use rustix::process::Signal;

use super::fixture::Fixture;

/// Enough files for the patch to be staged in several log records.
const FILES: u32 = 600;
/// The number of kills during each of the two commands.
const KILLS: u32 = 2;

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("a merge or restore is all or nothing when the daemon is killed", kills)
            .proves(Invariant(10))
            .early(),
    ]
}

fn kills(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let dir = fixture.root.join("many");
    fs::create_dir(&dir)?;
    (0..FILES).try_for_each(|number| fs::write(dir.join(name("old", number)), "old"))?;
    fixture.ok("snapshot create many old")?;
    let point = fixture.outside("edit");
    fixture.mount.add_branch(Some(&dir), "edit", &point)?;
    rewrite(&point)?;
    let began = Instant::now();
    fixture.ok("merge edit")?;
    let duration = began.elapsed();

    let kills = lab.scale(KILLS, 40);
    for round in 0..kills {
        for (line, before, after) in
            [("snapshot restore old", "new", "old"), (&*format!("merge try{round}"), "old", "new")]
        {
            if after == "new" {
                let point = fixture.outside(&format!("try{round}"));
                fixture.mount.add_branch(Some(&dir), &format!("try{round}"), &point)?;
                rewrite(&point)?;
            }
            let (command, pid) = (fixture.command(line.split(' ')), fixture.mount.pid()?);
            let running = thread::spawn(|| command.run());
            thread::sleep(duration * (round + 1) / kills);
            signal(pid, Signal::KILL)?;
            let ended = running.join().map_err(|_| Stop::Failed("a thread panicked".to_owned()))??;
            fixture.mount.kill()?;
            fixture.mount.fsck()?;
            fixture.mount.start()?;
            let found = version(&dir).during(line)?;
            println!("        {line}: exit code {}, {found} files", ended.code);
            ensure!(found == after || found == before && ended.code != 0, "{line} succeeded, and was lost");
            fixture.ok(line)?;
            ensure!(version(&dir)? == after, "repeating {line} did not complete it");
        }
    }
    ensure!(version(&dir.join(".snapshots/old"))? == "old", "a snapshot has changed");
    fixture.finish()
}

fn name(version: &str, number: u32) -> String {
    format!("{version}-{number:0200}")
}

/// Renames and rewrites every file.
fn rewrite(dir: &Path) -> Check {
    for number in 0..FILES {
        fs::rename(dir.join(name("old", number)), dir.join(name("new", number)))?;
        fs::write(dir.join(name("new", number)), "new")?;
    }
    Ok(())
}

/// Returns the version that the names and the content of all files have.
fn version(dir: &Path) -> Check<String> {
    let (mut versions, mut count) = (BTreeSet::new(), 0);
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        versions
            .extend([entry.file_name().to_string_lossy().chars().take(3).collect(), fs::read_to_string(entry.path())?]);
        count += 1;
    }
    ensure!(count == FILES && versions.len() == 1, "{count} files have the versions {versions:?}");
    Ok(versions.into_iter().collect())
}
