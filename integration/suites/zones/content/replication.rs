//! Content replication: synced data survives the loss of the writer's disk.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::zones::{Cluster, Node, TIMEOUT, expect};
use nexus_harness::failure::{Check, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::tool::{Tool, wait_until};

pub fn bytes(seed: u32, len: u32) -> Vec<u8> {
    (0..len).map(|n| ((n ^ seed).wrapping_mul(2_654_435_761) >> 24) as u8).collect()
}

/// The total size of the replicas that a node keeps for others.
pub fn mirrored(data: &Path) -> u64 {
    let dirs = fs::read_dir(data.join("mirror")).into_iter().flatten().flatten();
    let files = dirs.flat_map(|dir| fs::read_dir(dir.path()).into_iter().flatten().flatten());
    files.filter_map(|file| file.metadata().ok()).map(|file| file.len().min(file.blocks() * 512)).sum()
}

/// The writer is killed right after its last fsync, and its disk is lost for good.
pub fn disk_lost(lab: &Lab) -> Check {
    let mut cluster = Cluster::new(lab, 3)?;
    let dir = cluster.at(2)?.path("work");
    fs::create_dir(&dir)?;
    let large = bytes(7, 12_000_000);
    fs::write(dir.join("large"), &large)?;
    for number in 0..200u32 {
        fs::write(dir.join(format!("small {number}")), bytes(number, 100 + number * 37))?;
    }
    // A partial overwrite spreads the file over several blobs.
    Tool::shell("printf changed | dd of=large bs=1 seek=5000000 conv=notrunc status=none && sync large")
        .within(&dir)
        .ok()?;
    let mut changed = large;
    changed.splice(5_000_000..5_000_007, *b"changed");
    let lost = cluster.at(2)?.member()?;
    cluster.at_mut(2)?.mount.kill()?;
    fs::remove_dir_all(cluster.at(2)?.mount.data())?;
    let look = |cluster: &Cluster| -> Check {
        for index in [0, 1] {
            let dir = cluster.at(index)?.path("work");
            wait_until("the others continue", TIMEOUT, || Ok(fs::read_dir(&dir).is_ok()))?;
            expect(&dir.join("large"), &changed)?;
            for number in 0..200u32 {
                expect(&dir.join(format!("small {number}")), &bytes(number, 100 + number * 37))?;
            }
        }
        Ok(())
    };
    look(&cluster)?;
    // Once the writer is removed, another member adopts its content and replicates it again.
    cluster.at(0)?.zone(&["remove-member", "zone", &lost]).ok()?;
    look(&cluster)?;
    wait_until("the content is replicated again", TIMEOUT, || {
        let lacking = cluster.at(0)?.status()?.is_under_replicated() || cluster.at(1)?.status()?.is_under_replicated();
        let kept: Vec<u64> = (0..2).map(|index| Ok(mirrored(cluster.at(index)?.mount.data()))).collect::<Check<_>>()?;
        Ok(!lacking && kept.iter().sum::<u64>() > 12_000_000)
    })?;
    drop(cluster.nodes.remove(2));
    cluster.finish()
}

/// Content gets the configured number of replicas, and more when the setting is raised.
pub fn restored(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 3)?;
    let [a, b, c] = cluster.nodes.as_slice() else { fail!("three nodes") };
    let large = bytes(1, 3_000_000);
    fs::write(a.path("large"), &large)?;
    let sums = || [mirrored(b.mount.data()), mirrored(c.mount.data())];
    let sum = sums().iter().sum::<u64>();
    ensure!((3_000_000..6_000_000).contains(&sum), "{sum} bytes are kept, expected one replica of 3 million");
    let zone = a.status()?;
    ensure!(zone.replicas == 2, "{zone:?}");
    a.zone(&["replicas", "zone", "3"]).ok()?;
    wait_until("both others have replicas", TIMEOUT, || Ok(sums().iter().all(|kept| *kept >= 3_000_000)))?;
    // Every member reads the file intact.
    expect(&b.path("large"), &large)?;
    expect(&c.path("large"), &large)?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

/// The writer is lost and removed while the member that holds the replica of its file is down.
pub fn inherited(lab: &Lab) -> Check {
    let all = ["alice", "bob", "carol", "dave", "erin"].iter().map(|name| Node::new(lab, name));
    let mut cluster = Cluster::of(all.collect::<Check<_>>()?, &[])?;
    let content = bytes(3, 300_000);
    let Some(mut writer) = cluster.nodes.pop() else { fail!("no nodes") };
    fs::write(writer.path("file"), &content)?;
    let lost = writer.member()?;
    let Some(keeper) = cluster.nodes.iter().position(|node| mirrored(node.mount.data()) > 0) else { fail!("no copy") };
    let mut keeper = cluster.nodes.remove(keeper);
    writer.mount.kill()?;
    keeper.stop()?;
    cluster.at(0)?.zone(&["remove-member", "zone", &lost]).ok()?;
    let lacks = |node: &Node| -> Check<bool> { Ok(node.status()?.is_under_replicated()) };
    wait_until("status reports under-replication", TIMEOUT, || lacks(cluster.at(0)?))?;
    keeper.mount.start()?;
    wait_until("another member has adopted the content", TIMEOUT, || Ok(!lacks(cluster.at(0)?)?))?;
    // That status is one member's. Leaving is refused until the keeper sees the adoption too.
    wait_until("the keeper may leave", TIMEOUT, || {
        let left = keeper.zone(&["leave", "zone"]).run()?;
        ensure!(left.code == 0 || left.err.contains("the leader adopts such data"), "{left:?}");
        Ok(left.code == 0)
    })?;
    keeper.stop()?;
    cluster.nodes.iter().try_for_each(|node| expect(&node.path("file"), &content))?;
    cluster.finish()
}
