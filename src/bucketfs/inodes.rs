//! [`InodeTable`]: the files and directories that are in use, by inode number and by key.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Instant;

use nexus_drivers::object_store::ObjectInfo;
use nexus_kernel::ports::clock::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::staging::Staged;

/// The root's inode number.
pub(crate) const ROOT: u64 = 1;
/// The most inode numbers that are reserved in each of two generations.
const MAX_RESERVED: usize = 200_000;

/// What a key refers to.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Target {
    /// A directory: a prefix of other keys.
    Dir,
    /// An object.
    File(ObjectInfo),
}

/// A file or directory that is referenced, open or waiting for its upload.
#[derive(Clone)]
pub(crate) struct BucketInode {
    /// Its key below the attached prefix; empty for the root.
    pub key: String,
    /// What the key referred to when it was last fetched.
    pub found: Target,
    /// When that was. `None` forces revalidation.
    pub seen: Option<Instant>,
    /// Content that is being changed or is not uploaded yet.
    pub staged: Option<Arc<Mutex<Staged>>>,
    /// Held while its content is staged, changed or uploaded, so that an upload sends one version.
    pub staging: Arc<Mutex<()>>,
    /// The number of open handles.
    pub opens: u32,
    /// The number of handles that can write.
    pub writers: u32,
    /// The number of writable handles that are being closed and whose changes are not safe yet.
    pub closing: u32,
    /// It is in the retry queue.
    pub is_kept: bool,
    /// An upload of its content has failed, so somebody else may have replaced the object since.
    pub upload_failed: bool,
    /// It was created on this node.
    pub is_created: bool,
    /// The modification time in its metadata.
    pub mtime: Option<Timestamp>,
    /// The version for which that time is known.
    pub mtime_of: Option<Target>,
    /// When this node last uploaded it. A response to an earlier request may describe the replaced version.
    pub stored: Option<Instant>,
    /// How often content was staged. Pages that were written then match no object, even if an earlier ETag returns.
    pub stagings: u64,
    /// It was unlinked or replaced.
    pub is_unlinked: bool,
    /// The number of references that callers hold.
    pub lookups: u64,
}

/// All inodes in use.
pub(crate) struct InodeTable {
    by_number: HashMap<u64, BucketInode>,
    by_key: BTreeMap<String, u64>,
    next: u64,
    /// Inode numbers of keys that have no inode: the recent generation, then the older one.
    reserved: [HashMap<String, u64>; 2],
}

