//! The guarantees of `zone_commit=close`.
//!
//! Alice writes, and Bob competes with her. Carol's reads are relaxed, so she sees what is committed without recalling
//! anything. No case starts a program while it has deferred changes, since the child would close its copy of the file.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::sync::atomic::{AtomicU64, Ordering};

use nexus_harness::case::Case;
use nexus_harness::close::close;
use nexus_harness::failure::{Check, ensure, fail};
use nexus_harness::lab::{CLOSE, Lab};
use nexus_harness::mount::signal;
use nexus_harness::tool::{Tool, wait_until};
use nexus_harness::transport::Transport;
use rustix::fs::FlockOperation;
use rustix::process::Signal;

use super::write_behind::entries;
use crate::zones::absences::await_rejected;
use crate::zones::{Cluster, Node, TIMEOUT, errno, expect};

const TEXT: &[u8] = b"the saved text\n";

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("close: an extracted or rewritten file takes one log entry, and so does each other call", one_entry),
        Case::new("close: a closed file survives the loss of its machine", |lab| machine_lost(lab, "strong")),
        Case::new("close: a closed file survives in a fast zone too", |lab| machine_lost(lab, "fast")).long(),
        Case::new("close: after a revocation close and fsync fail, and the changes are kept", revoked),
        Case::new("close: a recall, a lock and the size bound commit early", early),
        Case::new("close: rename, unlink, mkdir and chmod survive the suspension of their node", synchronous).long(),
        Case::new("close: without a quorum close and mkdir fail", without_quorum).long(),
        Case::new("close: a file that stays open commits after a while", left_open).long(),
    ]
}

fn start(lab: &Lab, mode: &str) -> Check<Cluster> {
    start_on(lab, mode, None)
}

fn start_on(lab: &Lab, mode: &str, transport: Option<Transport>) -> Check<Cluster> {
    let members = [("alice", CLOSE), ("bob", CLOSE), ("carol", "consistency=relaxed")];
    let nodes = members.map(|(name, options)| {
        Node::customised(lab, name, |mount| mount.with_options(options).with_transport(transport))
    });
    Cluster::of(nodes.into_iter().collect::<Check<_>>()?, &["--mode", mode])
}

fn remount(node: &Node, options: &str) -> Check {
    node.mount.program().args(["mount", "-o", &format!("remount,{options}")]).arg(node.mount.point()).ok().map(drop)
}

/// A new file with [`TEXT`], which is still open.
struct Deferred {
    name: String,
    file: File,
}

/// Creates files until one is created under a delegation, as its name in the intent journal shows.
fn defer(node: &Node) -> Check<Deferred> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let mut found = None;
    wait_until("a creation is deferred", TIMEOUT, || {
        let name = format!("file{:06}", NEXT.fetch_add(1, Ordering::Relaxed));
        let mut file = File::create_new(node.path(&name))?;
        file.write_all(TEXT)?;
        for zone in fs::read_dir(node.mount.data().join("zones"))? {
            let dir = zone?.path();
            let journal = ["answered.0", "answered.1"].map(|half| fs::read(dir.join(half)).unwrap_or_default());
            if String::from_utf8_lossy(&journal.concat()).contains(&name) {
                found = Some(Deferred { name, file });
                return Ok(true);
            }
        }
        Ok(false)
    })?;
    let Some(found) = found else { fail!("nothing was deferred") };
    Ok(found)
}

fn while_suspended<T>(node: &Node, work: impl FnOnce() -> Check<T>) -> Check<T> {
    let pid = node.mount.pid()?;
    signal(pid, Signal::STOP)?;
    let result = work();
    signal(pid, Signal::CONT)?;
    result
}

/// Checks that a change reaches Carol without any further help from Alice.
fn check_committed(cluster: &Cluster, what: &str, has_arrived: impl Fn(&Node) -> bool) -> Check {
    while_suspended(cluster.at(0)?, || {
        wait_until(&format!("{what} arrives"), TIMEOUT, || Ok(has_arrived(cluster.at(2)?)))
    })
}

fn size(node: &Node, name: &str) -> usize {
    fs::metadata(node.path(name)).map_or(0, |metadata| metadata.len() as usize)
}

