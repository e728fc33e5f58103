//! Work while the bucket is out of reach.

use std::fs;
use std::io::ErrorKind;

use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::mount::signal;
use nexus_harness::tool::{Tool, wait_until};
use rustix::process::Signal;

use super::files::{FILE_BYTES, SMALL_BYTES, TestFile, find, local_copies, verify_all, write};
use super::fixture::{Bucket, await_condition, await_health, await_store, flush, store_status};
use crate::zones::{Node, TIMEOUT, expect};

const BACKLOG_BYTES: usize = 4 << 20;

pub fn bound(lab: &Lab) -> Check {
    let mut bucket = Bucket::start(lab)?;
    let node = |name| bucket.customised_node(name, |mount| mount.with_options(&format!("backlog={BACKLOG_BYTES}")));
    let cluster = bucket.share(vec![node("alice")?, node("bob")?], "")?;
    let [alice, bob] = cluster.nodes.as_slice() else { fail!("two nodes") };
    bucket.server.stop()?;
    let mut files = Vec::new();
    loop {
        let file = TestFile::new(&format!("file-{}", files.len()));
        match file.write(&bob.zone) {
            Ok(()) => files.push(file),
            Err(error) if error.kind() == ErrorKind::StorageFull => break,
            Err(error) => fail!("writing {}: {error}", file.name),
        }
        ensure!(files.len() * FILE_BYTES <= 2 * BACKLOG_BYTES, "the backlog has no bound: {:?}", store_status(bob));
    }
    let written = files.len() * FILE_BYTES;
    ensure!(written >= BACKLOG_BYTES / 2, "writes fail after {written} bytes");
    await_condition(bob, "store_unreachable")?;
    await_store(bob, "the backlog, its bound and its cause are reported", |store| {
        let is_counted = store.pending_bytes >= written as u64;
        is_counted && store.backlog_limit_bytes == BACKLOG_BYTES as u64 && store.problem.is_some()
    })?;
    for file in &files {
        ensure!(!local_copies(alice, file)?.is_empty(), "{} has no replica", file.name);
    }
    verify_all(alice, &files)?;
    TestFile::new("private").write(bob.mount.point()).during("writing outside the zone")?;

    // One fast write is buffered before it commits, and must not pass the bound either.
    let written = TestFile::sized("fast", 4 * BACKLOG_BYTES).write(&alice.zone);
    ensure!(written.is_err_and(|error| error.kind() == ErrorKind::StorageFull), "one large write gives no ENOSPC");
    let kept = fs::metadata(alice.path("fast"))?.len();
    ensure!(kept <= BACKLOG_BYTES as u64 * 3 / 2, "one write has taken {kept} bytes of the backlog");

    bucket.server.resume()?;
    await_store(bob, "the backlog is uploaded", |store| store.pending_bytes == 0)?;
    // While uploads make progress, a write waits at the bound.
    let large = TestFile::sized("large", 2 * BACKLOG_BYTES);
    large.write(&bob.zone).during("writing more than the bound")?;
    files.push(large);
    flush(bob)?;
    await_health(&cluster)?;
    cluster.finish()?;
    verify_all(&bucket.restore("")?, &files)
}

pub fn absent_writer(lab: &Lab) -> Check {
    let mut bucket = Bucket::start(lab)?;
    let mut cluster = bucket.zone(3, "")?;
    bucket.server.stop()?;
    let file = write(cluster.at(2)?, "file")?;
    cluster.at_mut(2)?.mount.kill()?;
    ensure!(cluster.at(0)?.command("flush --mount .").run()?.code != 0, "flush succeeds without the bucket");
    // A member also starts without the bucket.
    cluster.at_mut(1)?.stop()?;
    cluster.at_mut(1)?.start_again()?;
    file.verify(&cluster.at(1)?.zone)?;
    bucket.server.resume()?;
    await_store(cluster.at(0)?, "all is uploaded", |store| store.pending_bytes == 0)?;
    cluster.at_mut(2)?.start_again()?;
    flush(cluster.at(2)?)?;
    let stored = bucket.content_bytes()?;
    ensure!(stored < 2 * FILE_BYTES as u64, "the writer has uploaded the file again: {stored} bytes");
    await_health(&cluster)?;
    cluster.finish()?;
    file.verify(&bucket.restore("")?.zone)
}

/// Waits until a node's cache has all of a file, without reading the file.
fn await_cached(node: &Node, file: &TestFile) -> Check {
    let cache = node.mount.data().join("zone-cache");
    let bytes = file.bytes();
    for sample in bytes.chunks(8).step_by(SMALL_BYTES / 8).chain(bytes.rchunks(8).take(1)) {
        wait_until(&format!("{} is cached", file.name), TIMEOUT, || Ok(!find(&cache, sample)?.is_empty()))?;
    }
    Ok(())
}

