//! Content is in the bucket, once, and depends on no member or disk.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::time::Instant;

use nexus_harness::cluster::Machine;
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::tool::wait_until;
use rustix::fs::FallocateFlags;

use super::files::{TestFile, await_freed, bytes_below, local_copies, verify_all, write};
use super::fixture::{Bucket, await_health, await_store, flush, join, store_status};
use crate::zones::{Node, TIMEOUT, expect_cached};

const DISK_MIB: u64 = 128;
const CACHE_MIB: u64 = 16;
const LARGE_FILE_MIB: u64 = 10;
const BALLAST: &str = "ballast";

/// Starts a daemon with the default sizes, whose data directory is on a small disk.
fn on_disk(lab: &Lab, bucket: &Bucket, arguments: &[&str]) -> Check<Node> {
    Node::on(lab, "node", Machine { disk_mib: Some(DISK_MIB), ..Machine::default() }, |mount| {
        let mount = mount.with_arguments(arguments).with_arguments(&["--store-cache", &format!("{CACHE_MIB}M")]);
        bucket.server.credentials(mount)
    })
}

/// Both members write. The volume of the first has a store of its own, which must not get the zone's content.
pub fn outgrows_disks(lab: &Lab) -> Check {
    let bucket = Bucket::start(lab)?;
    let own_store = ["--store", &bucket.server.url("volume"), "--endpoint", &bucket.server.endpoint()];
    let members = vec![on_disk(lab, &bucket, &own_store)?, on_disk(lab, &bucket, &[])?];
    let cluster = bucket.share(members, "")?;

    let count = lab.shorten(14, 28);
    let file = |number| TestFile::sized(&format!("large-{number}"), (LARGE_FILE_MIB << 20) as usize);
    for number in 0..count {
        file(number).write(&cluster.at(number % 2)?.zone).during(format!("writing file {number}"))?;
    }
    flush(cluster.at(0)?)?;
    for number in 0..count {
        let file = file(number);
        expect_cached(&cluster.at((number + 1) % 2)?.path(&file.name), &file.bytes())?;
    }

    let written = (count as u64 * LARGE_FILE_MIB) << 20;
    let once = written..=written * 12 / 10;
    let stored = bytes_below(bucket.server.dir());
    ensure!(once.contains(&stored), "both stores together have {stored} bytes, and {written} were written");
    for node in &cluster.nodes {
        let store = store_status(node)?;
        ensure!(once.contains(&store.stored_bytes) && store.pending_bytes == 0, "{written} were written: {store:?}");
        ensure!(store.backlog_limit_bytes <= (DISK_MIB << 20) / 4, "the backlogs can fill a disk: {store:?}");
        let cached = bytes_below(&node.mount.data().join("zone-cache"));
        ensure!(cached <= (2 * CACHE_MIB) << 20, "a cache of {CACHE_MIB} MiB has {cached} bytes");
    }
    await_health(&cluster)?;
    cluster.finish()
}

/// Fills a member's disk with another program's file, until content has only `free_bytes` left.
fn leave_free(node: &Node, free_bytes: usize) -> Check {
    let space = rustix::fs::statvfs(node.mount.data())?;
    // No write may use a twentieth of a small disk.
    let reserve_bytes = space.f_blocks * space.f_frsize / 20;
    let ballast_bytes = space.f_bavail * space.f_frsize - reserve_bytes - free_bytes as u64;
    let ballast = File::create(node.disk()?.join(BALLAST))?;
    Ok(rustix::fs::fallocate(&ballast, FallocateFlags::empty(), 0, ballast_bytes)?)
}

/// Bob has less space than his backlog may take, and too little to fill an object.
pub fn nearly_full_disk(lab: &Lab) -> Check {
    const FREE_BYTES: usize = 7 << 20;
    let mut bucket = Bucket::start(lab)?;
    let cluster = bucket.share(vec![on_disk(lab, &bucket, &[])?, on_disk(lab, &bucket, &[])?], "")?;
    let [alice, bob] = cluster.nodes.as_slice() else { fail!("two nodes") };
    flush(bob)?;
    leave_free(bob, FREE_BYTES)?;

    let own = TestFile::sized("own", 3 * FREE_BYTES);
    own.write(&bob.zone).during("writing while the writer's own backlog fills the disk")?;
    flush(bob)?;
    bob.ok("gc .")?;

    let replicated = TestFile::sized("replicated", 2 << 20);
    replicated.write(&alice.zone)?;
    let private = TestFile::sized("private", FREE_BYTES - (3 << 19));
    private.write(bob.mount.point()).during("writing outside the zone while a replica takes the space")?;
    private.verify(bob.mount.point())?;
    let is_refused = |file: TestFile, dir| file.write(dir).is_err_and(|error| error.kind() == ErrorKind::StorageFull);
    ensure!(is_refused(TestFile::sized("private", 2 * FREE_BYTES), bob.mount.point()), "a full disk refuses nothing");
    private.remove(bob.mount.point())?;

    bucket.server.stop()?;
    let began = Instant::now();
    let refused = TestFile::sized("refused", 2 * FREE_BYTES);
    ensure!(is_refused(refused, &bob.zone), "a backlog that cannot be uploaded gives no ENOSPC");
    ensure!(began.elapsed() < TIMEOUT, "a write has waited {:?} for a store that is down", began.elapsed());
    bucket.server.resume()?;
    flush(bob)?;
    let later = TestFile::sized("later", 2 * FREE_BYTES);
    later.write(&bob.zone).during("writing after the outage")?;
    verify_all(alice, &[own, replicated, later])?;
    cluster.finish()
}

