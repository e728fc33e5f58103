//! Wakes the programs that watch a mount with inotify, when its files are changed from elsewhere.
//!
//! Linux reports only what passes through the mount itself. So a helper process sets the modification time of each
//! changed file and directory to [`WAKE_TIME`], which the daemon acknowledges without storing it.

use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use nexus_fuse_transport::{SetAttr, SetTime, Time};
use nexus_kernel::query::history::read;
use nexus_kernel::query::names::first_name;
use nexus_kernel::vfs::{Handle, Invalidation};
use nexus_kernel::{FileId, RequestContext};
use nexus_server::gate;
use parking_lot::Mutex;

use super::paths::{directory_path, entry_path};
use super::{BlockingInvalidator, FuseHandler};
use crate::adapter::inotify::Watches;

/// No clock and no program chooses this time.
pub(crate) const WAKE_TIME: Time = Time { sec: 19_691_231, nsec: 918_273_645 };
/// The pause before each batch, in which further changes of the same files collect.
const DELAY: Duration = Duration::from_millis(50);
/// Most events in one batch.
const BATCH: usize = 256;
/// Most changes of each kind that wait. Further ones are dropped.
const MAX_PENDING: usize = 16_384;
/// Most entries that are read to find the names of files, in a zone without a name index.
const MAX_LISTED: usize = 100_000;
/// How long the thread and the helper stay without work.
const IDLE: Duration = Duration::from_secs(5);

/// A name in a directory.
type Link = (FileId, Box<[u8]>);

/// The changes of which the watchers of one mount have not heard yet.
pub(super) struct Watchers {
    device: (u32, u32),
    pending: Mutex<Pending>,
}

#[derive(Default)]
struct Pending {
    /// Files whose content or attributes have changed, and directories.
    files: HashSet<FileId>,
    /// Names that were added, replaced or removed.
    names: HashSet<Link>,
    has_thread: bool,
    /// The merges, restores and undos whose changes Linux may still have cached the old names of.
    patches: usize,
}

/// Holds a mount's events back. A touch that finds a cached absence of the name would report nothing.
pub(crate) struct HeldEvents(Arc<FuseHandler>);

impl HeldEvents {
    pub fn new(handler: &Arc<FuseHandler>) -> HeldEvents {
        handler.watchers.get().inspect(|watchers| watchers.pending.lock().patches += 1);
        HeldEvents(handler.clone())
    }
}

impl Drop for HeldEvents {
    fn drop(&mut self) {
        if let Some(mut pending) = self.0.watchers.get().map(|watchers| watchers.pending.lock()) {
            pending.patches = pending.patches.saturating_sub(1);
        }
    }
}

/// Starts waking the watchers of the owner's mount with this device number.
pub(crate) fn wake_watchers(handler: &FuseHandler, device: (u32, u32)) {
    if !handler.options.is_view {
        let _ = handler.watchers.set(Watchers { device, pending: Mutex::default() });
    }
}

/// Whether a request comes from the helper, and must change nothing.
pub(super) fn is_wake_up(handler: &FuseHandler, set: &SetAttr) -> bool {
    set.mtime == Some(SetTime::At(WAKE_TIME)) && set.size.is_none() && !handler.options.is_view
}

/// Records a change of a local file. It does not block.
pub(super) fn local_change(handler: &FuseHandler, change: &Invalidation<'_>) {
    match *change {
        Invalidation::Attributes(file) | Invalidation::Content(file, _) => changed(handler, &[file]),
        Invalidation::Entry { dir, name, .. } if handler.known(dir).is_some() => record(handler, |pending| {
            // Directories are few, and each stands for any number of names.
            pending.files.extend((pending.files.len() < 2 * MAX_PENDING).then_some(dir));
            pending.names.extend((pending.names.len() < MAX_PENDING).then(|| (dir, name.into())));
        }),
        Invalidation::Entry { .. } => {}
    }
}

/// Records that files or directories have changed. It does not block.
pub(super) fn changed(handler: &FuseHandler, files: &[FileId]) {
    record(handler, |pending| {
        let room = MAX_PENDING.saturating_sub(pending.files.len());
        pending.files.extend(files.iter().take(room));
    });
}

fn record(handler: &FuseHandler, add: impl FnOnce(&mut Pending)) {
    let Some(watchers) = handler.watchers.get() else { return };
    let mut pending = watchers.pending.lock();
    add(&mut pending);
    if !pending.has_thread {
        let (this, watches) = (handler.this.clone(), Watches::new(watchers.device.0, watchers.device.1));
        pending.has_thread =
            std::thread::Builder::new().name("watchers".into()).spawn(move || run(&this, watches)).is_ok();
    }
}

