//! What a merge does to repositories, and to the programs and databases that are in use.

use std::fs::{self, File};
use std::io::Read;

use rustix::fs::{FlockOperation, fcntl_lock};

use super::fixture::{converge, start};
use nexus_harness::failure::{Check, ensure};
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

pub fn programs(lab: &Lab) -> Check {
    let (cluster, [alice, bob]) = start(lab)?;
    alice.run("for name in program source app.db app.db-wal; do echo old >$name; done; chmod +x program")?;
    converge(&[&alice, &bob])?;
    bob.disconnect()?;
    bob.run("for name in program app.db-wal output source; do echo new >$name; done; touch -d 2001-01-01 output")?;
    alice.run("touch built")?;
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
    ensure!(time("built")? < time("output")? && time("output")? < time("source")?, "a build would miss a change");
    drop((running, database));
    cluster.finish()
}
