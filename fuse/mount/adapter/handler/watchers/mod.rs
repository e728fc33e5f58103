//! Wakes the programs that watch a mount with inotify, when its files are changed from elsewhere.
//!
//! Linux reports only what passes through the mount itself. So a helper process sets the modification time of each
//! changed file and directory to [`WAKE_TIME`], which the daemon acknowledges without storing it.
//! A recursive watcher also needs to hear of new [`directories`].

pub(in crate::adapter) mod directories;

use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use nexus_fuse_transport::{Header, Operation, SetAttr, SetTime, Time};
use nexus_kernel::fs::{ChangeEvent, DirEntry};
use nexus_kernel::query::history::read;
use nexus_kernel::query::names::first_name;
use nexus_kernel::vfs::{Handle, Invalidation};
use nexus_kernel::{Clock, FileId, FileSystem, RequestContext, SystemClock, Timestamp, ZoneIndex};
use nexus_server::gate;
use parking_lot::{Mutex, RwLock};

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
    /// The threads of the helper that are announcing a directory, each with the node of its parent.
    announcers: RwLock<HashMap<u32, u64>>,
}

#[derive(Default)]
struct Pending {
    /// Files whose content or attributes have changed, and directories.
    files: HashSet<FileId>,
    /// Names that were added, replaced or removed.
    names: HashSet<Link>,
    /// Names that may lead to directories which did not have them.
    directories: HashSet<Link>,
    /// Set if names were missed: the directories that were made since then count as new.
    missed_since: Option<Timestamp>,
    /// When the last batch was taken.
    last_batch: Timestamp,
    /// What other members have changed in zones that are offline, and so do not show it yet.
    offline: HashMap<ZoneIndex, Unseen>,
    /// The directories that were named through this mount, and that their zone is going to report all the same.
    own: HashSet<Link>,
    has_thread: bool,
    /// The merges, restores and undos whose changes Linux may still have cached the old names of.
    patches: usize,
}

#[derive(Default)]
struct Unseen {
    files: HashSet<FileId>,
    directories: HashSet<Link>,
}

impl Pending {
    fn is_empty(&self) -> bool {
        self.files.is_empty() && self.names.is_empty() && self.directories.is_empty() && self.missed_since.is_none()
    }

    fn add_directory(&mut self, link: Link) {
        if self.directories.len() < MAX_PENDING {
            self.directories.insert(link);
        } else {
            self.missed_since.get_or_insert(self.last_batch);
        }
    }
}

/// Adds items to a set until it has [`MAX_PENDING`].
fn add_bounded<T: Eq + std::hash::Hash>(set: &mut HashSet<T>, items: impl IntoIterator<Item = T>) {
    let room = MAX_PENDING.saturating_sub(set.len());
    set.extend(items.into_iter().take(room));
}

/// Holds a mount's events back. A touch that finds a cached absence of the name would report nothing.
pub(crate) struct HeldEvents(Arc<FuseHandler>);

impl HeldEvents {
    pub(crate) fn new(handler: &Arc<FuseHandler>) -> HeldEvents {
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
        let pending = Mutex::new(Pending { last_batch: SystemClock.now(), ..Pending::default() });
        let _ = handler.watchers.set(Watchers { device, pending, announcers: RwLock::default() });
    }
}

/// Whether a request comes from the helper, and must change nothing.
pub(super) fn is_wake_up(handler: &FuseHandler, set: &SetAttr) -> bool {
    set.mtime == Some(SetTime::At(WAKE_TIME)) && set.size.is_none() && !handler.options.is_view
}

/// Records a change of a local file. It does not block.
pub(super) fn local_change(handler: &FuseHandler, change: &Invalidation<'_>) {
    match *change {
        Invalidation::Attributes(file) | Invalidation::Content(file, _) => {
            record(handler, |pending| add_bounded(&mut pending.files, [file]))
        }
        Invalidation::Entry { dir, name, .. } if handler.known(dir).is_some() => record(handler, |pending| {
            // Directories are few, and each stands for any number of names.
            pending.files.extend((pending.files.len() < 2 * MAX_PENDING).then_some(dir));
            pending.names.extend((pending.names.len() < MAX_PENDING).then(|| (dir, name.into())));
            pending.add_directory((dir, name.into()));
        }),
        Invalidation::Entry { .. } => {}
    }
}

/// Records that files or directories of a replicated zone have changed. It does not block.
pub(super) fn edited(handler: &FuseHandler, zone: ZoneIndex, files: &[FileId]) {
    record(handler, |pending| {
        let set = if is_offline(handler, zone) {
            &mut pending.offline.entry(zone).or_default().files
        } else {
            &mut pending.files
        };
        add_bounded(set, files.iter().copied());
    });
}