pub fn late_fetch(lab: &Lab) -> Check {
    let mut bucket = Bucket::start(lab)?;
    let cluster = bucket.zone(3, "--mode eventual")?;
    let [alice, bob, carol] = cluster.nodes.as_slice() else { fail!("three nodes") };
    let other = write(alice, "other")?;
    flush(alice)?;
    bob.ok("zone store zone --revoke")?;
    bucket.server.stop()?;
    let own = write(bob, "own")?;
    bob.ok("zone sync --wait --timeout 120s")?;
    // The writer learns of the upload when nobody can supply the objects.
    signal(bob.mount.pid()?, Signal::STOP)?;
    bucket.server.resume()?;
    await_store(alice, "all is uploaded", |store| store.pending_bytes == 0)?;
    alice.ok("evict zone")?;
    carol.ok("evict zone")?;
    bucket.server.stop()?;
    signal(bob.mount.pid()?, Signal::CONT)?;
    await_store(bob, "the writer knows of the upload", |store| store.pending_bytes == 0)?;
    ensure!(fs::read(bob.path(&other.name)).is_err(), "an evicted file is readable without the bucket");
    bucket.server.resume()?;
    await_cached(bob, &own)?;
    cluster.finish()
}

pub fn offline(lab: &Lab) -> Check {
    let mut bucket = Bucket::start(lab)?;
    let mut cluster = bucket.zone(3, "--mode eventual --keep-backups 0")?;
    let [alice, bob, _] = cluster.nodes.as_slice() else { fail!("three nodes") };
    let sync = "zone sync --wait --timeout 120s";
    fs::create_dir(alice.path("pinned"))?;
    let mut files = vec![write(alice, "pinned/old")?];
    let in_base = write(alice, "in-base")?;
    alice.ok(sync)?;
    flush(alice)?;
    bob.ok(sync)?;
    bob.ok("zone pin zone/pinned")?;
    // A pin must follow content from its writer's segments into the objects.
    files.push(write(alice, "pinned/new")?);
    files.push(write(bob, "pinned/own")?);
    alice.ok(sync)?;
    flush(bob)?;
    bob.ok(sync)?;
    for file in &files {
        let replicas = bob.mount.data().join("mirror");
        let what = format!("{} is kept for the pin", file.name);
        wait_until(&what, TIMEOUT, || Ok(!find(&replicas, &file.sample())?.is_empty()))?;
    }
    bob.ok("evict zone")?;
    // What a member has just written needs no pin, whether it has been uploaded or not.
    // Without access, it is certain that another member does the upload.
    bob.ok("zone store zone --revoke")?;
    let uploaded = write(bob, "uploaded")?;
    flush(bob)?;
    await_cached(bob, &uploaded)?;
    files.push(uploaded);
    // These two are uploaded only after their writer has gone offline.
    bucket.server.signal(Signal::STOP)?;
    files.push(write(bob, "pinned/last")?);
    files.push(write(bob, "last")?);
    bob.ok(sync)?;
    bob.ok("zone offline")?;
    bucket.server.signal(Signal::CONT)?;

    in_base.remove(&alice.zone)?;
    alice.ok(sync)?;
    flush(alice)?;
    alice.ok("gc .")?;
    ensure!(!find(bucket.server.dir(), &in_base.sample())?.is_empty(), "content of an offline base is deleted");
    await_cached(bob, &TestFile::new("pinned/last"))?;
    await_cached(bob, &TestFile::new("last"))?;

    // The restart empties the caches in memory.
    cluster.nodes.iter_mut().try_for_each(|node| node.stop())?;
    bucket.server.stop()?;
    cluster.at_mut(1)?.start_again()?;
    let bob = cluster.at(1)?;
    verify_all(bob, &files).during("offline")?;
    let mut edited = files.remove(0).bytes();
    edited.extend(b"more");
    Tool::shell("printf more >>pinned/old").within(&bob.zone).ok()?;
    files.push(write(bob, "offline")?);
    bob.program().arg("flush").arg(bob.path("uploaded")).ok()?;
    let flushed = bob.program().arg("flush").arg(bob.path("offline")).run()?;
    ensure!(flushed.code == 1 && flushed.err.contains("this member is offline"), "{flushed:?}");
    let unmounted = bob.program().arg("umount").arg(bob.mount.point()).run()?;
    ensure!(unmounted.code == 0 && unmounted.err.contains("changes to send"), "{unmounted:?}");
    cluster.at_mut(1)?.mount.ended()?;
    cluster.at_mut(1)?.start_again()?;

    bucket.server.resume()?;
    cluster.at_mut(0)?.start_again()?;
    cluster.at_mut(2)?.start_again()?;
    let bob = cluster.at(1)?;
    bob.ok("zone online")?;
    bob.ok(sync)?;
    flush(bob)?;
    cluster.finish()?;
    let restored = bucket.restore("")?;
    expect(&restored.path("pinned/old"), &edited)?;
    verify_all(&restored, &files)
}