/// More than the reserve of a disk, and less than an object, so that it waits some seconds for its upload.
const PENDING_BYTES: usize = 15 << 19;

/// The zone's first upload falls into a time in which another program takes every block that becomes free.
pub fn upload_from_full_disk(lab: &Lab) -> Check {
    let bucket = Bucket::start(lab)?;
    let cluster = bucket.share(vec![on_disk(lab, &bucket, &[])?, on_disk(lab, &bucket, &[])?], "")?;
    let [alice, bob] = cluster.nodes.as_slice() else { fail!("two nodes") };
    // Alice maintains the store, so no backup by Bob uploads the content for her.
    flush(alice)?;
    let pending = TestFile::sized("pending", PENDING_BYTES);
    pending.write(&alice.zone)?;
    leave_free(alice, 0)?;
    let path = alice.disk()?.join("rest");
    let mut rest = File::create(&path)?;
    wait_until("the content is uploaded from the full disk", TIMEOUT, || {
        while rest.write_all(&[0; 1024]).is_ok() {}
        Ok(store_status(bob)?.pending_bytes == 0)
    })?;
    drop(rest);
    fs::remove_file(path)?;
    fs::remove_file(alice.disk()?.join(BALLAST))?;
    pending.verify(&bob.zone)?;
    cluster.finish()
}

/// An upload frees nothing until the zone has recorded it.
pub fn full_disk_without_quorum(lab: &Lab) -> Check {
    let bucket = Bucket::start(lab)?;
    let mut cluster = bucket.share(vec![on_disk(lab, &bucket, &[])?, on_disk(lab, &bucket, &[])?], "")?;
    flush(cluster.at(0)?)?;
    let pending = TestFile::sized("pending", PENDING_BYTES);
    pending.write(&cluster.at(1)?.zone)?;
    cluster.at_mut(0)?.mount.kill()?;
    let bob = cluster.at(1)?;
    leave_free(bob, 0)?;
    let began = Instant::now();
    let written = TestFile::sized("private", 2 * PENDING_BYTES).write(bob.mount.point());
    ensure!(written.is_err_and(|error| error.kind() == ErrorKind::StorageFull), "a full disk gives no ENOSPC");
    ensure!(began.elapsed() < TIMEOUT, "a write has waited {:?} for a zone without a quorum", began.elapsed());
    fs::remove_file(bob.disk()?.join(BALLAST))?;
    cluster.at_mut(0)?.start_again()?;
    await_store(cluster.at(1)?, "the uploads resume", |store| store.pending_bytes == 0)?;
    pending.verify(&cluster.at(0)?.zone)?;
    cluster.finish()
}

pub fn replacement(lab: &Lab) -> Check {
    let bucket = Bucket::start(lab)?;
    let mut cluster = bucket.zone(3, "")?;
    let file = TestFile::sized("file", 3 << 20);
    file.write(&cluster.at(2)?.zone)?;
    flush(cluster.at(1)?)?;
    cluster.nodes.iter().try_for_each(|node| await_freed(node, &file))?;
    // Nothing is left to compact afterwards, so the objects must stay as they are.
    cluster.at(0)?.ok("gc .")?;
    let objects = bucket.objects()?;

    let mut writer = cluster.nodes.remove(2);
    let id = writer.member()?;
    writer.mount.kill()?;
    file.verify(&cluster.at(1)?.zone).during("without the writer")?;
    cluster.at(0)?.ok(&format!("zone remove-member zone {id}"))?;
    cluster.nodes.push(bucket.node("dave")?);
    join(cluster.at(0)?, cluster.at(2)?, &bucket.endpoint_flag())?;
    await_health(&cluster)?;
    flush(cluster.at(2)?)?;
    ensure!(bucket.objects()? == objects, "the replacement has changed the objects");
    for node in &cluster.nodes {
        let copies = local_copies(node, &file)?;
        ensure!(copies.is_empty(), "the replacement has copied content to {copies:?}");
    }

    // A member that leaves at once takes nothing with it either.
    let last = write(cluster.at(1)?, "last")?;
    cluster.nodes.remove(1).ok("zone leave zone")?;
    flush(cluster.at(0)?)?;
    verify_all(cluster.at(1)?, &[file, last])?;
    cluster.finish()
}
