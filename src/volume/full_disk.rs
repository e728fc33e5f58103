//! Opens a volume whose disk is full, and tells its owner how to get out of that state.

use std::path::Path;

use nexus_kernel::model::SnapshotKind;
use nexus_kernel::query::history::{all_snapshots, read};
use nexus_kernel::util::text::Printable;
use nexus_kernel::{ContentStore, Error as KernelError};
use nexus_zone::LocalZone;

use super::data_dir::{DataDir, has_zones};
use super::engine::Engine;
use super::health::{Condition, ConditionKind};
use super::recovery::{Purpose, Storage, recover};
use super::simulation::Simulation;
use crate::config::{ByteSize, Config};
use crate::error::{Error, Result};

/// The room that a writable volume needs beside its checkpoint: two WAL segments, and the reserve with its floor.
const WORKING_BYTES: u64 = 80 << 20;
/// The most snapshots that a message names.
const MAX_NAMED_SNAPSHOTS: usize = 5;

/// Opens the storage for `purpose`. If the disk has no room to serve it, opens it for reading. Returns what it is open for.
pub(super) fn recover_or_read(
    dir: &DataDir,
    config: &Config,
    purpose: Purpose,
    simulation: Option<&Simulation>,
) -> Result<(Storage, Purpose)> {
    let may_only_read = purpose == Purpose::Serve && dir.is_finished() && !dir.identity().is_ephemeral();
    match recover(dir, config, purpose, simulation) {
        Err(error) if may_only_read && is_disk_full(&error) => {
            tracing::warn!("{error}");
            let mut storage = recover(dir, config, Purpose::OutOfSpace, simulation)?;
            storage.stores.warnings.push(describe_read_only(dir.path(), &storage.root));
            Ok((storage, Purpose::OutOfSpace))
        }
        recovered => Ok((recovered?, purpose)),
    }
}

fn is_disk_full(error: &Error) -> bool {
    match error {
        Error::Kernel { error, .. } => matches!(error, KernelError::NoSpace | KernelError::QuotaExceeded),
        Error::Io { error, .. } => {
            matches!(error.kind(), std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded)
        }
        _ => false,
    }
}

/// Says that the disk is full, if it is, and what would free it.
pub(super) fn condition(engine: &Engine) -> Option<Condition> {
    let message = if engine.is_out_of_space {
        describe_read_only(engine.path(), &engine.root)
    } else if engine.root.lacks_room() {
        format!(
            "the disk of the data directory is full, and the metadata cannot be written: {} more are needed there",
            room_needed(&engine.root)
        )
    } else if engine.content.check_space(1).is_err() {
        let problem = "the disk of the data directory is full, so writes are refused until space is freed";
        format!("{problem}{}", describe_snapshots(engine).unwrap_or_default())
    } else {
        return None;
    };
    Some(Condition { opened_read_only: engine.is_out_of_space, ..Condition::new(ConditionKind::DiskFull, message) })
}

fn room_needed(root: &LocalZone) -> ByteSize {
    let bytes = root.checkpoint_bytes().unwrap_or(0).saturating_add(WORKING_BYTES);
    ByteSize(bytes.next_multiple_of(1 << 20))
}

fn describe_read_only(data: &Path, root: &LocalZone) -> String {
    let zones = if has_zones(data) { ", and any zones are closed" } else { "" };
    format!(
        "the disk of the data directory is full, so the volume is read-only{zones}: free or add {} there, and mount it again",
        room_needed(root)
    )
}

/// Names the oldest snapshots, which keep deleted files from freeing space.
fn describe_snapshots(engine: &Engine) -> Option<String> {
    let mut snapshots = Vec::new();
    for (_, zone) in engine.fs.router().zones() {
        snapshots.extend(read(&*zone, all_snapshots).ok()?);
    }
    // These belong to branches and to offline work, and go with those.
    let has_bases = snapshots.extract_if(.., |snapshot| snapshot.kind == SnapshotKind::Internal).count() > 0;
    snapshots.sort_by_key(|snapshot| snapshot.created);
    let named = snapshots.iter().take(MAX_NAMED_SNAPSHOTS);
    let mut names = Vec::from_iter(named.map(|snapshot| format!("\"{}\"", Printable(snapshot.name.as_bytes()))));
    if snapshots.len() > MAX_NAMED_SNAPSHOTS {
        names.push(format!("{} more", snapshots.len() - MAX_NAMED_SNAPSHOTS));
    }
    let mut advice = String::new();
    if !names.is_empty() {
        advice += ". Deleting a file that a snapshot holds frees nothing, and may fail: first use `nexus-fuse snapshot rm` on ";
        advice += &names.join(", ");
    }
    if has_bases {
        advice += ". A branch holds deleted files until `nexus-fuse branch rm`, and an eventual zone for some minutes";
    }
    Some(advice)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_volume_that_was_opened_read_only_has_the_key_for_that() {
        let released = json!({ "kind": "disk_full", "severity": "error", "message": "full" });
        let condition = Condition::new(ConditionKind::DiskFull, "full");
        assert_eq!(serde_json::to_value(&condition).unwrap(), released);
        assert_eq!(serde_json::from_value::<Condition>(released).unwrap(), condition);
        let read_only = serde_json::to_value(Condition { opened_read_only: true, ..condition }).unwrap();
        assert_eq!(read_only.get("opened_read_only"), Some(&json!(true)));
    }
}
