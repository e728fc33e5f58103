//! No object is deleted while something needs it, and every other one is in the end (I5 and I9).

use std::fs::{self, File};
use std::io::Read;

use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::tool::wait_until;

use super::files::{FILE_BYTES, SMALL_BYTES, TestFile, find, verify_all, write, write_series};
use super::fixture::{Bucket, await_store, flush};
use crate::zones::TIMEOUT;
use crate::zones::snapshots::Branch;

/// Alice writes and collects, and Bob holds files that he has never read.
pub fn holders(lab: &Lab) -> Check {
    let bucket = Bucket::start(lab)?;
    let cluster = bucket.zone(2, "--keep-backups 0")?;
    let [alice, bob] = cluster.nodes.as_slice() else { fail!("two nodes") };
    fs::create_dir(alice.path("saved"))?;
    fs::create_dir(alice.path("branched"))?;
    let saved = write(alice, "saved/file")?;
    let branched = write(alice, "branched/file")?;
    let unlinked = write(alice, "unlinked")?;
    let garbage = TestFile::sized("garbage", 4 * FILE_BYTES);
    garbage.write(&alice.zone)?;
    flush(alice)?;
    let mut open = File::open(bob.path(&unlinked.name))?;
    bob.ok("snapshot create zone/saved first")?;
    let branch = Branch::create(bob, "zone/branched", "try")?;
    let unmerged = TestFile::new("unmerged");
    unmerged.write(&branch.path(""))?;
    for file in [&saved, &branched, &unlinked, &garbage] {
        file.remove(&alice.zone)?;
    }
    bucket.collect_down_to(alice, 4 * FILE_BYTES as u64)?;
    for file in [&saved, &branched, &unlinked] {
        ensure!(!find(bucket.server.dir(), &file.sample())?.is_empty(), "{} has left the bucket", file.name);
    }
    ensure!(find(bucket.server.dir(), &unmerged.sample())?.is_empty(), "a private branch is in the zone's bucket");
    ensure!(fs::read(bob.path("saved/.snapshots/first/file"))? == saved.bytes(), "the snapshot has changed");
    ensure!(fs::read(branch.path("file"))? == branched.bytes(), "the branch has changed");
    let mut bytes = Vec::new();
    open.read_to_end(&mut bytes).during("reading the unlinked file")?;
    ensure!(bytes == unlinked.bytes(), "the unlinked file has changed");
    drop(open);

    bob.command("umount").arg(branch.path("")).ok()?;
    bob.ok("merge try")?;
    flush(bob)?;
    ensure!(!find(bucket.server.dir(), &unmerged.sample())?.is_empty(), "a merged file is not in the bucket");
    unmerged.verify(&alice.path("branched"))?;
    unmerged.remove(&alice.path("branched"))?;
    bob.ok("branch rm try")?;
    let listed: Vec<serde_json::Value> = serde_json::from_str(&bob.ok("snapshot ls zone --json")?)?;
    for name in listed.iter().filter_map(|snapshot| snapshot.get("name")?.as_str()) {
        bob.ok(&format!("snapshot rm {name}"))?;
    }
    bucket.collect_down_to(alice, 0)?;
    await_store(bob, "the store is reported as empty", |store| store.stored_bytes + store.retained_bytes == 0)?;
    cluster.finish()
}

pub fn in_background(lab: &Lab) -> Check {
    let bucket = Bucket::start(lab)?;
    let cluster = bucket.zone(2, "--keep-backups 0")?;
    let bob = cluster.at(1)?;
    let files = write_series(bob, "file", 100)?;
    flush(bob)?;
    let mut kept = Vec::new();
    for (number, file) in files.into_iter().enumerate() {
        if number % 5 == 0 {
            kept.push(file);
        } else {
            file.remove(&bob.zone)?;
        }
    }
    let limit = (2 * kept.len() * SMALL_BYTES) as u64;
    wait_until("the bucket has at most twice the live bytes", TIMEOUT, || {
        verify_all(bob, &kept)?;
        Ok(bucket.content_bytes()? <= limit)
    })?;
    // Without a flush: an object may go only after a backup that does not need it.
    drop(cluster);
    verify_all(&bucket.restore("")?, &kept)
}
