//! The health conditions of a volume whose calls have to wait.

use std::time::Duration;

use nexus_kernel::util::text::{Printable, printable};
use nexus_kernel::{FileId, ZoneIndex};

use super::engine::Engine;
use super::health::{Condition, ConditionKind};

/// The root zone is stalled if it accepts no command for this long.
const ZONE_TIMEOUT: Duration = Duration::from_secs(2);
/// A patch is stalled if it has applied no batch for this long.
const PATCH_TIMEOUT: Duration = Duration::from_secs(10);
/// A directory that has been locked for a shorter time is not worth a warning.
const MIN_LOCKED_TIME: Duration = Duration::from_secs(1);

/// Returns a condition if all changes wait. It takes at most [`ZONE_TIMEOUT`].
pub(super) fn of_root_zone(engine: &Engine) -> Option<Condition> {
    let message = format!(
        "the volume is stalled: changes have waited for more than {} seconds, for a slow disk or for one large operation",
        ZONE_TIMEOUT.as_secs()
    );
    engine.root.is_stalled(ZONE_TIMEOUT).then(|| Condition::new(ConditionKind::Stalled, message))
}

/// Returns a condition for each directory that a large patch has locked, or that is being shared.
pub(super) fn of_locked_directories(engine: &Engine) -> Vec<Condition> {
    let mut conditions = Vec::new();
    if let Some((top, since)) = engine.root.frozen_subtree()
        && since.elapsed() >= MIN_LOCKED_TIME
    {
        let names = engine.fs.path_in_zone(FileId::new(ZoneIndex(0), top)).unwrap_or_default();
        let message = format!(
            "changes in /{} wait for `share`, which has been running for {} s",
            Printable(&names.join(&b'/')),
            since.elapsed().as_secs()
        );
        conditions.push(Condition::new(ConditionKind::DirectoryBusy, message).warning());
    }
    for (zone, lock) in engine.fs.locked_subtrees() {
        let names = engine.fs.path_in_zone(FileId::new(zone, lock.top)).unwrap_or_default();
        let path = printable(&*String::from_utf8_lossy(&names.join(&b'/'))).to_string();
        let place = if engine.fs.router().is_view(zone) { "a branch" } else { "the volume" };
        let subject = format!("a merge, restore or undo in /{path} of {place}");
        if lock.advanced.elapsed() >= PATCH_TIMEOUT {
            let message = format!(
                "{subject} is stalled, and calls in that directory wait for it: if the disk is full, free some space"
            );
            conditions.push(Condition::new(ConditionKind::Stalled, message));
        } else if lock.since.elapsed() >= MIN_LOCKED_TIME {
            let seconds = lock.since.elapsed().as_secs();
            let message = format!("calls wait for {subject}, which has been running for {seconds} s");
            conditions.push(Condition::new(ConditionKind::DirectoryBusy, message).warning());
        }
    }
    conditions
}