/// Whether `key` is `dir`, or below it.
pub(crate) fn is_within(key: &str, dir: &str) -> bool {
    key.strip_prefix(dir).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

impl BucketInode {
    /// An inode with one reference.
    pub(crate) fn new(key: &str, found: Target, seen: Option<Instant>) -> BucketInode {
        BucketInode {
            key: key.to_owned(),
            found,
            seen,
            staged: None,
            staging: Arc::default(),
            opens: 0,
            writers: 0,
            closing: 0,
            is_kept: false,
            upload_failed: false,
            is_created: false,
            mtime: None,
            mtime_of: None,
            stored: None,
            stagings: 0,
            is_unlinked: false,
            lookups: 1,
        }
    }

    /// Whether staged content takes precedence over the bucket. That ends once it is uploaded and only readers are
    /// left.
    pub(crate) fn is_local(&self) -> bool {
        self.staged.is_some() && (self.writers + self.closing > 0 || self.is_kept)
    }

    /// Whether it is a new file that has no object yet.
    pub(crate) fn is_never_uploaded(&self) -> bool {
        self.is_created && self.stored.is_none() && matches!(&self.found, Target::File(base) if base.etag.is_none())
    }

    /// Replaces the object `base` with staged content.
    pub(crate) fn stage(&mut self, base: ObjectInfo, staged: Staged) -> Arc<Mutex<Staged>> {
        self.found = Target::File(base);
        self.stagings += 1;
        self.staged.insert(Arc::new(Mutex::new(staged))).clone()
    }

    /// Applies what the bucket reported at the time `seen`. Returns `false` if that needs a new inode: the file type
    /// has changed, or the new version's pages would mix with those of current readers.
    pub(crate) fn update(&mut self, found: &Target, seen: Instant) -> bool {
        if self.is_newer_than(seen) {
            return true;
        }
        if (self.found == Target::Dir) != (*found == Target::Dir) {
            return false;
        }
        let is_same = |now| if self.staged.is_some() { self.may_be_version(now) } else { self.is_version(now) };
        if matches!(found, Target::File(now) if !is_same(now)) {
            if self.opens > 0 && self.writers == 0 {
                return false;
            }
            self.staged = None;
        }
        (self.found, self.seen) = (found.clone(), Some(seen));
        true
    }

    /// Whether the local state is newer than what the bucket reported at the time `seen`.
    pub(crate) fn is_newer_than(&self, seen: Instant) -> bool {
        self.is_local() || self.stored.is_some_and(|stored| stored > seen)
    }

    /// Whether `object` may be the version that was staged or uploaded here. Ignores the time, which the service
    /// assigns.
    pub(crate) fn may_be_version(&self, object: &ObjectInfo) -> bool {
        let Target::File(known) = &self.found else { return false };
        known.size == object.size && (object.etag.is_none() || known.etag == object.etag)
    }

    /// Whether `object` is the same version as this inode's.
    pub(crate) fn is_version(&self, object: &ObjectInfo) -> bool {
        let Target::File(now) = &self.found else { return false };
        match (&now.etag, &object.etag) {
            (Some(now), Some(then)) => now == then,
            _ => (now.size, now.modified) == (object.size, object.modified),
        }
    }
}

impl InodeTable {
    /// The files that are open for writing, or are being closed.
    pub(crate) fn being_written(&self) -> BTreeSet<u64> {
        self.by_number.iter().filter(|(_, inode)| inode.writers + inode.closing > 0).map(|(id, _)| *id).collect()
    }

    /// Creates a table that holds only the root.
    pub(crate) fn new() -> InodeTable {
        let root = BucketInode::new("", Target::Dir, None);
        InodeTable {
            by_number: HashMap::from([(ROOT, root)]),
            by_key: BTreeMap::from([(String::new(), ROOT)]),
            next: ROOT + 1,
            reserved: Default::default(),
        }
    }

    /// Returns all inodes with their numbers.
    pub(crate) fn all(&self) -> Vec<(u64, BucketInode)> {
        self.by_number.clone().into_iter().collect()
    }

    /// The lowest number that has not been given out.
    pub(crate) fn next_number(&self) -> u64 {
        self.next
    }

    /// Adds an inode of an earlier process, which has given out the numbers below `next`.
    pub(crate) fn insert(&mut self, id: u64, inode: BucketInode, next: u64) {
        self.next = self.next.max(next);
        if !inode.is_unlinked {
            self.by_key.insert(inode.key.clone(), id);
        }
        self.by_number.insert(id, inode);
    }

    /// Returns an inode.
    pub(crate) fn get(&self, id: u64) -> Option<&BucketInode> {
        self.by_number.get(&id)
    }

    /// Returns an inode for modification.
    pub(crate) fn get_mut(&mut self, id: u64) -> Option<&mut BucketInode> {
        self.by_number.get_mut(&id)
    }

    /// Returns the inode number of `key`, if it has an inode.
    pub(crate) fn id_of(&self, key: &str) -> Option<u64> {
        self.by_key.get(key).copied()
    }

    /// Records what `key` referred to at the time `seen`, and takes a reference to its inode. A file that became a
    /// directory, or the reverse, gets a new inode.
    pub(crate) fn enter(&mut self, key: &str, found: Target, seen: Instant) -> u64 {
        let known = self.by_key.get(key).and_then(|id| Some((*id, self.by_number.get_mut(id)?)));
        if let Some((id, inode)) = known
            && inode.update(&found, seen)
        {
            inode.lookups += 1;
            return id;
        }
        self.unlink_key(key);
        let id = self.take_number(key);
        self.by_number.insert(id, BucketInode::new(key, found, Some(seen)));
        self.by_key.insert(key.to_owned(), id);
        id
    }

    /// The inode number for a listing to report: the one that `key` has, or gets at its next lookup.
    pub(crate) fn number_of(&mut self, key: &str) -> u64 {
        self.id_of(key).unwrap_or_else(|| {
            let id = self.take_number(key);
            self.reserve(key.to_owned(), id);
            id
        })
    }

    fn take_number(&mut self, key: &str) -> u64 {
        self.reserved.iter_mut().find_map(|reserved| reserved.remove(key)).unwrap_or_else(|| {
            self.next += 1;
            self.next - 1
        })
    }

    fn reserve(&mut self, key: String, id: u64) {
        let [recent, older] = &mut self.reserved;
        if recent.len() >= MAX_RESERVED {
            *older = std::mem::take(recent);
        }
        recent.insert(key, id);
    }

    /// Marks the inode of `key` as unlinked.
    pub(crate) fn unlink_key(&mut self, key: &str) {
        if let Some(id) = self.by_key.remove(key)
            && let Some(inode) = self.by_number.get_mut(&id)
        {
            inode.is_unlinked = true;
        }
    }

    /// Moves `from` and everything below it to `to`.
    pub(crate) fn rename(&mut self, from: &str, to: &str) {
        self.unlink_key(to);
        let moved: Vec<String> = self.below(from).map(|(key, _)| key.clone()).chain([from.to_owned()]).collect();
        for old in moved {
            let new = format!("{to}{}", old.strip_prefix(from).unwrap_or_default());
            if let Some(id) = self.by_key.remove(&old)
                && let Some(inode) = self.by_number.get_mut(&id)
            {
                inode.key.clone_from(&new);
                inode.seen = None;
                self.by_key.insert(new, id);
            }
        }
    }

    fn below(&self, dir: &str) -> impl Iterator<Item = (&String, &u64)> {
        let below = if dir.is_empty() { String::new() } else { format!("{dir}/") };
        self.by_key.range(below.clone()..).take_while(move |(key, _)| key.starts_with(&below))
    }

    /// Returns the inode of `key` if its staged content takes precedence over the bucket.
    pub(crate) fn local(&self, key: &str) -> Option<&BucketInode> {
        self.get(self.id_of(key)?).filter(|inode| inode.is_local())
    }

    /// Returns the inodes below the directory `key` whose staged content takes precedence over the bucket.
    pub(crate) fn local_below(&self, key: &str) -> Vec<(u64, String)> {
        let own = self.below(key).filter(|(_, id)| self.get(**id).is_some_and(BucketInode::is_local));
        own.map(|(key, id)| (*id, key.clone())).collect()
    }

    /// Returns references. Unless the file is open or kept, drops its staged content, and with the last reference the
    /// inode.
    pub(crate) fn forget(&mut self, id: u64, lookups: u64) {
        let Some(inode) = self.by_number.get_mut(&id) else { return };
        inode.lookups = inode.lookups.saturating_sub(lookups);
        if inode.opens > 0 || inode.is_kept {
            return;
        }
        inode.staged = None;
        if id != ROOT && inode.lookups == 0 {
            if self.by_key.get(&inode.key) == Some(&id) {
                let key = inode.key.clone();
                self.by_key.remove(&key);
                self.reserved.iter_mut().for_each(|reserved| _ = reserved.remove(&key));
                self.reserve(key, id);
            }
            self.by_number.remove(&id);
        }
    }
}
