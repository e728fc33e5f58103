//! A zone in use gets a store, and moves to another.

use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;

use super::files::{await_freed, find, verify_all, while_writing, write};
use super::fixture::{Bucket, await_health, flush, store_status};
use crate::zones::Cluster;

pub fn under_writes(lab: &Lab) -> Check {
    let mut first = Bucket::start(lab)?;
    let second = Bucket::start(lab)?;
    let cluster = Cluster::of(vec![first.node("alice")?, first.node("bob")?], &[])?;
    let [alice, bob] = cluster.nodes.as_slice() else { fail!("two nodes") };
    let saved = write(bob, "saved")?;
    bob.ok("snapshot create zone first")?;
    saved.remove(&bob.zone)?;
    let old = [write(alice, "of-alice")?, write(bob, "of-bob")?];

    let move_to = |bucket: &Bucket| -> Check {
        alice.ok(&format!("zone store zone {} --wait", bucket.location()))?;
        let store = store_status(alice)?;
        ensure!(store.moving_from.is_empty() && store.last_backup.is_some(), "the move has not ended: {store:?}");
        for file in old.iter().chain([&saved]) {
            ensure!(!find(bucket.server.dir(), &file.sample())?.is_empty(), "{} has not moved", file.name);
        }
        bob.ok(&format!("zone store zone --approve {}", bucket.endpoint_flag())).map(drop)
    };
    let mut files = while_writing(&bob.zone, "first", || move_to(&first)).during("the first move")?;
    let objects = first.objects()?;
    files.extend(while_writing(&bob.zone, "second", || move_to(&second)).during("the second move")?);
    ensure!(objects.iter().all(|object| object.exists()), "the move has deleted objects of the old store");

    first.server.stop()?;
    flush(bob)?;
    for node in &cluster.nodes {
        old.iter().try_for_each(|file| await_freed(node, file))?;
        node.ok("evict zone")?;
    }
    files.extend(old);
    verify_all(bob, &files)?;
    saved.verify(&bob.path(".snapshots/first"))?;
    await_health(&cluster)?;
    cluster.finish()?;
    verify_all(&second.restore("")?, &files)
}
