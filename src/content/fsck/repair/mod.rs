//! Plans the repair of metadata that is inconsistent with itself or with the stored content.
//!
//! The result is a list of changes and a message for each, so a dry run and a real repair share all their logic. All
//! metadata is held in memory meanwhile.
//!
//! Nothing that may be user data is discarded, and no blob is written or deleted:
//!
//! - An inode without a name is linked into `/lost+found`.
//! - Data without an inode gets a new one.
//! - A range whose data is gone is marked with [`BlobId::LOST`], so that reading it fails instead of returning zeros.
//! - A range in an object that a remote store lacks keeps its address. [`SegmentStore::missing`] lists that object.
//!
//! The exception is a snapshot or branch that is beyond repair; see `history`.

mod attributes;
mod content;
mod counts;
mod history;
mod model;
mod mounts;
mod names;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use nexus_kernel::model::{FileKind, Inode, InodeFlags};
use nexus_kernel::ports::metastore::Key;
use nexus_kernel::query::names::InodeName;
use nexus_kernel::query::tree::{TracedPath, trace_path};
use nexus_kernel::{BlobId, Error, Ino, Result, Table, Timestamp, Zone};

use crate::SegmentStore;
pub(super) use attributes::LOST_TARGET;
use content::BlobLookup;
use model::Model;

/// The changes that repair a zone.
#[derive(Clone, Default, Debug)]
pub struct RepairPlan {
    /// Metastore writes, to be committed atomically.
    pub writes: Vec<(Table, Key, Option<Bytes>)>,
    /// One message for each repair.
    pub repairs: Vec<String>,
    /// Sorted paths of the files that have lost data, followed by the snapshots and branches that have.
    pub lossy: Vec<String>,
}

/// Plans the repair of a zone, which must not change meanwhile. Fails with [`Error::Unavailable`] if a store does not
/// respond: data that cannot be checked is never treated as lost.
///
/// The files that it creates get no number below `first_new_ino`, because the damage may have made the zone forget
/// numbers that it gave out.
pub fn plan_repair(zone: &dyn Zone, store: &SegmentStore, first_new_ino: Ino) -> Result<RepairPlan> {
    let mut plan = RepairPlan::default();
    let now = zone.now();
    zone.read(&mut |state| {
        let (model, unreadable) = Model::load(state)?;
        let lookup = BlobLookup::new(store, model.blobs.clone());
        let mut repair =
            Repair { model, now, first_new_ino, messages: Vec::new(), lost_found: None, lossy: BTreeMap::new() };
        for text in &unreadable.texts {
            repair.report(text);
        }
        repair.numbers()?;
        repair.inodes(&unreadable)?;
        repair.missing_inodes(&unreadable)?;
        repair.dentries()?;
        repair.directories();
        repair.unnamed_inodes()?;
        repair.extents(&unreadable, &lookup)?;
        repair.attributes();
        repair.counts();
        repair.model.put_mounts_back();
        let lossy: std::collections::BTreeSet<String> = repair.lossy.keys().map(|ino| repair.path(*ino)).collect();
        let (writes, holders) = history::finish(&mut repair, state, &lookup)?;
        let lossy = lossy.into_iter().chain(holders.into_iter().map(|title| format!("files in {title}"))).collect();
        plan = RepairPlan { writes, repairs: repair.messages, lossy };
        Ok(())
    })?;
    Ok(plan)
}

/// The state of a repair being planned.
struct Repair {
    model: Model,
    now: Timestamp,
    first_new_ino: Ino,
    messages: Vec<String>,
    lost_found: Option<u64>,
    /// Bytes lost, by inode.
    lossy: BTreeMap<u64, u64>,
}

impl Repair {
    fn report(&mut self, text: impl fmt::Display) {
        self.messages.push(text.to_string());
    }

    /// A replacement for a lost inode, accessible only to root.
    fn blank(&self, kind: FileKind) -> Inode {
        let directory = kind == FileKind::Directory;
        Inode {
            kind,
            mode: if directory { 0o700 } else { 0o600 },
            uid: 0,
            gid: 0,
            nlink: if directory { 2 } else { 0 },
            rdev: 0,
            size: 0,
            allocated: 0,
            atime: self.now,
            mtime: self.now,
            ctime: self.now,
            btime: self.now,
            parent: if directory { Ino::ROOT } else { Ino(0) },
            flags: InodeFlags::default(),
        }
    }

    fn next_ino(&mut self) -> Result<u64> {
        let highest = self.model.inodes.keys().next_back().copied().unwrap_or(0);
        let next = self.model.usage.next_ino.max(self.first_new_ino).0.max(highest.saturating_add(1));
        if next > Ino::MAX.0 {
            return Err(Error::NoSpace);
        }
        self.model.usage.next_ino = Ino(next + 1);
        Ok(next)
    }

    /// The path of an inode's first name, or its number if it is not reachable from the root.
    fn path(&self, ino: u64) -> String {
        let name_of = |at: Ino| {
            let found = self.model.first_name(at.0).filter(|_| at != Ino::ROOT);
            Ok(found.map(|(parent, name)| InodeName { parent: Ino(parent), name: Bytes::copy_from_slice(name) }))
        };
        match trace_path(Ino(ino), name_of) {
            Ok(TracedPath { top: Ino::ROOT, names }) => format!("/{}", String::from_utf8_lossy(&names.join(&b'/'))),
            _ => format!("inode {ino}"),
        }
    }

    fn lose(&mut self, ino: u64, bytes: u64) {
        let sum = self.lossy.entry(ino).or_default();
        *sum = sum.saturating_add(bytes);
    }
}

/// Whether an extent represents written data, as opposed to reserved space.
fn has_data(blob: BlobId) -> bool {
    blob != BlobId::NONE
}
