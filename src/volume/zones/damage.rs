//! [`ZoneRepair`]: lists a zone's files that have lost content, and makes the repairs that need the operator.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;

use nexus_errors::error;
use nexus_kernel::model::FileKind;
use nexus_kernel::query::tree::{Next, walk_zone};
use nexus_kernel::{Ino, Result as KernelResult, Timestamp, Zone, ZoneIndex};
use nexus_zone::cluster::integrity::census::{self, Cause};
use nexus_zone::cluster::integrity::digests::{self, Verdict};
use nexus_zone::cluster::integrity::released_grants::{self, GrantPlan};
use nexus_zone::cluster::integrity::resync::OtherState;
use nexus_zone::cluster::integrity::{damage, released_replicas};
use nexus_zone::cluster::node::JoinedZone;
use nexus_zone::cluster::raft::MemberId;

use super::diverged::{SavedFiles, save_differing_files};
use super::refused;
use crate::error::Result;
use crate::volume::engine::Engine;

/// A file with bytes that no member serves.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LostFile {
    /// Its path from the zone's root.
    pub path: PathBuf,
    /// The number of such bytes.
    pub bytes: u64,
    /// Why they are missing.
    pub cause: Cause,
}

/// All content of a zone that no member serves.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LostContent {
    /// The files, sorted by path. One with several names is listed under each.
    pub files: Vec<LostFile>,
    /// The affected bytes of snapshots and branches.
    pub snapshot_bytes: u64,
    /// The names of the members that did not respond.
    pub absent: Vec<String>,
}

/// The files whose content this node has, but does not serve to the other members.
pub struct Withheld {
    /// Those that [`ZoneRepair::allow`] makes readable.
    pub files: Vec<PathBuf>,
    /// Those that share bytes with files outside the zone, and stay unreadable.
    pub private_files: Vec<PathBuf>,
    plan: GrantPlan,
}

/// Finds and repairs damage in zones; see [`super::ZoneManager::repair`].
pub struct ZoneRepair<'a> {
    pub(super) engine: &'a Engine,
}

impl ZoneRepair<'_> {
    /// Asks all members what they have, and lists the files with bytes that none of them serves.
    pub fn lost(&self, joined: &JoinedZone) -> Result<LostContent> {
        check_has_files(joined)?;
        let failed = |error| self.engine.error("count the copies of a zone of", error);
        let missing = census::missing_content(joined).map_err(failed)?;
        let mut files = Vec::new();
        for (path, ino) in paths_of(joined, |ino| missing.files.contains_key(&ino)).map_err(failed)? {
            files.extend(missing.files.get(&ino).map(|part| LostFile { path, bytes: part.bytes, cause: part.cause }));
        }
        let absent = missing.absent.into_values().map(|about| about.name).collect();
        Ok(LostContent { files, snapshot_bytes: missing.snapshot_bytes, absent })
    }

    /// Lists the files that this node withholds, if it withholds anything.
    pub fn withheld(&self, joined: &JoinedZone) -> Result<Option<Withheld>> {
        check_has_files(joined)?;
        let failed = |error| self.engine.error("examine a zone of", error);
        let all = self.engine.zones.all();
        let others: Vec<&dyn Zone> =
            all.iter().map(Arc::as_ref).filter(|zone| zone.info().id != joined.id().0).collect();
        let Some(plan) = GrantPlan::new(joined, &others).map_err(failed)? else { return Ok(None) };
        let mut files = Vec::new();
        let mut private_files = Vec::new();
        let is_withheld = |ino| plan.files.contains(&ino) || plan.private_files.contains(&ino);
        for (path, ino) in paths_of(joined, is_withheld).map_err(failed)? {
            if plan.private_files.contains(&ino) { private_files.push(path) } else { files.push(path) }
        }
        Ok(Some(Withheld { files, private_files, plan }))
    }

    /// Lets the other members read the withheld files.
    pub fn allow(&self, joined: &JoinedZone, withheld: &Withheld) -> Result<()> {
        withheld.plan.apply(joined).map_err(|error| self.engine.error("repair a zone of", error))
    }

    /// The bytes of this node's replicas in which an earlier release may have put zeros, and that no writer can confirm.
    pub fn unconfirmed_bytes(&self, joined: &JoinedZone) -> u64 {
        damage(joined).unconfirmed_bytes
    }

    /// Serves the unconfirmed parts of this node's replicas as they are.
    pub fn accept_unconfirmed(&self, joined: &JoinedZone) {
        released_replicas::accept_unconfirmed(joined);
    }

    /// Compares the states of all members.
    pub fn compare_states(&self, joined: &JoinedZone) -> Result<Verdict> {
        check_has_files(joined)?;
        digests::compare(joined).map_err(|error| self.engine.error("check a zone of", error))
    }

    /// Replaces this node's state with that of `source`, after saving the files that differ. No program on this node may
    /// use the zone.
    pub fn take_state(&self, joined: &JoinedZone, source: MemberId) -> Result<SavedFiles> {
        let failed = |error| self.engine.error("repair a zone of", error);
        joined.zone().sync().map_err(failed)?;
        let other = OtherState::fetch(joined, source).map_err(failed)?;
        let (_, own) = joined.zone().replica().snapshot(true).map_err(failed)?;
        let name = format!("{}-{}", joined.id(), self.engine.clock.now().sec);
        let directory = self.engine.path().join("zones").join("diverged").join(name);
        // Before the swap: afterwards the zone may not know the blobs, and would not fetch them.
        let saved =
            save_differing_files(&*own, &*other.current().map_err(failed)?, &*self.engine.all_content, directory);
        let saved = saved.map_err(failed)?;
        other.install().map_err(failed)?;
        Ok(saved)
    }
}

/// Completes the grants of a zone that a release imported, as far as this node's own records prove them.
pub(super) fn audit_grants(engine: &Engine, joined: &JoinedZone) -> KernelResult<()> {
    // A shared directory stays behind as the mount point, with its creation time.
    let was_private = |created: Timestamp| {
        for mount in engine.fs.zone_mounts(ZoneIndex(0))? {
            let is_the_directory = engine.root.inode(mount.node.ino())?.is_some_and(|dir| dir.btime == created);
            if mount.target.zone == joined.id().0 && is_the_directory {
                return Ok(true);
            }
        }
        Ok(false)
    };
    released_grants::audit(joined, was_private)
}

fn check_has_files(joined: &JoinedZone) -> Result<()> {
    let problem = if joined.is_witness() {
        error!(InvalidState, "this node is only a witness and has none of its files")
    } else if joined.is_removed() {
        error!(InvalidState, "this node was removed from it by another member")
    } else {
        return Ok(());
    };
    Err(refused(joined, problem.hint("run the command on a full member")))
}

/// Finds all names of the files that `is_wanted` accepts.
fn paths_of(joined: &JoinedZone, is_wanted: impl Fn(Ino) -> bool) -> KernelResult<BTreeMap<PathBuf, Ino>> {
    let mut directories = HashMap::from([(Ino::ROOT, PathBuf::new())]);
    let mut found = BTreeMap::new();
    walk_zone(&**joined.zone(), Ino::ROOT, |entry| {
        let is_directory = entry.dentry.kind == FileKind::Directory;
        if (is_directory || is_wanted(entry.dentry.ino))
            && let Some(parent) = directories.get(&entry.parent)
        {
            let path = parent.join(OsStr::from_bytes(&entry.dentry.name));
            if is_directory {
                directories.insert(entry.dentry.ino, path);
            } else {
                found.insert(path, entry.dentry.ino);
            }
        }
        Ok(Next::Continue)
    })?;
    Ok(found)
}