/// Records that a directory of a replicated zone may have got a name. It does not block.
pub(super) fn named_directory(handler: &FuseHandler, link: Link, event: &ChangeEvent<'_>) {
    let zone = link.0.zone();
    // Linux holds every directory that is watched.
    if handler.known(link.0).is_none() {
        return;
    }
    record(handler, |pending| {
        if event.ours && pending.own.remove(&link) {
            return;
        }
        if is_offline(handler, zone) {
            add_bounded(&mut pending.offline.entry(zone).or_default().directories, [link]);
        } else {
            pending.add_directory(link);
        }
    });
}

/// Notes a request that names a directory of a replicated zone, since Linux reports that by itself.
pub(super) fn note_own_directory(handler: &FuseHandler, header: &Header, operation: &Operation<'_>) {
    let (dir, name) = match *operation {
        Operation::Mkdir { name, .. } => (handler.view.node(header.node), name),
        Operation::Rename { new_parent, new_name, .. } => (handler.view.node(new_parent), new_name),
        _ => return,
    };
    if let Some(watchers) = handler.watchers.get()
        && (handler.sink(dir.zone()).is_shared() || is_offline(handler, dir.zone()))
    {
        let own = &mut watchers.pending.lock().own;
        // The names of files and of failed requests are never taken out.
        if own.len() >= MAX_PENDING {
            own.clear();
        }
        own.insert((dir, name.into()));
    }
}

/// Records that a replicated zone is online again, or that a Raft snapshot has replaced its state. It does not block.
pub(super) fn replaced(handler: &FuseHandler, zone: ZoneIndex) {
    record(handler, |pending| {
        if is_offline(handler, zone) {
            return;
        }
        let unseen = pending.offline.remove(&zone).unwrap_or_default();
        add_bounded(&mut pending.files, unseen.files);
        add_bounded(&mut pending.directories, unseen.directories);
        pending.missed_since.get_or_insert(pending.last_batch);
    });
}

fn is_offline(handler: &FuseHandler, zone: ZoneIndex) -> bool {
    handler.volume.as_ref().is_some_and(|volume| volume.router().zone(zone).is_ok_and(|zone| zone.is_offline()))
}

fn is_watched(handler: &FuseHandler, watched: &HashSet<u64>, file: FileId) -> bool {
    handler.known(file).is_some() && watched.contains(&handler.shown_ino(file))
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
        if pending.is_empty() {
            pending.has_thread = active.elapsed() < IDLE;
            if pending.has_thread { continue } else { return }
        }
        drop(pending);
        active = Instant::now();
        let Some(mut watched) = watches.inodes() else { continue };
        let new = directories::take_batch(&handler, watchers, &mut watches);
        if !new.is_empty() {
            if let Some(_no_restart) = gate::try_enter() {
                helper = helper.or_else(|| handler.start_helper());
                helper.iter().for_each(|helper| helper.announce(&new));
            }
            // Watchers that have added these directories by then also hear of the files in them.
            std::thread::sleep(DELAY);
            watched = watches.inodes().unwrap_or(watched);
        }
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
    let is_watched = |file: FileId| is_watched(handler, watched, file);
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
        paths.extend(alone.take(BATCH).map(|file| handler.aliases.path_of(file)));
        links.extend(found.into_values());
    }
    let (mut dirs, mut links) = (dirs.into_iter(), links.into_iter());
    paths.extend(dirs.by_ref().take(BATCH).filter_map(|dir| directory_path(handler, dir)));
    paths.extend(links.by_ref().take(BATCH).filter_map(|(dir, name)| entry_path(handler, dir, &name)));
    let mut pending = watchers.pending.lock();
    pending.files.extend(dirs);
    add_bounded(&mut pending.names, links);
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
    let mut found = HashMap::new();
    let is_near = |dir: FileId| is_watched(dir) && files.iter().any(|file| file.zone() == dir.zone());
    list_known(handler, &is_near, &mut |dir, entry| {
        if files.contains(&entry.node) {
            found.insert(entry.node, (dir, Box::from(&*entry.name)));
        }
        if found.len() < files.len() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    found
}

/// Visits up to [`MAX_LISTED`] entries of the directories that Linux holds, and that `is_wanted` selects.
fn list_known(
    handler: &FuseHandler,
    is_wanted: &dyn Fn(FileId) -> bool,
    visit: &mut dyn FnMut(FileId, DirEntry) -> ControlFlow<()>,
) {
    let Some(volume) = handler.volume.as_deref() else { return };
    let mut budget = MAX_LISTED;
    for dir in handler.lookups.all().into_iter().map(|node| handler.view.node(node)).filter(|dir| is_wanted(*dir)) {
        let mut cookie = 0;
        while budget > 0 {
            let start = cookie;
            let listed = FileSystem::readdir(
                volume,
                &RequestContext::ROOT,
                dir,
                Handle::NONE,
                start,
                false,
                &mut |entry: DirEntry| {
                    cookie = entry.cookie;
                    budget = if visit(dir, entry).is_break() { 0 } else { budget.saturating_sub(1) };
                    ControlFlow::Continue(())
                },
            );
            if listed.is_err() || cookie == start {
                break;
            }
        }
    }
}
