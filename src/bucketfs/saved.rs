//! [`SavedBucket`]: what a [`BucketFs`](crate::BucketFs) keeps only in memory, for the process that takes over its clients.
//!
//! The next release reads these types. Rename nothing in them, and give new fields defaults.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Instant, SystemTime};

use nexus_drivers::object_store::ObjectInfo;
use nexus_kernel::vfs::SavedLocks;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::close::Writer;
use crate::inodes::{BucketInode, Target};
use crate::listing::Listing;
use crate::staging::{SavedContent, Staged};
use crate::state::{OpenFile, State};

/// The inodes, handles and locks of a bucket on which no call is in flight.
#[derive(Serialize, Deserialize)]
pub struct SavedBucket {
    inodes: Vec<SavedInode>,
    next_inode: u64,
    handles: Vec<SavedHandle>,
    listings: Vec<(u64, Listing)>,
    next_handle: u64,
    remembered_dirs: Vec<String>,
    began: SystemTime,
    pub(crate) locks: SavedLocks,
}

#[derive(Serialize, Deserialize)]
struct SavedInode {
    id: u64,
    key: String,
    found: Target,
    content: Option<SavedContent>,
    is_kept: bool,
    is_never_uploaded: bool,
    is_unlinked: bool,
    stagings: u64,
    lookups: u64,
}

#[derive(Serialize, Deserialize)]
struct SavedHandle {
    handle: u64,
    inode: u64,
    object: ObjectInfo,
    writes: bool,
    writer: Option<Writer>,
}

impl SavedBucket {
    pub(crate) fn of(state: &State, locks: SavedLocks) -> Self {
        // Cloned first, because staged content is locked before the inode table.
        let (inodes, next_inode) = {
            let table = state.inodes.lock();
            (table.all(), table.next_number())
        };
        let inode = |(id, inode): (u64, BucketInode)| SavedInode {
            id,
            content: inode.staged.as_ref().map(|staged| staged.lock().save()),
            is_never_uploaded: inode.is_never_uploaded(),
            key: inode.key,
            found: inode.found,
            is_kept: inode.is_kept,
            is_unlinked: inode.is_unlinked,
            stagings: inode.stagings,
            lookups: inode.lookups,
        };
        let handle = |(handle, open): (&u64, &Arc<OpenFile>)| SavedHandle {
            handle: *handle,
            inode: open.inode,
            object: open.object.clone(),
            writes: open.writes,
            writer: open.writer.get().cloned(),
        };
        Self {
            inodes: inodes.into_iter().map(inode).collect(),
            next_inode,
            handles: state.opens.lock().iter().map(handle).collect(),
            listings: state.listings.lock().iter().map(|(handle, listing)| (*handle, listing.lock().clone())).collect(),
            next_handle: state.next_number(),
            remembered_dirs: state.remembered_dirs.lock().iter().cloned().collect(),
            began: state.began,
            locks,
        }
    }

    /// Fills a new state. Names and attributes are fetched again when they are next used.
    pub(crate) fn restore(&self, state: &mut State) -> io::Result<()> {
        state.began = self.began;
        state.next.store(self.next_handle, Ordering::Relaxed);
        state.remembered_dirs.get_mut().extend(self.remembered_dirs.iter().cloned());
        let listings = self.listings.iter().map(|(handle, listing)| (*handle, Arc::new(Mutex::new(listing.clone()))));
        state.listings.get_mut().extend(listings);
        let table = state.inodes.get_mut();
        for old in &self.inodes {
            let staged = old.content.as_ref().map(|content| Staged::restore(&state.config.staging_dir, content));
            let staged = staged.transpose()?.flatten();
            // A retry may have uploaded it since, and deleted its content.
            let is_kept = old.is_kept && staged.is_some();
            state.kept.get_mut().extend(is_kept.then_some(old.id));
            let inode = BucketInode {
                staged: staged.map(|staged| Arc::new(Mutex::new(staged))),
                is_kept,
                upload_failed: is_kept,
                is_created: old.is_never_uploaded,
                is_unlinked: old.is_unlinked,
                stagings: old.stagings,
                lookups: old.lookups,
                ..BucketInode::new(&old.key, old.found.clone(), None::<Instant>)
            };
            table.insert(old.id, inode, self.next_inode);
        }
        for SavedHandle { handle, inode, object, writes, writer } in &self.handles {
            let Some(entry) = table.get_mut(*inode) else { continue };
            entry.opens += 1;
            entry.writers += u32::from(*writes);
            let open = OpenFile::new(*inode, object.clone(), *writes);
            writer.iter().for_each(|writer| _ = open.writer.set(writer.clone()));
            state.opens.get_mut().insert(*handle, Arc::new(open));
        }
        Ok(())
    }
}
