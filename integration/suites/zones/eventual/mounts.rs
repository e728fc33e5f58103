//! The views, further mounts, clients and runs of a member that is offline.

use std::fs;

use super::fixture::{Member, converge, start};
use crate::zones::{Cluster, Node, TIMEOUT};
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::{Tool, wait_until};
use nexus_harness::{ports, status};

pub fn follow_offline_changes(lab: &Lab) -> Check {
    let (cluster, [alice, bob]) = start(lab)?;
    bob.run("mkdir -p granted/dir private; echo old >granted/dir/file")?;
    converge(&[&alice, &bob])?;
    let mount = &cluster.at(1)?.mount;
    let Some(outside) = mount.point().parent() else { fail!("the mount point has no parent") };
    let (view, further) = (outside.join("view"), outside.join("further"));
    let command = |words: &[&str]| Tool::new(&lab.binary).args(words);
    command(&["user", "add", "dave", "--mount"]).arg(mount.point()).ok()?;
    command(&["grant", "dave", "editor"]).arg(bob.path("granted")).ok()?;
    command(&["mount", "--as", "dave", "--data"]).arg(outside.join("data")).arg(&view).ok()?;
    command(&["mount", "--data"]).arg(outside.join("data")).arg(&further).ok()?;

    bob.disconnect()?;
    let (in_view, in_further) = (view.join("zone/granted/dir"), further.join("zone/granted/dir/file"));
    let working_directory = fs::File::open(&in_view)?;
    let reads_file = || {
        let flags = rustix::fs::OFlags::RDONLY;
        rustix::fs::openat(&working_directory, "file", flags, rustix::fs::Mode::empty()).is_ok()
    };
    ensure!(reads_file() && fs::read(&in_further)? == b"old\n", "the other mounts lack the file");
    Tool::shell("echo by-dave >draft && mv draft new").within(&in_view).ok().during("writing through the view")?;
    let log = command(&["log", "--user", "dave", "--mount"]).arg(mount.point()).ok()?;
    let is_logged = |op: &&str| log.lines().any(|line| line.contains(op) && line.contains("dir/draft"));
    ensure!(["create", "write", "rename"].iter().all(is_logged), "the log lacks offline changes:\n{log}");
    fs::write(&in_further, "new content\n").during("writing through a further mount")?;
    ensure!(fs::read(bob.path("granted/dir/file"))? == b"new content\n", "the first mount shows old content");
    ensure!(fs::read(in_view.join("file"))? == b"new content\n", "the view shows old content");
    bob.run("mv granted/dir private/")?;
    wait_until("the view has lost the directory", TIMEOUT, || Ok(!reads_file()))?;
    drop(working_directory);

    for point in [&view, &further] {
        command(&["umount"]).arg(point).ok()?;
    }
    bob.reconnect()?;
    converge(&[&alice, &bob])?;
    alice.shows("private/dir/file", "new content\n")?;
    alice.shows("private/dir/new", "by-dave\n")?;
    cluster.finish()
}

/// The other member of a zone of two goes away, and the first change after that is a remote client's.
pub fn clients_of_a_hub(lab: &Lab) -> Check {
    let address = ports::address()?;
    let hub = Node::customised(lab, "alice", |mount| mount.with_arguments(&["--serve", &address]))?;
    let mut cluster = Cluster::of(vec![hub, Node::new(lab, "bob")?], &["--mode", "eventual"])?;
    let [hub, laptop] = [cluster.at(0)?, cluster.at(1)?].map(|node| Member::new(lab, node.zone.clone()));
    laptop.zone(&["offline"]).ok().during("going offline right after the join")?;
    laptop.reconnect()?;
    let scratch = Scratch::new(&lab.scratch, "client")?;
    let (token, point) = (scratch.path().join("token"), scratch.path().join("mnt"));
    fs::write(&token, hub.on_mount(&["token", "create", "user:dave", "--mount"]).ok()?)?;
    hub.on_zone(&["grant", "dave", "editor"]).ok()?;
    hub.run("echo first >notes")?;
    converge(&[&hub, &laptop])?;
    let command = |words: &[&str]| Tool::new(&lab.binary).args(words);
    command(&["mount", "--server", &address, "--token-file"]).arg(&token).arg(&point).ok()?;

    let appended = cluster.at_mut(1).and_then(Node::stop).and_then(|()| {
        Tool::shell("echo second >>zone/notes && echo third >>zone/notes").within(&point).ok().during("appending")
    });
    command(&["umount"]).arg(&point).ok()?;
    appended?;
    hub.shows("notes", "first\nsecond\nthird\n")?;
    let log = hub.on_mount(&["log", "--user", "dave", "--op", "write", "--mount"]).ok()?;
    ensure!(log.contains("zone/notes"), "the log lacks the client's changes:\n{log}");
    cluster.at_mut(1)?.mount.start()?;
    converge(&[&hub, &laptop])?;
    laptop.shows("notes", "first\nsecond\nthird\n")?;
    cluster.finish()
}

/// A run goes on while its member is offline. `diff`, a trigger and `undo` all account for what it did.
pub fn run_goes_on(lab: &Lab) -> Check {
    let (cluster, [alice, bob]) = start(lab)?;
    bob.run(&format!(
        "mkdir inbox ../out; echo old >file; {nexus} snapshot create . before
         {nexus} trigger add arrivals --on closed --path \"$PWD/inbox/*\" --read inbox --write ../out -- true",
        nexus = lab.binary.display()
    ))?;
    converge(&[&alice, &bob])?;
    // A close that is still to be recorded when the member returns would fire the trigger beside the merge.
    bob.run(&format!(
        "await_closes() {{
             until {nexus} metrics .. | grep '^nexus_audit_unclosed_files.* 0$' >/dev/null; do sleep 0.05; done
         }}
         {nexus} run --agent helper --write . -- sh -c \
             'touch ready; until test -e go; do sleep 0.05; done; echo new >file && echo new >inbox/one' &
         until test -e ready; do sleep 0.05; done
         await_closes; {nexus} zone offline zone --mount ..; touch go; wait $!; await_closes",
        nexus = lab.binary.display()
    ))?;
    let late = format!("{} run --agent late --write . -- sh -c 'echo late >late' 2>&1", lab.binary.display());
    bob.run(&format!("{late} | grep 'is offline, so undo cannot' >/dev/null; grep -q late late"))?;
    let diff = bob.on_mount(&["diff", "before", "--name-status", "--mount"]).ok()?;
    ensure!(diff.contains("file") && diff.contains("inbox/one"), "diff lacks offline changes:\n{diff}");

    bob.reconnect()?;
    alice.shows("inbox/one", "new\n")?;
    let undone = bob.on_mount(&["undo", "--agent", "helper", "--mount"]).run()?;
    ensure!(format!("{}{}", undone.out, undone.err).contains("was offline is not undone"), "{undone:?}");
    let undone = bob.on_mount(&["undo", "--agent", "late", "--mount"]).run()?;
    ensure!(format!("{}{}", undone.out, undone.err).contains("was offline when its run began"), "{undone:?}");
    // Jobs are added in the order of their events, so a second job for the first file would precede this one's.
    bob.run("echo new >inbox/two")?;
    let mut jobs = String::new();
    wait_until("the second file has its job", TIMEOUT, || {
        jobs = bob.on_mount(&["job", "ls", "--json", "--mount"]).ok()?;
        Ok(jobs.contains("inbox/two"))
    })?;
    let count = status::parse::<Vec<serde_json::Value>>(&jobs)?.len();
    ensure!(count == 2, "{count} jobs for two files: {jobs}");
    cluster.finish()
}
