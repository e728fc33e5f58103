//! fsck checks zones, both offline and through the daemon.

use std::fs;

use crate::zones::{Cluster, expect};
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;

pub fn checks_zones(lab: &Lab) -> Check {
    let mut cluster = Cluster::new(lab, 2)?;
    let large: Vec<u8> = (0..3_000_000u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    fs::create_dir(cluster.at(0)?.path("dir"))?;
    fs::write(cluster.at(0)?.path("dir/of a"), &large)?;
    fs::write(cluster.at(1)?.path("dir/of b"), &large)?;
    for node in &cluster.nodes {
        let output = node.mount.program().args(["fsck", "--deep"]).arg(node.mount.point()).ok()?;
        ensure!(output.contains("no damage") && output.contains("zone zone: 5 inodes"), "{output}");
    }
    // Log entries beyond the metastore's checkpoint count too.
    cluster.at_mut(1)?.mount.kill()?;
    let b = cluster.at(1)?;
    let fsck = || b.mount.program().args(["fsck", "--deep"]).arg(b.mount.data());
    let output = fsck().ok()?;
    ensure!(output.contains("no damage") && output.contains("zone zone: 5 inodes"), "{output}");
    // Missing local content is damage, even though other members have replicas.
    let mut segments: Vec<_> = fs::read_dir(b.mount.data().join("segments"))?.collect::<Result<_, _>>()?;
    segments.retain(|entry| entry.metadata().is_ok_and(|metadata| metadata.len() > 1_000_000));
    ensure!(!segments.is_empty(), "the node has no large segment");
    let aside = lab.scratch.join("segments aside");
    fs::create_dir(&aside)?;
    for entry in &segments {
        fs::copy(entry.path(), aside.join(entry.file_name()))?;
        fs::remove_file(entry.path())?;
    }
    let output = fsck().run()?;
    ensure!(output.code == 1 && output.out.contains("damage: zone zone: blob"), "{output:?}");
    for entry in &segments {
        fs::copy(aside.join(entry.file_name()), entry.path())?;
    }
    fs::remove_dir_all(&aside)?;
    // `--repair` works on a volume that contains zones.
    let output = b.mount.program().args(["fsck", "--repair"]).arg(b.mount.data()).ok()?;
    ensure!(output.contains("nothing needed a repair"), "{output}");
    // A zone that fails to open is damage.
    let key = b.mount.data().join("zones/1/node.key");
    let whole = fs::read(&key)?;
    fs::remove_file(&key)?;
    let output = fsck().run()?;
    ensure!(output.code == 1 && output.out.contains("damage: zone zone can't be opened"), "{output:?}");
    fs::write(&key, whole)?;
    cluster.at_mut(1)?.mount.start()?;
    expect(&cluster.at(1)?.path("dir/of b"), &large)?;
    cluster.finish()
}
