//! Snapshots, schedules and branches of a directory that has a zone below it.

use std::fs;

use crate::zones::{Cluster, Node, expect};
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;

pub fn left_out(lab: &Lab) -> Check {
    let node = Node::new(lab, "alice")?;
    let warnings = |line: &str| -> Check<String> {
        let ended = node.command(line).run()?;
        ensure!(ended.code == 0, "{line}: {ended:?}");
        Ok(ended.err)
    };
    let warns = |line: &str, words: &str| -> Check {
        let said = warnings(line)?;
        let zone = format!("zone zone at {} {words}", node.zone.display());
        ensure!(said.contains(&zone) && said.contains("`nexus-fuse "), "{line} says {said:?}");
        Ok(())
    };
    let is_silent = |line: &str| -> Check {
        let said = warnings(line)?;
        ensure!(!said.contains("zone zone at"), "{line} says {said:?}");
        Ok(())
    };
    fs::create_dir(&node.zone)?;
    fs::create_dir(node.mount.point().join("beside"))?;
    fs::write(node.path("doc"), "plan")?;
    is_silent("snapshot auto . --every 15m --keep 7d")?;
    warns("share zone", "is not in the automatic snapshots")?;
    warns("snapshot auto . --every 20m --keep 7d", "is not in the automatic snapshots")?;
    warns("snapshot create . whole", "is not in the snapshot")?;
    warns("snapshot ls", "is not in the snapshots")?;
    warns("branch create . attempt", "is empty in the branch")?;
    warns("diff whole", "is not compared")?;
    warns("diff attempt", "is not compared")?;
    warns("snapshot restore whole --dry-run", "is not in the snapshot, so its files are not restored")?;
    warns("snapshot restore whole", "is not in the snapshot, so its files are not restored")?;
    is_silent("snapshot restore whole beside")?;
    is_silent("snapshot create beside other")?;

    // The advice works, and ends the warnings that it answers.
    is_silent("snapshot create zone own")?;
    is_silent("snapshot auto zone --every 15m --keep 7d")?;
    is_silent("snapshot auto")?;
    is_silent("snapshot ls")?;
    fs::remove_file(node.path("doc"))?;
    is_silent("snapshot restore own")?;
    expect(&node.path("doc"), b"plan")?;
    Cluster::from(vec![node]).finish()
}
