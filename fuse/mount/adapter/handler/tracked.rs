//! What Linux may cache of a tracked directory, which the host changes underneath.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use nexus_kernel::vfs::{CachePolicy, Invalidation};
use nexus_kernel::{FileId, fs};
use nexus_server::runs::ChangeClock;
use nexus_services::{Edit, EntryName, Tracked};

use super::{FuseHandler, names, replay};
use crate::adapter::view::FILE_TTL;

/// Returns the function that passes the host's changes on to Linux.
pub(crate) fn listener_for_tracked(
    handler: &Arc<FuseHandler>,
    tracked: &Tracked,
) -> impl Fn(&Invalidation<'_>) + Send + Sync + use<> {
    let handler = Arc::downgrade(handler);
    let zone = tracked.outer(FileId::ROOT).zone();
    let outer = move |file: FileId| FileId::new(zone, file.ino());
    move |change| {
        let Some(handler) = handler.upgrade() else { return };
        handler.invalidate_local(&match *change {
            Invalidation::Attributes(file) | Invalidation::Content(file, _) => Invalidation::Attributes(outer(file)),
            Invalidation::Entry { dir, name, previous } => {
                Invalidation::Entry { dir: outer(dir), name, previous: previous.map(outer) }
            }
        });
    }
}

/// Returns the function that passes the host's changes on to the run's watchers.
pub(crate) fn edit_listener_for_tracked(
    handler: &Arc<FuseHandler>,
    tracked: &Tracked,
) -> impl Fn(Edit) + Send + Sync + use<> {
    let handler = Arc::downgrade(handler);
    let zone = tracked.outer(FileId::ROOT).zone();
    let outer = move |file: FileId| FileId::new(zone, file.ino());
    let outer_name = move |entry: EntryName| EntryName { dir: outer(entry.dir), ..entry };
    move |edit| {
        let Some(handler) = handler.upgrade() else { return };
        let edit = Edit {
            entry: outer_name(edit.entry),
            previous: edit.previous.map(outer),
            renamed_from: edit.renamed_from.map(outer_name),
            ..edit
        };
        replay::record_edit(&handler, edit);
    }
}

/// Returns the function that passes on the changes of a run's overlay, which has the ids of its view.
pub(crate) fn listener_for_overlay(handler: &Arc<FuseHandler>) -> impl Fn(&Invalidation<'_>) + Send + Sync + use<> {
    let handler = Arc::downgrade(handler);
    move |change| {
        if let Some(handler) = handler.upgrade() {
            handler.invalidate_local(change);
        }
    }
}

/// Limits the lifetime that the directory offers for a file to what the connection can invalidate.
pub(super) fn ttl(
    handler: &FuseHandler,
    attr: &fs::Attr,
    offered: Duration,
    is_current: impl Fn() -> bool,
) -> Duration {
    if !handler.view_cache.caches_names() {
        return offered.min(FILE_TTL);
    }
    if names::may_cache(handler, attr) && is_current() { offered } else { Duration::ZERO }
}

/// A number that changes whenever the listing of a directory that has just been opened may have, if there is one.
pub(super) fn listing_version(handler: &FuseHandler, dir: FileId) -> Option<u64> {
    let is_watched = matches!(handler.policy(dir), CachePolicy::Expires { ttl, .. } if ttl > FILE_TTL);
    // The watch reports a moment later. The time covers that moment, unless a change within its tick leaves it as it is.
    let changed = handler.fs.cache().peek(dir)?.ctime;
    let is_settled = ChangeClock::now().has_passed(changed);
    let mut hasher = DefaultHasher::new();
    (handler.view_cache.listings_version()?, changed.sec, changed.nsec).hash(&mut hasher);
    (is_watched && is_settled).then(|| hasher.finish())
}
