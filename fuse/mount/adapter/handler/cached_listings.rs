//! [`CachedListings`]: lets Linux open the directories of a tracked directory without asking.
//!
//! OPENDIR and RELEASEDIR would be nearly all requests of a warm `git status`. Once OPENDIR is refused, Linux keeps every
//! listing of the connection, and reads it anew only if the directory's mtime has changed or its pages are invalidated. So
//! this module does what the reply to OPENDIR does elsewhere:
//!
//! - It checks the right to list, at each READDIR.
//! - It invalidates listings when a name or a right changes, and those of unwatched directories within a second.
//! - It keeps a handle from one READDIR to the next. That only saves time, since a cookie stays valid without it.

use std::collections::{HashMap, HashSet};

use nexus_fuse_transport::Header;
use nexus_kernel::vfs::{CachePolicy, Handle};
use nexus_kernel::{Error, FileId, RequestContext, Result};
use parking_lot::Mutex;

use super::{FuseHandler, names, owners};
use crate::adapter::coherence::{CachedName, NameCache};
use crate::adapter::translate::context;
use crate::adapter::view::FILE_TTL;

/// The most handles that are kept for readers who have not reached the end.
const MAX_READERS: usize = 64;

pub(super) struct CachedListings {
    /// Reports the host's changes that have not been reported yet.
    report_changes: Box<dyn Fn() + Send + Sync>,
    /// The directories whose listing Linux may have.
    listed: Mutex<HashSet<u64>>,
    readers: Mutex<Readers>,
}

#[derive(Default)]
struct Readers {
    by_dir: HashMap<FileId, Reader>,
    last_turn: u64,
}

struct Reader {
    /// The number of the last READDIR of the directory. Only that one may leave its handle, which has the newest listing.
    turn: u64,
    /// `None` during that READDIR.
    handle: Option<Handle>,
}

/// Stops OPENDIR for a connection that has had none yet, if its caches can be invalidated.
pub(crate) fn cache_listings(handler: &FuseHandler, report_changes: impl Fn() + Send + Sync + 'static) {
    handler.view_cache.cache_listings(CachedListings {
        report_changes: Box::new(report_changes),
        listed: Mutex::default(),
        readers: Mutex::default(),
    });
}

fn listing_of(node: u64) -> CachedName {
    CachedName { dir: node, name: Box::default() }
}

impl CachedListings {
    /// Answers a READDIR that has no handle. `list` fills the reply, and returns its length.
    pub(super) fn read(
        &self,
        handler: &FuseHandler,
        header: &Header,
        list: impl FnOnce(Handle) -> Result<usize>,
    ) -> Result<usize> {
        owners::check_listing(handler, header)?;
        let dir = handler.view.node(header.node);
        // Before the listing is made, so that any later change finds it.
        self.listed.lock().insert(header.node);
        let Reader { turn, handle } = self.take_reader(dir);
        let handle = match handle.map_or_else(|| handler.fs.opendir(&context(header), dir), Ok) {
            Ok(handle) => handle,
            Err(error) => {
                self.end_turn(handler, dir, turn, None);
                // Linux does not resolve the path again for a READDIR. This is its own error for a deleted directory.
                return Err(if error == Error::Stale { Error::NotFound } else { error });
            }
        };
        let listed = list(handle);
        if matches!(listed, Ok(1..)) {
            self.end_turn(handler, dir, turn, Some(handle));
        } else {
            self.end_turn(handler, dir, turn, None);
            release(handler, dir, handle);
        }
        let is_unwatched =
            matches!(handler.policy(dir), CachePolicy::Expires { ttl, .. } if !ttl.is_zero() && ttl <= FILE_TTL);
        if is_unwatched || !names::may_cache_listing(handler, dir) {
            // The queue repeats an invalidation within a second, by when Linux has stored this reply.
            handler.view_cache.names().queue(listing_of(header.node));
        }
        listed
    }

    fn take_reader(&self, dir: FileId) -> Reader {
        let mut readers = self.readers.lock();
        readers.last_turn += 1;
        let turn = readers.last_turn;
        let previous = readers.by_dir.insert(dir, Reader { turn, handle: None });
        Reader { turn, handle: previous.and_then(|reader| reader.handle) }
    }

    /// Keeps `handle` for the directory's next READDIR, unless a later one has begun.
    fn end_turn(&self, handler: &FuseHandler, dir: FileId, turn: u64, handle: Option<Handle>) {
        let mut unused = Vec::new();
        let mut readers = self.readers.lock();
        if readers.by_dir.get(&dir).is_none_or(|reader| reader.turn != turn) {
            unused.push((dir, handle));
        } else if handle.is_some() {
            readers.by_dir.insert(dir, Reader { turn, handle });
        } else {
            readers.by_dir.remove(&dir);
        }
        if readers.by_dir.len() > MAX_READERS
            && let Some(oldest) = readers.by_dir.iter().min_by_key(|(_, reader)| reader.turn).map(|(dir, _)| *dir)
        {
            unused.push((oldest, readers.by_dir.remove(&oldest).and_then(|reader| reader.handle)));
        }
        drop(readers);
        for (dir, handle) in unused {
            if let Some(handle) = handle {
                release(handler, dir, handle);
            }
        }
    }

    /// Returns the invalidation for the listing of a directory, if Linux may have that.
    pub(super) fn take(&self, node: u64) -> Option<CachedName> {
        self.listed.lock().remove(&node).then(|| listing_of(node))
    }

    /// Queues the invalidation of every listing.
    pub(super) fn invalidate_all(&self, names: &NameCache) {
        let listed = std::mem::take(&mut *self.listed.lock());
        for node in listed {
            names.queue(listing_of(node));
        }
    }

    /// Returns once Linux has dropped what the host's changes so far have outdated.
    pub(super) fn catch_up(&self) {
        (self.report_changes)();
    }

    /// Closes the handles, at the end of the connection.
    pub(super) fn close(&self, handler: &FuseHandler) {
        let readers = std::mem::take(&mut self.readers.lock().by_dir);
        for (dir, reader) in readers {
            if let Some(handle) = reader.handle {
                release(handler, dir, handle);
            }
        }
    }
}

/// Syncs a directory that Linux has opened without asking.
pub(super) fn sync(handler: &FuseHandler, ctx: &RequestContext, dir: FileId) -> Result<()> {
    let handle = handler.fs.opendir(ctx, dir)?;
    let synced = handler.fs.fsyncdir(ctx, dir, handle);
    release(handler, dir, handle);
    synced
}

fn release(handler: &FuseHandler, dir: FileId, handle: Handle) {
    // Nothing is written through such a handle, so a failure loses nothing.
    let _ = handler.fs.releasedir(&RequestContext::ROOT, dir, handle);
}
