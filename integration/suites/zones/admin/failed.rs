//! Zones that fail to open, and shares that are interrupted by a crash.

use std::fs;
use std::path::{Path, PathBuf};

use crate::zones::{Cluster, Node, TIMEOUT, errno, expect};
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::tool::wait_until;

/// Larger than a segment, so that part of the file is sealed.
const LARGE: usize = 40 << 20;

fn io() -> Option<i32> {
    Some(rustix::io::Errno::IO.raw_os_error())
}

/// The files that a zone needs in order to open.
fn needed(data: &Path) -> Check<Vec<PathBuf>> {
    let dir = data.join("zones").join("1");
    let mut found: Vec<PathBuf> = ["zone", "node.der", "node.key"].iter().map(|name| dir.join(name)).collect();
    for entry in fs::read_dir(data.join("meta"))? {
        let path = entry?.path();
        let is_store = path.extension().is_some_and(|ending| ending == "redb");
        if is_store && path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("zone-1-")) {
            found.push(path);
        }
    }
    Ok(found)
}

fn expect_intact(node: &Node, large: &[u8]) -> Check {
    wait_until("the zone is mounted", TIMEOUT, || Ok(node.path("before").exists()))?;
    expect(&node.path("before"), b"from before")?;
    expect(&node.path("large"), large)
}

/// Whichever of a zone's files is damaged, the volume mounts, reports the problem, and deletes nothing.
pub fn closed(lab: &Lab) -> Check {
    let mut cluster = Cluster::new(lab, 1)?;
    let large: Vec<u8> = (0..LARGE).map(|n| (n.wrapping_mul(2_654_435_761) >> 16) as u8).collect();
    let node = cluster.at_mut(0)?;
    fs::write(node.path("large"), &large)?;
    fs::write(node.mount.point().join("outside"), "outside")?;
    node.stop()?;
    let files = needed(node.mount.data())?;
    ensure!(files.len() == 4, "{files:?}");
    for (round, file) in files.iter().enumerate() {
        let whole = fs::read(file)?;
        // First corrupt the file, then remove it.
        for missing in [false, true] {
            let context = format!("{} (missing: {missing})", file.display());
            if missing {
                fs::remove_file(file)?;
            } else {
                let mut bad = whole.clone();
                bad.iter_mut().for_each(|byte| *byte ^= 0x5a);
                fs::write(file, bad)?;
            }
            node.mount.start().during(&context)?;
            expect(&node.mount.point().join("outside"), b"outside")?;
            if missing && file.starts_with(node.mount.data().join("meta")) {
                // The log is not truncated yet, so it can rebuild the whole state.
                expect_intact(node, &large).during(&context)?;
                node.stop()?;
                continue;
            }
            fs::write(node.mount.point().join(format!("round {round} {missing}")), "x")?;
            let listed = fs::read_dir(&node.zone).and_then(|mut entries| entries.next().transpose()).map(drop);
            ensure!(errno(listed.map(drop)) == io(), "{context}: the zone's directory can be listed");
            ensure!(
                errno(fs::metadata(node.path("before")).map(drop)) == io(),
                "{context}: a lookup did not fail with EIO"
            );
            ensure!(errno(fs::write(node.path("new"), "x")) == io(), "{context}: a create did not fail with EIO");
            let output = node.mount.program().arg("status").arg(node.mount.point()).run()?;
            ensure!(output.code == 1, "{context}: status reports no problem: {output:?}");
            let output = output.out;
            for words in ["can't be opened", "no content is deleted"] {
                ensure!(output.contains(words), "{context}: status does not say {words:?}: {output}");
            }
            let listed = node.zone(&["ls"]).ok()?;
            ensure!(listed.contains("FAILED TO OPEN"), "{context}: {listed}");
            // GC must not collect content that the zone may refer to.
            node.mount.program().arg("gc").arg(node.mount.point()).ok()?;
            node.stop()?;
            fs::write(file, &whole)?;
        }
    }
    node.mount.start()?;
    expect_intact(node, &large)?;
    let output = node.mount.program().arg("status").arg(node.mount.point()).ok()?;
    ensure!(output.contains("healthy"), "{output}");
    cluster.finish()
}

/// An interrupted share leaves either a directory or a zone, nothing in between.
pub fn interrupted(lab: &Lab) -> Check {
    for (step, is_zone) in [("share.filled", false), ("share.mounted", true)] {
        let mut node = Node::with_variable(lab, step, ("NEXUS_FAILPOINT", step))?;
        fs::create_dir_all(node.path("sub"))?;
        fs::write(node.path("sub").join("file"), "text")?;
        let shared = node.share().run()?;
        ensure!(shared.code != 0, "{step} was not reached");
        wait_until("the daemon is gone", TIMEOUT, || Ok(!node.mount.is_running()?))?;
        node.mount = node.mount.without_variable("NEXUS_FAILPOINT");
        node.mount.kill()?;
        node.mount.start().during(step)?;
        let file = node.path("sub").join("file");
        wait_until("the files are visible", TIMEOUT, || Ok(file.exists()))?;
        expect(&file, b"text")?;
        let listed = node.zones()?;
        if is_zone {
            ensure!(listed.get("zone").is_some_and(|zone| zone.members.len() == 1), "{step}: {listed:?}");
        } else {
            ensure!(listed.is_empty(), "{step}: {listed:?}");
            // The share can be repeated.
            node.share().ok()?;
        }
        let invite = node.invite()?;
        let Some(other) = Node::new(lab, "other").ok() else { fail!("no other node") };
        other.join(&invite).ok()?;
        expect(&other.path("sub").join("file"), b"text")?;
        Cluster::from(vec![node, other]).finish()?;
    }
    Ok(())
}
