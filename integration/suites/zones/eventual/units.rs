//! What a merge does to repositories, and to the programs and databases that are in use.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read;

use rustix::fs::{FlockOperation, fcntl_lock};

use super::fixture::{converge, start};
use nexus_harness::failure::{Check, ensure, fail};
use nexus_harness::lab::Lab;

const GIT: &str = "export GIT_AUTHOR_NAME=a GIT_COMMITTER_NAME=a EMAIL=a@example.com; set -e";

pub fn repositories(lab: &Lab) -> Check {
    let (cluster, [alice, bob]) = start(lab)?;
    alice.run(&format!(
        "{GIT}; git init -qb main app; cd app; touch f g; git add .; git commit -qm base; git clone -q --bare --no-local . ../hub"
    ))?;
    converge(&[&alice, &bob])?;
    bob.disconnect()?;
    bob.run(&format!("{GIT}; cd app; echo new >f; git commit -qam offline; git push -q ../hub main"))?;
    alice.run(&format!(
        "{GIT}; touch -d 2001-01-01 app/g; git -C app status; git -C hub tag online; git -C hub gc -q"
    ))?;
    alice.sync()?;
    bob.reconnect()?;
    converge(&[&alice, &bob])?;

    let copy = alice.copy("hub", "")?;
    for (repository, expected) in [("app", "offline base"), ("hub", "base"), (&copy, "offline base")] {
        let log = alice.run(&format!("git -C {repository} fsck >&2 && git -C {repository} log --format=%s | xargs"))?;
        ensure!(log.trim() == expected, "{repository} has the commits {log:?}");
    }
    ensure!(alice.run("git -C app status --short")?.is_empty(), "the index is not the one of the commit");
    let conflicts = alice.conflicts()?;
    ensure!(conflicts.len() == 1, "expected a conflict over the bare repository alone: {conflicts:?}");
    cluster.finish()
}

/// Follows the guide's steps.
pub fn commits_on_both_sides(lab: &Lab) -> Check {
    let guide = include_str!("../../../../docs/guide/offline.md");
    let Some((steps, _)) = guide.split_once("```sh\n").and_then(|(_, rest)| rest.split_once("```")) else {
        fail!("the guide has no steps");
    };
    let (cluster, [alice, bob]) = start(lab)?;
    alice.run(&format!("{GIT}; git init -qb main; seq 9 >both; touch gone; git add .; git commit -qm base"))?;
    converge(&[&alice, &bob])?;
    bob.disconnect()?;
    bob.run(&format!("{GIT}; sed -i s/9/b/ both; rm gone; touch bob; git add -A; git commit -qm bob"))?;
    alice.run(&format!("{GIT}; sed -i s/1/a/ both; touch alice; git add -A; git commit -qm alice"))?;
    alice.run("touch staged; git add staged")?;
    alice.sync()?;
    bob.reconnect()?;
    converge(&[&alice, &bob])?;

    let steps = steps.replace(".git.conflict-bob-2030-01-02", &bob.copy(".git", "")?);
    bob.run(&format!("{GIT}; export HOME=$PWD/..; {steps}"))?;
    converge(&[&alice, &bob])?;
    let found = alice
        .run("git fsck >&2; (git status -s; git ls-files; git show HEAD:both; git log --format=%s | sort) | xargs")?;
    let expected = "alice bob both staged a 2 3 4 5 6 7 8 b Merge the offline commits alice base bob";
    ensure!(found.split_whitespace().collect::<BTreeSet<_>>() == expected.split(' ').collect(), "{found}");
    alice.has_no_conflicts()?;
    cluster.finish()
}

pub fn programs(lab: &Lab) -> Check {
    let (cluster, [alice, bob]) = start(lab)?;
    alice.run("for name in program source app.db app.db-wal; do echo old >$name; done; chmod +x program")?;
    converge(&[&alice, &bob])?;
    bob.disconnect()?;
    bob.run("for name in program app.db-wal output source; do echo new >$name; done; touch -d 2001-01-01 output")?;
    alice.run("echo code >built.o")?;
    let mut running = File::open(alice.path("program"))?;
    let database = File::open(alice.path("app.db"))?;
    fcntl_lock(&database, FlockOperation::LockShared)?;
    alice.sync()?;
    let running_offline = File::open(bob.path("program"))?;
    bob.zone(&["online"]).ok()?;
    bob.await_problem("program")?;
    drop(running_offline);
    bob.sync()?;

    alice.shows("program", "new\n")?;
    let mut text = String::new();
    running.read_to_string(&mut text)?;
    ensure!(text == "old\n", "the running program has become {text:?}");
    alice.shows("app.db-wal", "old\n")?;
    alice.shows(&alice.copy("app", ".db-wal")?, "new\n")?;
    alice.shows("source", "new\n")?;
    let time = |name| fs::metadata(alice.path(name))?.modified();
    ensure!(time("built.o")? < time("source")?, "a build would miss a change");
    ensure!(alice.run("date -r output +%F")?.trim() == "2001-01-01", "a time that a program has set has changed");
    drop((running, database));
    cluster.finish()
}