fn one_entry(lab: &Lab) -> Check {
    const FILES: u64 = 100;
    let cluster = start(lab, "strong")?;
    let alice = cluster.at(0)?;
    Tool::shell(&format!(
        "mkdir source && for n in $(seq {FILES}); do echo $n > source/$n; done && \
         tar --owner=7 --group=7 --mode=644 --mtime=2001-02-03 -cf files.tar source"
    ))
    .within(alice.mount.point())
    .ok()?;
    let count = |script: &str| -> Check<u64> {
        let before = entries(alice)?;
        Tool::shell(script).within(&alice.zone).ok()?;
        let used = entries(alice)? - before;
        println!("    {script}: {used} entries");
        Ok(used)
    };
    cluster.await_quiescence()?;
    // The first few files earn the delegation.
    for script in ["tar -xf ../files.tar", "cp ../source/* source"] {
        let used = count(script)?;
        ensure!(used >= FILES, "{script}: only {used} entries");
        ensure!(used < FILES * 3 / 2, "{script}: {used} entries");
    }
    for number in 1..=FILES {
        let path = cluster.at(1)?.path(&format!("source/{number}"));
        expect(&path, format!("{number}\n").as_bytes())?;
        let metadata = fs::metadata(&path)?;
        ensure!(metadata.uid() == 7 && metadata.mode() & 0o777 == 0o644, "{metadata:?}");
    }
    // A call that returned early would share an entry with the next. The new files keep the delegation in use.
    let used = count("for n in $(seq 30); do : > a && chmod 600 a && mkdir d$n && mv a b && rm b; done")?;
    ensure!(used >= 30 * 5, "only {used} entries for calls that are synchronous");
    remount(alice, "zone_commit=sync")?;
    let used = count("mkdir sync && tar -C sync -xf ../files.tar $(seq -f source/%g 20)")?;
    ensure!(used >= 4 * 20, "only {used} entries with zone_commit=sync");
    remount(alice, CLOSE)?;
    close(defer(alice)?.file)?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

fn machine_lost(lab: &Lab, mode: &str) -> Check {
    let mut cluster = start(lab, mode)?;
    let Deferred { name, file } = defer(cluster.at(0)?)?;
    file.set_permissions(Permissions::from_mode(0o604))?;
    close(file)?;
    cluster.nodes.remove(0).mount.kill()?;
    for node in &cluster.nodes {
        wait_until("the file is there", TIMEOUT, || Ok(node.path(&name).exists()))?;
        expect(&node.path(&name), TEXT)?;
        ensure!(fs::metadata(node.path(&name))?.mode() & 0o777 == 0o604, "the mode is lost");
    }
    cluster.finish()
}

/// Alice rewrites one file and creates another exclusively. While she is suspended, Bob takes the new file's name.
fn revoked(lab: &Lab) -> Check {
    // Only this transport can restart.
    let cluster = start_on(lab, "strong", Some(Transport::Device))?;
    let [alice, bob, _] = cluster.nodes.as_slice() else { fail!("three nodes") };
    // Background work, such as sealing a segment, may commit the changes before Alice is suspended.
    for _ in 0..10 {
        let Deferred { name: old, file } = defer(alice)?;
        close(file)?;
        let mut rewritten = File::create(alice.path(&old))?;
        rewritten.write_all(b"new")?;
        let Deferred { name: new, file: created } = defer(alice)?;
        let is_uncommitted = while_suspended(alice, || match File::create_new(bob.path(&new)) {
            Ok(file) => Ok(close(file).and_then(|()| fs::read(bob.path(&old)))? == TEXT),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
            Err(error) => Err(error.into()),
        })?;
        if !is_uncommitted {
            continue;
        }
        ensure!(errno(close(created)) == Some(libc::EIO), "both exclusive creates have succeeded");
        ensure!(errno(rewritten.sync_all()) == Some(libc::EIO), "fsync has not failed");
        ensure!(errno(rewritten.write_all(b"more")) == Some(libc::EIO), "a write went into the old version");
        let inherited = rewritten.try_clone()?;
        ensure!(errno(close(rewritten)) == Some(libc::EIO), "close has not failed");
        expect(&await_rejected(alice, &old)?, b"new")?;
        expect(&await_rejected(alice, &new)?, TEXT)?;
        for node in [alice, bob] {
            expect(&node.path(&old), TEXT)?;
            expect(&node.path(&new), b"")?;
        }
        let mut again = File::create(alice.path(&old))?;
        again.write_all(b"again")?;
        again.sync_all()?;
        close(again)?;
        ensure!(errno(inherited.set_len(1)) == Some(libc::EIO), "the rejected handle has cut the new version");
        alice.refuses("restart .", "has rejected is still open")?;
        drop(inherited);
        expect(&bob.path(&old), b"again")?;
        cluster.agree(TIMEOUT)?;
        return cluster.finish();
    }
    fail!("the changes always committed in time")
}

fn early(lab: &Lab) -> Check {
    let cluster = start(lab, "strong")?;
    let [alice, bob, _] = cluster.nodes.as_slice() else { fail!("three nodes") };

    let Deferred { name, file } = defer(alice)?;
    rustix::fs::flock(&file, FlockOperation::LockExclusive)?;
    check_committed(&cluster, "the locked file", |carol| size(carol, &name) == TEXT.len())?;
    close(file)?;

    // This is more than the buffer, the queue and a round in flight can hold together.
    let Deferred { name, mut file } = defer(alice)?;
    file.write_all(&vec![7; 96 << 20])?;
    check_committed(&cluster, "the start of the large file", |carol| size(carol, &name) >= 16 << 20)?;
    close(file)?;

    let Deferred { name, mut file } = defer(alice)?;
    let second = errno(File::create_new(bob.path(&name)).map(drop));
    ensure!(second == Some(libc::EEXIST), "a second exclusive create returned {second:?}");
    file.write_all(TEXT)?;
    close(file)?;
    expect(&bob.path(&name), &TEXT.repeat(2))?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

fn synchronous(lab: &Lab) -> Check {
    let cluster = start(lab, "strong")?;
    let alice = cluster.at(0)?;
    let closed_file = || -> Check<String> {
        let Deferred { name, file } = defer(alice)?;
        close(file)?;
        wait_until("the file arrives", TIMEOUT, || Ok(cluster.at(2)?.path(&name).exists()))?;
        Ok(name)
    };

    // The new name must not arrive without the content.
    let Deferred { name, file } = defer(alice)?;
    file.set_permissions(Permissions::from_mode(0o600))?;
    fs::rename(alice.path(&name), alice.path("renamed"))?;
    check_committed(&cluster, "the rename", |carol| size(carol, "renamed") == TEXT.len())?;
    close(file)?;

    let name = closed_file()?;
    fs::remove_file(alice.path(&name))?;
    check_committed(&cluster, "the unlink", |carol| !carol.path(&name).exists())?;

    closed_file()?;
    fs::create_dir(alice.path("directory"))?;
    check_committed(&cluster, "the directory", |carol| carol.path("directory").exists())?;

    let name = closed_file()?;
    fs::set_permissions(alice.path(&name), Permissions::from_mode(0o604))?;
    check_committed(&cluster, "the mode", |carol| {
        fs::metadata(carol.path(&name)).is_ok_and(|it| it.mode() & 0o777 == 0o604)
    })?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

fn without_quorum(lab: &Lab) -> Check {
    let cluster = start(lab, "strong")?;
    let [alice, bob, carol] = cluster.nodes.as_slice() else { fail!("three nodes") };
    remount(alice, "zone_timeout=3")?;
    let Deferred { name, file } = defer(alice)?;
    file.set_permissions(Permissions::from_mode(0o600))?;
    let calls = || Ok([errno(fs::create_dir(alice.path("directory"))), errno(close(file))]);
    let errors = while_suspended(bob, || while_suspended(carol, calls))?;
    ensure!(errors == [Some(libc::EIO); 2], "mkdir and close returned {errors:?}");
    wait_until("the file commits after all", TIMEOUT, || Ok(size(carol, &name) == TEXT.len()))?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

fn left_open(lab: &Lab) -> Check {
    let cluster = start(lab, "strong")?;
    let Deferred { name, file } = defer(cluster.at(0)?)?;
    wait_until("the file commits", TIMEOUT, || Ok(size(cluster.at(2)?, &name) == TEXT.len()))?;
    close(file)?;
    cluster.finish()
}
