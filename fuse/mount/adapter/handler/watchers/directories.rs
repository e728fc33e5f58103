//! Raises `IN_CREATE` for a directory that was made or moved from elsewhere, so that recursive watchers add it.
//!
//! A thread of the helper calls mkdir(2) on the directory's path. Its LOOKUP is told that the name is free, and its MKDIR
//! gets the existing directory, so nothing reaches the file system. Before and after, the thread identifies itself by
//! looking up a secret name in the parent.
//!
//! Unlinks and renames are never repeated in this way: one that the daemon took for a program's would destroy a file.

use std::collections::HashSet;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::time::Duration;

use nexus_fuse_transport::{Entry, Errno, Handler, Header, Operation, Reply};
use nexus_kernel::model::FileKind;
use nexus_kernel::{Clock, FileId, SystemClock, Timestamp};

use super::{BATCH, Link, Watchers, is_watched, list_known};
use crate::adapter::FuseHandler;
use crate::adapter::handler::paths::entry_path;
use crate::adapter::inotify::Watches;

/// The secret names, which follow [`FuseHandler::alias_prefix`].
pub(crate) const ANNOUNCE_BEGIN: &str = "announce";
pub(crate) const ANNOUNCE_END: &str = "announced";
/// The error with which the daemon acknowledges them. No real lookup returns it.
pub(crate) const ANNOUNCE_REPLY: i32 = nix::libc::EINPROGRESS;

/// Answers a request if it belongs to an announcement.
pub(in crate::adapter) fn answer(handler: &FuseHandler, header: &Header, operation: Operation<'_>) -> Option<Reply> {
    let (Operation::Lookup { name } | Operation::Mkdir { name, .. }) = operation else { return None };
    let announcers = &handler.watchers.get()?.announcers;
    if let Some(word) = name.strip_prefix(handler.aliases.prefix().as_bytes()) {
        // All processes of other pid namespaces have the id 0.
        if word == ANNOUNCE_BEGIN.as_bytes() && header.pid != 0 {
            announcers.write().insert(header.pid, header.node);
        } else if word == ANNOUNCE_END.as_bytes() {
            announcers.write().remove(&header.pid);
        } else {
            return None;
        }
        return Some(Errno::new(ANNOUNCE_REPLY).into());
    }
    if announcers.read().get(&header.pid) != Some(&header.node) {
        return None;
    }
    if matches!(operation, Operation::Lookup { .. }) || !is_directory(handler, handler.view.node(header.node), name) {
        return Some(Errno::ENOENT.into());
    }
    Some(match handler.call(header, Operation::Lookup { name }) {
        Reply::Entry(entry) if entry.node != 0 => Reply::Entry(Entry { ttl: Duration::ZERO, ..entry }),
        _ => Errno::ENOENT.into(),
    })
}

/// Returns the paths of the next new directories whose parent somebody watches, and drops the others.
pub(super) fn take_batch(handler: &FuseHandler, watchers: &Watchers, watches: &mut Watches) -> Vec<PathBuf> {
    let mut pending = watchers.pending.lock();
    if pending.patches > 0 {
        return Vec::new();
    }
    let mut links = std::mem::take(&mut pending.directories);
    let missed_since = pending.missed_since.take();
    pending.last_batch = SystemClock.now();
    drop(pending);
    if links.is_empty() && missed_since.is_none() {
        return Vec::new();
    }
    // Read after the names were taken. A watcher that adds a parent later still finds them by listing it.
    let Some(watched) = watches.inodes() else { return Vec::new() };
    if let Some(since) = missed_since {
        links.extend(unwatched_since(handler, &watched, since));
    }
    let mut paths = Vec::new();
    for (dir, name) in links.into_iter().filter(|(dir, _)| is_watched(handler, &watched, *dir)) {
        if paths.len() >= BATCH {
            watchers.pending.lock().directories.insert((dir, name));
        } else if is_directory(handler, dir, &name) {
            paths.extend(entry_path(handler, dir, &name));
        }
    }
    paths
}

/// Whether a name leads to a directory, other than the root of a zone.
fn is_directory(handler: &FuseHandler, dir: FileId, name: &[u8]) -> bool {
    let Some(volume) = &handler.volume else { return false };
    volume.lookup(dir, name).is_ok_and(|found| found.inode.is_dir() && found.node.zone() == dir.zone())
}

/// Finds the directories that were made after `since`, and that are not watched although their parents are.
fn unwatched_since(handler: &FuseHandler, watched: &HashSet<u64>, since: Timestamp) -> Vec<Link> {
    let mut found = Vec::new();
    list_known(handler, &|dir| is_watched(handler, watched, dir), &mut |dir, entry| {
        let is_child = entry.kind == FileKind::Directory && entry.name != "." && entry.name != "..";
        if is_child && !is_watched(handler, watched, entry.node) {
            found.push((dir, entry));
        }
        ControlFlow::Continue(())
    });
    found.retain(|(_, entry)| handler.fs.cache().peek(entry.node).is_some_and(|inode| inode.btime >= since));
    found.into_iter().map(|(dir, entry)| (dir, Box::from(&*entry.name))).collect()
}