fn run(this: &Weak<FuseHandler>, mut watches: Watches) {
    let (mut helper, mut active): (Option<Arc<dyn BlockingInvalidator>>, _) = (None, Instant::now());
    loop {
        std::thread::sleep(DELAY);
        let Some(handler) = this.upgrade().filter(|handler| !handler.has_ended()) else { return };
        let Some(watchers) = handler.watchers.get() else { return };
        let mut pending = watchers.pending.lock();
        if pending.files.is_empty() && pending.names.is_empty() {
            pending.has_thread = active.elapsed() < IDLE;
            if pending.has_thread { continue } else { return }
        }
        drop(pending);
        active = Instant::now();
        let Some(watched) = watches.inodes() else { continue };
        let paths = take_batch(&handler, watchers, &watched);
        if let Some(_no_restart) = gate::try_enter().filter(|_| !paths.is_empty()) {
            helper = helper.or_else(|| handler.start_helper());
            helper.iter().for_each(|helper| helper.touch(&paths));
        }
    }
}

/// Returns the paths of the next changes that somebody watches, and drops those that nobody does.
fn take_batch(handler: &FuseHandler, watchers: &Watchers, watched: &HashSet<u64>) -> Vec<PathBuf> {
    let (files, names) = {
        let mut pending = watchers.pending.lock();
        if pending.patches > 0 {
            return Vec::new();
        }
        (std::mem::take(&mut pending.files), std::mem::take(&mut pending.names))
    };
    if watched.is_empty() {
        return Vec::new();
    }
    let is_watched = |file: FileId| handler.known(file).is_some() && watched.contains(&handler.shown_ino(file));
    let (mut dirs, mut links, mut unnamed) = (Vec::new(), names, HashSet::new());
    links.retain(|(dir, _)| is_watched(*dir));
    for file in files {
        match handler.fs.cache().peek(file).filter(|inode| inode.nlink > 0) {
            Some(inode) if inode.is_dir() => dirs.extend(is_watched(file).then_some(file)),
            Some(_) => match indexed_name(handler, file) {
                Some(link) => links.extend((is_watched(link.0) || is_watched(file)).then_some(link)),
                None => _ = unnamed.insert(file),
            },
            None => {}
        }
    }
    let mut paths = Vec::new();
    if !unnamed.is_empty() {
        let found = find_names(handler, &unnamed, &is_watched);
        let alone = unnamed.into_iter().filter(|file| !found.contains_key(file) && is_watched(*file));
        paths.extend(alone.take(BATCH).map(|file| PathBuf::from(format!("{}{file}", handler.alias_prefix))));
        links.extend(found.into_values());
    }
    let (mut dirs, mut links) = (dirs.into_iter(), links.into_iter());
    paths.extend(dirs.by_ref().take(BATCH).filter_map(|dir| directory_path(handler, dir)));
    paths.extend(links.by_ref().take(BATCH).filter_map(|(dir, name)| entry_path(handler, dir, &name)));
    let mut pending = watchers.pending.lock();
    pending.files.extend(dirs);
    let room = MAX_PENDING.saturating_sub(pending.names.len());
    pending.names.extend(links.take(room));
    paths
}

fn indexed_name(handler: &FuseHandler, file: FileId) -> Option<Link> {
    let zone = handler.volume.as_ref()?.router().zone(file.zone()).ok()?;
    let found = read(&*zone, |state| first_name(state, file.ino())).ok()??;
    Some((FileId::new(file.zone(), found.parent), Box::from(&*found.name)))
}

/// Looks for files in the watched directories.
fn find_names(
    handler: &FuseHandler,
    files: &HashSet<FileId>,
    is_watched: &dyn Fn(FileId) -> bool,
) -> HashMap<FileId, Link> {
    let (mut found, mut budget) = (HashMap::new(), MAX_LISTED);
    let Some(volume) = handler.volume.as_deref() else { return found };
    let is_near = |dir: &FileId| is_watched(*dir) && files.iter().any(|file| file.zone() == dir.zone());
    for dir in handler.lookups.all().into_iter().map(|node| handler.view.node(node)).filter(is_near) {
        let mut cookie = 0;
        while budget > 0 && found.len() < files.len() {
            let start = cookie;
            let mut visit = |entry: nexus_kernel::fs::DirEntry| {
                (cookie, budget) = (entry.cookie, budget.saturating_sub(1));
                found.extend(files.contains(&entry.node).then(|| (entry.node, (dir, Box::from(&*entry.name)))));
                ControlFlow::Continue(())
            };
            let listed = nexus_kernel::FileSystem::readdir(
                volume,
                &RequestContext::ROOT,
                dir,
                Handle::NONE,
                start,
                false,
                &mut visit,
            );
            if listed.is_err() || cookie == start {
                break;
            }
        }
    }
    found
}
