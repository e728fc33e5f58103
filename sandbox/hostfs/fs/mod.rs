//! [`HostFs`]: gives the files of a tree ids and handles, and follows what the host changes meanwhile.
//!
//! An id stands for a file and the names by which it was reached. Each call resolves such a name anew from the top
//! directory, and checks that it still leads to that file. So only open files take descriptors, and a call always acts
//! at the path that a view has checked.

pub(crate) mod cookies;
mod file_system;
mod locks;
mod nodes;
mod numbers;
mod recent;
pub(crate) mod recheck;
mod watch;
mod work_trees;

use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_history::rules::path::{join, names};
use nexus_history::rules::units;
use nexus_kernel::fs::Attr;
use nexus_kernel::model::Inode;
use nexus_kernel::model::mode::{S_ISGID, S_ISUID};
use nexus_kernel::util::id_map::IdMap;
use nexus_kernel::vfs::{Barrier, CacheControl, CachePolicy, Handle, Invalidation, LocalLocks, OpenFlags, Opened};
use nexus_kernel::{Error, FileId, Name, RequestContext, Result};
use nexus_services::holding::GitPlace;
use nexus_services::{Edit, HostEntry, HostFile, TrackedFiles};
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use rustix::fs::{FileType, OFlags};

use self::file_system::drop_privileges;
use self::locks::HostLocks;
use self::nodes::{Link, Node, Nodes};
use self::watch::{Watch, follow};
use crate::disk::{FileNumber, Listed, Memo, Status, split};
use crate::plain_builds::{FindGuarded, PlainBuilds, Refusal};
use crate::record::LARGE_BYTES;
use crate::recorder::Recorder;
use crate::tree::Tree;

/// How long a name and its attributes may be cached. What a watch misses is found by [`recheck`].
const WATCHED_TTL: Duration = Duration::from_secs(24 * 3600);
const UNWATCHED_TTL: Duration = Duration::from_secs(1);

type Listener = Box<dyn Fn(&Invalidation<'_>) + Send + Sync>;
type EditListener = Box<dyn Fn(Edit) + Send + Sync>;
type WriteBack = Box<dyn Fn() -> Result<()> + Send + Sync>;

/// A tracked directory as a [`FileSystem`](nexus_kernel::FileSystem), whose changes go through a [`Recorder`].
pub struct HostFs {
    recorder: Arc<Recorder>,
    /// Held for writing while the paths of files change, and for reading while a call relies on them.
    paths: RwLock<()>,
    nodes: Mutex<Nodes>,
    handles: Mutex<IdMap<Handle, Open>>,
    last_handle: AtomicU64,
    locks: LocalLocks,
    watch: Option<Arc<Watch>>,
    listener: OnceLock<Listener>,
    edit_listener: OnceLock<EditListener>,
    write_back: OnceLock<WriteBack>,
    /// How many of the branch's pins the open files have followed.
    followed_pins: AtomicU64,
    plain_builds: OnceLock<PlainBuilds>,
}

#[derive(Clone)]
enum Open {
    File { file: Arc<File>, flags: OpenFlags },
    Directory(Option<Arc<Listing>>),
}

/// The entries of a directory at one moment. It holds a reference to each.
struct Listing {
    /// Sorted by cookie, without `.` and `..`.
    entries: Vec<ListedName>,
    made: Instant,
}

struct ListedName {
    cookie: u64,
    name: Bytes,
    file: FileId,
}

/// While it lives, no other call changes the paths of files, and this one resolves each only once.
struct PathsInUse<'a> {
    _memo: Memo,
    _paths: RwLockReadGuard<'a, ()>,
}

/// A name of a file, and the status that it has there.
struct Resolved {
    /// `None` for the top directory.
    link: Option<Link>,
    path: Vec<u8>,
    status: Status,
}

/// The newest name of a file and its last status, neither of which is verified.
struct LastSeen {
    path: Arc<[u8]>,
    status: Status,
}

impl HostFs {
    /// Serves the tree of a recorder.
    pub fn new(recorder: Arc<Recorder>) -> Result<Arc<HostFs>> {
        let watch = Watch::new(&recorder.tree.host);
        HostFs::with_watch(recorder, watch)
    }

    /// Serves a tree of which nothing is cached.
    pub fn unwatched(recorder: Arc<Recorder>) -> Result<Arc<HostFs>> {
        HostFs::with_watch(recorder, None)
    }

    fn with_watch(recorder: Arc<Recorder>, watch: Option<Watch>) -> Result<Arc<HostFs>> {
        let root = recorder.tree.status(b"")?.ok_or(Error::NotFound)?;
        let fs = Arc::new(HostFs {
            watch: watch.map(Arc::new),
            nodes: Mutex::new(Nodes::new(root, recorder.tree.branch.is_none())),
            recorder,
            paths: RwLock::default(),
            handles: Mutex::default(),
            last_handle: AtomicU64::new(0),
            locks: LocalLocks::default(),
            listener: OnceLock::new(),
            edit_listener: OnceLock::new(),
            write_back: OnceLock::new(),
            followed_pins: AtomicU64::new(0),
            plain_builds: OnceLock::new(),
        });
        if fs.tree().branch.is_none() {
            fs.locks.set_mirror(Some(Arc::new(HostLocks { fs: Arc::downgrade(&fs), holders: Mutex::default() })));
        }
        if let Some(watch) = fs.watch.clone() {
            let weak = Arc::downgrade(&fs);
            let spawned = std::thread::Builder::new().name("host-watch".into()).spawn(move || follow(&weak, &watch));
            spawned.map_err(|error| Error::from_io("start a thread", &error))?;
        }
        Ok(fs)
    }

    /// Sets who is told of the host's changes. It must not block on an [`Invalidation::Attributes`].
    pub fn set_listener(&self, listener: impl Fn(&Invalidation<'_>) + Send + Sync + 'static) {
        let _ = self.listener.set(Box::new(listener));
    }

    /// Sets who is told what the host has done to each name, after the invalidations.
    pub fn set_edit_listener(&self, listener: impl Fn(Edit) + Send + Sync + 'static) {
        let _ = self.edit_listener.set(Box::new(listener));
    }

    /// Sets how the front end is made to write back what programs have stored through shared mappings.
    pub fn set_write_back(&self, write_back: impl Fn() -> Result<()> + Send + Sync + 'static) {
        let _ = self.write_back.set(Box::new(write_back));
    }

    /// Returns once the stores through shared mappings have reached the recorder, which the caller must not have locked.
    pub fn write_back(&self) -> Result<()> {
        self.write_back.get().map_or(Ok(()), |write_back| write_back())
    }

    /// Lets build directories be admitted from now on. Only the first call counts.
    pub fn enable_plain_builds(&self, builds: PlainBuilds) {
        let _ = self.plain_builds.set(builds);
    }

    pub fn plain_builds(&self) -> Option<&PlainBuilds> {
        self.plain_builds.get()
    }

    /// Admits a build directory, which the run may then use directly.
    pub fn admit(&self, path: &[u8], find_guarded: FindGuarded<'_>) -> std::result::Result<FileNumber, Refusal> {
        let builds = self.plain_builds.get().ok_or(Error::Invalid)?;
        let paths = self.paths.write();
        let enclosed = builds.enclose(path)?;
        // `find_guarded` calls this file system.
        drop(paths);
        builds.examine(enclosed, find_guarded)
    }

    fn check_boundary(&self, from: &[u8], to: &[u8]) -> Result<()> {
        self.plain_builds.get().map_or(Ok(()), |builds| builds.check_boundary(from, to))
    }

    /// Whether this is a directory itself, not a branch, on a file system that reports its changes.
    pub fn is_watched_in_place(&self) -> bool {
        self.watch.is_some() && self.tree().branch.is_none()
    }

    /// Reports the changes that the host has made so far, without the watch's delay.
    pub fn report_changes(&self) {
        if let Some(watch) = &self.watch {
            watch.report_waiting(self);
        }
    }

    /// Reports all that has changed other than through this file system, also where nothing is watched.
    pub fn refresh(&self) {
        let mut links = self.nodes.lock().all_links();
        links.extend(self.nodes.lock().absent_links());
        self.revalidate(links, vec![FileId::ROOT], |_, _, _| ());
    }

    fn use_paths(&self) -> PathsInUse<'_> {
        PathsInUse { _paths: self.paths.read(), _memo: Memo::begin() }
    }

    fn last_seen(&self, file: FileId) -> Option<LastSeen> {
        let nodes = self.nodes.lock();
        Some(LastSeen { path: nodes.path_of(file)?, status: nodes.get(file)?.status })
    }

    fn tree(&self) -> &Tree {
        &self.recorder.tree
    }

    fn report(&self, change: &Invalidation<'_>) {
        self.listener.get().inspect(|listener| listener(change));
    }

    /// Compares names and directories with the host, and reports the differences. `visit` gets the status of each name
    /// while the run changes nothing.
    fn revalidate(
        &self,
        links: Vec<Link>,
        mut files: Vec<FileId>,
        mut visit: impl FnMut(&mut Nodes, &Link, Option<Status>),
    ) {
        let paths = self.paths.write();
        let _memo = Memo::begin();
        let mut replaced = Vec::new();
        for link in links {
            // Whatever its path has now: its directory may have moved since.
            if self.nodes.lock().take_absent(&link) {
                replaced.push((link.clone(), None));
            }
            let Some(path) = self.nodes.lock().path(&link) else { continue };
            let status = self.tree().status(&path).ok().flatten();
            let mut nodes = self.nodes.lock();
            let previous = nodes.at(&link);
            let current = status.and_then(|status| nodes.id_at(&link, &status));
            files.extend(current);
            // Another call may have noticed the change first, without the front end's knowledge.
            if let Some(lost) = nodes.recent.lost(&link).filter(|lost| Some(*lost) != current) {
                replaced.push((link.clone(), Some(lost)));
            }
            // Its directory may have become a git directory, or ceased to be one, which changes the rights below it.
            if GitPlace::MEANINGFUL_NAMES.iter().any(|name| link.name == name.as_bytes()) {
                nodes.layout += 1;
            }
            if previous != current {
                nodes.unname(&link);
                // A file that has moved here keeps its id, so that a working directory or an open file follows.
                if let Some(file) = current {
                    nodes.name(link.clone(), file);
                }
                if let Some(previous) = previous {
                    files.push(previous);
                    replaced.push((link.clone(), Some(previous)));
                }
            }
            visit(&mut nodes, &link, status);
        }
        for file in files {
            let stamp = self.resolve(file).ok().map(|resolved| resolved.status.stamp());
            self.report_unless(file, stamp);
        }
        // The front end may wait for a call that is waiting for the lock.
        drop(paths);
        for (Link { dir, name }, previous) in replaced {
            self.report(&Invalidation::Entry { dir, name: &name, previous });
        }
    }

    /// Reports a change of a file's attributes, unless the front end has those with this stamp.
    fn report_unless(&self, file: FileId, stamp: Option<u64>) {
        let reported =
            self.nodes.lock().get_mut(file).map(|node| std::mem::replace(&mut node.reported, stamp.unwrap_or(0)));
        if reported.is_some() && reported != stamp {
            self.report(&Invalidation::Attributes(file));
        }
    }

    /// Finds a name that still leads to a file, and forgets those that do not.
    fn resolve(&self, file: FileId) -> Result<Resolved> {
        loop {
            let (link, path, identity) = {
                let nodes = self.nodes.lock();
                let node = nodes.get(file).ok_or(Error::Stale)?;
                let named = node.links.iter().rev().find_map(|link| Some((Some(link.clone()), nodes.path(link)?)));
                let (link, path) = named.or((file == FileId::ROOT).then(Default::default)).ok_or(Error::Stale)?;
                (link, path, node.status.identity)
            };
            let status = self.tree().status(&path)?.filter(|status| link.is_none() || status.identity == identity);
            let mut nodes = self.nodes.lock();
            if let Some(status) = status {
                if let Some(node) = nodes.get_mut(file) {
                    node.status = status;
                }
                return Ok(Resolved { link, path, status });
            }
            let link = link.ok_or(Error::Stale)?;
            if nodes.at(&link) == Some(file) {
                nodes.unname(&link);
            }
        }
    }

    /// Returns the path of a directory, which is watched from now on if possible.
    fn enter(&self, dir: FileId) -> Result<Arc<[u8]>> {
        let mut nodes = self.nodes.lock();
        let node = nodes.get(dir).ok_or(Error::Stale)?;
        if !node.status.is_dir() {
            return Err(Error::NotDirectory);
        }
        let is_watched = node.watch.is_some();
        let path = nodes.path_of(dir).ok_or(Error::NotFound)?;
        if let Some(watch) = self.watch.as_ref()
            && !is_watched
        {
            for unused in std::mem::take(&mut nodes.unused_watches) {
                watch.remove(unused);
            }
            let added = if nodes.by_watch.len() < watch.limit { watch.add(&self.tree().host, &path) } else { None };
            // In a branch, a new directory may have the path of one that is watched under another id.
            if let Some(added) = added
                && let Some(previous) = nodes.by_watch.insert(added, dir)
                && let Some(node) = nodes.get_mut(previous)
            {
                node.watch = None;
            }
            if let Some(node) = nodes.get_mut(dir) {
                node.watch = added;
            }
        }
        Ok(path)
    }

    /// Returns the path of a name.
    fn child(&self, dir: FileId, name: &[u8]) -> Result<Vec<u8>> {
        let path = self.enter(dir)?;
        Name::new(name)?;
        Ok(join(&path, name))
    }

    /// Takes a reference to the file that has a name.
    fn find(&self, dir: FileId, name: &[u8]) -> Result<Attr> {
        let path = self.child(dir, name)?;
        let link = Link::new(dir, name);
        let before = self.nodes.lock().at(&link);
        let status = self.tree().probe(&path)?;
        let mut nodes = self.nodes.lock();
        // A later lookup has overtaken this one, whose result must not replace that.
        if nodes.at(&link) != before {
            drop(nodes);
            Memo::forget_statuses();
            return self.find(dir, name);
        }
        let Some(status) = status else {
            nodes.unname(&link);
            // The watch reports a moment later, and git and SQLite rely on seeing another program's files at once.
            if !units::is_journal(name)
                && !name.ends_with(b".lock")
                && !names(split(&path).0).any(|dir| dir.ends_with(b".git"))
            {
                nodes.note_absent(link);
            }
            return Err(Error::NotFound);
        };
        let node = nodes.enter(Some(link), status);
        drop(nodes);
        self.watch_if_directory(node);
        Ok(Attr { node, inode: status.inode })
    }

    /// A program can watch a directory that it has never entered, and the front end would not learn of that.
    fn watch_if_directory(&self, file: FileId) {
        let _ = self.enter(file);
    }

    /// Returns a file's path, after making it safe to change in place.
    fn for_change(&self, file: FileId) -> Result<Vec<u8>> {
        let Resolved { link, path, status } = self.resolve(file)?;
        if self.tree().host.is_in_placeholder(&path) {
            return Err(Error::NotPermitted);
        }
        if !status.is_below_branch && (status.is_dir() || status.inode.nlink <= 1) {
            return Ok(path);
        }
        let mut recording = self.recorder.lock();
        if !recording.make_private(&path)? {
            return Ok(path);
        }
        let copy = self.tree().status(&path)?.ok_or(Error::Stale)?;
        let handles = {
            let mut nodes = self.nodes.lock();
            if let Some(link) = &link {
                nodes.replace_content(file, link, copy);
            }
            nodes.get(file).map(|node| node.handles.clone()).unwrap_or_default()
        };
        // Readers must see what is written from now on.
        for handle in handles {
            if let Some(Open::File { file, .. }) = self.handles.lock().get_mut(&handle) {
                *file = Arc::new(self.tree().locate(&path)?.open(OFlags::RDONLY, 0)?);
            }
        }
        self.report(&Invalidation::Attributes(file));
        Ok(path)
    }

    /// Returns the path of a file that is large or may be a database's journal, and so may take long to save.
    fn slow_to_save(&self, file: FileId) -> Option<Resolved> {
        let is_slow = |node: &Node| {
            node.status.inode.allocated > LARGE_BYTES || node.links.iter().any(|link| units::is_journal(&link.name))
        };
        if !self.nodes.lock().get(file).is_some_and(is_slow) {
            return None;
        }
        let _paths = self.use_paths();
        self.resolve(file).ok()
    }

    /// In a branch, copies a large file that is about to change. The caller holds no lock, and keeps the guard until then.
    fn copy_ahead(&self, file: FileId) -> Option<MutexGuard<'_, ()>> {
        let branch = self.tree().branch.as_ref()?;
        let resolved = self.slow_to_save(file).filter(|resolved| resolved.status.is_below_branch)?;
        branch.copy_ahead(&resolved.path).ok().flatten()
    }

    /// Saves a large file that is about to lose a name, if that takes a copy. The caller holds no lock.
    fn save_before_removal(&self, dir: FileId, name: &[u8]) {
        let file = self.nodes.lock().at(&Link::new(dir, name));
        if let Some(resolved) = file.and_then(|file| self.slow_to_save(file))
            && !self.recorder.store.root.is_on_device_of(self.tree().writable(), &resolved.path)
        {
            let _ = self.recorder.save_ahead(&resolved.path);
        }
    }

    /// Opens anew the files that are open for reading, and that a pin has copied into the branch since.
    fn follow_pins(&self) {
        let Some(branch) = &self.tree().branch else { return };
        let pins = branch.pins.load(Ordering::SeqCst);
        if self.followed_pins.load(Ordering::SeqCst) == pins {
            return;
        }
        let _paths = self.use_paths();
        let links = self.nodes.lock().all_links();
        for link in links {
            let open = {
                let nodes = self.nodes.lock();
                nodes.at(&link).and_then(|file| Some((file, nodes.get(file)?.handles.clone())))
            };
            let Some((file, handles)) = open else { continue };
            for handle in handles {
                if let Ok(Resolved { path, .. }) = self.resolve(file)
                    && let Ok(current) = self.tree().locate(&path).and_then(|file| file.open_regular())
                    && let Some(Open::File { file, flags: OpenFlags { write: false, .. } }) =
                        self.handles.lock().get_mut(&handle)
                {
                    *file = Arc::new(current);
                }
            }
        }
        self.followed_pins.store(pins, Ordering::SeqCst);
    }

    /// Changes the content of an open file.
    fn change_content<T>(
        &self,
        ctx: &RequestContext,
        file: FileId,
        handle: Handle,
        mut change: impl FnMut(&File) -> Result<T>,
    ) -> Result<T> {
        let Some(Open::File { file: open, flags: OpenFlags { write: true, .. } }) = self.open_of(handle) else {
            return Err(Error::BadHandle);
        };
        let of_new = self.change_new_file(file, &open, |before| {
            if before.inode.mode & (S_ISUID | S_ISGID) != 0 {
                drop_privileges(ctx, &open)?;
            }
            change(&open)
        });
        if let Some(result) = of_new {
            return result;
        }
        // A rename would wait for the lock of the paths, and everything else for the rename, so this comes first.
        if let Some(Resolved { path, .. }) = self.slow_to_save(file).filter(|it| !units::is_shared_memory(&it.path)) {
            let _ = self.recorder.save_ahead(units::stem(&path));
        }
        let _paths = self.use_paths();
        let path = self.resolve(file).ok().map(|resolved| resolved.path);
        let (result, status) = self
            .recorder
            .lock_for_write(&open)?
            .write(path.as_deref(), &open, || drop_privileges(ctx, &open).and_then(|()| change(&open)))?;
        self.update(file, status);
        Ok(result)
    }

    /// Changes a file that the run is still writing for the first time, by its descriptor. Returns `None` for any other.
    ///
    /// Its path is not resolved. If somebody moves the file, its ctime tells, and if they move a directory above it, the watch.
    fn change_new_file<T>(
        &self,
        file: FileId,
        open: &File,
        change: impl FnOnce(&Status) -> Result<T>,
    ) -> Option<Result<T>> {
        let _paths = self.paths.read();
        let mut nodes = self.nodes.lock();
        let path = nodes.path_of(file)?;
        if self.tree().branch.is_none() {
            nodes.get(nodes.get(file)?.links.last()?.dir)?.watch?;
        }
        let mut own = nodes.get_mut(file)?.own.take();
        drop(nodes);
        let changed = self.recorder.change_new_file(&path, &mut own, open, change)?;
        if let Some(node) = self.nodes.lock().get_mut(file) {
            node.own = own;
        }
        Some(changed.map(|(result, status)| {
            self.update(file, status);
            result
        }))
    }

    /// Takes the status of an open file after the run's own change.
    fn update(&self, file: FileId, status: Status) {
        let identified = |node: &Node| Status { identity: node.status.identity, ..status };
        let mut nodes = self.nodes.lock();
        if let Some(node) = nodes.get_mut(file) {
            node.update(identified(node));
        }
        nodes.note_own(file);
    }

    /// Ends the changes through a handle that is being closed.
    fn finish_writes(&self, file: FileId, handle: Handle) -> Result<()> {
        // A file that was created for reading has an open interval too.
        if !matches!(self.open_of(handle), Some(Open::File { flags, .. }) if flags.write || flags.exclusive) {
            return Ok(());
        }
        let _paths = self.use_paths();
        // The record has the writes under this name, whatever is there now.
        self.last_seen(file).map_or(Ok(()), |LastSeen { path, status }| self.recorder.close(&path, &status))
    }

    fn add_handle(&self, file: FileId, open: Open) -> Handle {
        let handle = Handle(self.last_handle.fetch_add(1, Ordering::Relaxed) + 1);
        self.handles.lock().insert(handle, open);
        let mut nodes = self.nodes.lock();
        nodes.hold(file);
        if let Some(node) = nodes.get_mut(file) {
            node.handles.push(handle);
        }
        handle
    }

    fn add_file(&self, file: FileId, open: File, flags: OpenFlags, status: &Status) -> Opened {
        Opened {
            handle: self.add_handle(file, Open::File { file: Arc::new(open), flags }),
            version: Some(status.stamp()),
        }
    }

    fn remove_handle(&self, file: FileId, handle: Handle) -> Result<()> {
        let open = self.handles.lock().remove(&handle).ok_or(Error::BadHandle)?;
        let mut nodes = self.nodes.lock();
        if let Open::Directory(Some(listing)) = &open {
            listing.entries.iter().for_each(|entry| nodes.release(entry.file, 1));
        }
        if let Some(node) = nodes.get_mut(file) {
            node.close(handle);
        }
        nodes.release(file, 1);
        Ok(())
    }

    fn open_of(&self, handle: Handle) -> Option<Open> {
        self.handles.lock().get(&handle).cloned()
    }

    fn file_of(&self, handle: Handle) -> Result<Arc<File>> {
        if let Some(Open::File { file, .. }) = self.open_of(handle) { Ok(file) } else { Err(Error::BadHandle) }
    }

    /// A descriptor of a file, if it is open.
    fn any_open(&self, file: FileId) -> Option<Arc<File>> {
        // Some may be in the middle of their release.
        let handles = self.nodes.lock().get(file)?.handles.clone();
        handles.into_iter().find_map(|handle| self.file_of(handle).ok())
    }
}

impl CacheControl for HostFs {
    fn policy(&self, file: FileId) -> CachePolicy {
        let nodes = self.nodes.lock();
        // When the owner's git repacks, the run's git misses an object and lists this directory again. It must then find the new
        // pack, whose event may still be on its way. Without cached attributes, Linux compares the mtime before each listing.
        if nodes.get(file).is_some_and(|node| node.links.iter().any(|link| link.name == "pack"))
            && nodes.path_of(file).is_some_and(|path| path.ends_with(b"objects/pack"))
        {
            return CachePolicy::Expires { ttl: Duration::ZERO, negative_ttl: Duration::ZERO };
        }
        let has_watch = |dir: FileId| nodes.get(dir).is_some_and(|dir| dir.watch.is_some());
        let is_watched = nodes.get(file).is_some_and(|node| match node.links.as_slice() {
            [] => file == FileId::ROOT && node.watch.is_some(),
            [link] if node.status.is_dir() => node.watch.is_some() && has_watch(link.dir),
            // A change through another name would not be reported.
            [link] => node.status.inode.nlink == 1 && has_watch(link.dir),
            _ => false,
        });
        CachePolicy::Expires { ttl: if is_watched { WATCHED_TTL } else { UNWATCHED_TTL }, negative_ttl: Duration::ZERO }
    }

    fn peek(&self, file: FileId) -> Option<Inode> {
        let nodes = self.nodes.lock();
        let Node { status, links, .. } = nodes.get(file)?;
        Some(Inode {
            nlink: if links.is_empty() && file != FileId::ROOT { 0 } else { status.inode.nlink },
            ..status.inode
        })
    }

    fn catch_up(&self, _: FileId, _: Barrier) -> Result<()> {
        Ok(())
    }

    fn has_replicated_locks(&self, _: FileId) -> bool {
        false
    }

    /// Git compares the inode numbers in its index, so they must follow the host's.
    fn inode_number(&self, file: FileId) -> Option<u64> {
        let mut nodes = self.nodes.lock();
        let number = nodes.get(file)?.status.identity.number;
        Some(nodes.shown_numbers.of(number))
    }
}

fn host_file(status: &Status) -> HostFile {
    let mut hasher = DefaultHasher::new();
    status.identity.on_host().hash(&mut hasher);
    HostFile { identity: hasher.finish(), ctime: status.inode.ctime }
}

impl TrackedFiles for HostFs {
    fn names(&self, file: FileId) -> Vec<(FileId, Bytes)> {
        let nodes = self.nodes.lock();
        // Its own come last, where the newest is expected.
        let own = nodes.get(file).into_iter().flat_map(|node| &node.links);
        nodes.links_of_siblings(file).chain(own).map(|link| (link.dir, link.name.clone())).collect()
    }

    fn is_only_name(&self, file: FileId, dir: FileId, name: &[u8]) -> bool {
        let nodes = self.nodes.lock();
        let Some(Node { links, status, .. }) = nodes.get(file) else { return false };
        matches!(links.as_slice(), [link] if link.dir == dir && link.name == name)
            && (status.is_dir() || status.inode.nlink == 1 && nodes.links_of_siblings(file).next().is_none())
    }

    fn has_entry(&self, dir: FileId, name: &[u8]) -> bool {
        let path = {
            let nodes = self.nodes.lock();
            nodes.path(&Link::new(dir, name))
        };
        path.is_some_and(|path| matches!(self.tree().probe(&path), Ok(Some(_))))
    }

    fn reports_creation(&self, dir: FileId, name: &[u8]) -> bool {
        let nodes = self.nodes.lock();
        let link = Link::new(dir, name);
        nodes.is_absent(&link) && nodes.at(&link).is_none()
    }

    fn original_id(&self, file: FileId) -> FileId {
        if self.tree().branch.is_none() {
            return file;
        }
        self.nodes.lock().get(file).and_then(|node| node.original).unwrap_or(file)
    }

    fn with_unknown_names(&self, file: FileId) -> Option<HostFile> {
        let nodes = self.nodes.lock();
        let node = nodes.get(file).filter(|node| !node.status.is_dir())?;
        let known_names = node.links.len().max(1) + nodes.links_of_siblings(file).count();
        let mut status = node.status;
        if let Some(branch) = &self.tree().branch {
            if !status.is_below_branch {
                return None;
            }
            let path = nodes.path_of(file)?;
            drop(nodes);
            // A frozen copy has lost the links of its original.
            if branch.lower.is_frozen(&path) {
                status = self.tree().host.status(&path).ok().flatten()?;
            }
        }
        (status.inode.nlink as usize > known_names).then(|| host_file(&status))
    }

    fn host_entries(&self, dir: &[u8], is_wanted: &mut dyn FnMut(&[u8]) -> bool, limit: usize) -> Vec<HostEntry> {
        let is_listed = |name: &[u8], kind| is_wanted(name) || matches!(kind, FileType::Directory | FileType::Unknown);
        let Ok(listed) = self.tree().host.list_some(dir, is_listed, limit) else { return Vec::new() };
        let nodes = self.nodes.lock();
        let parent = names(dir).try_fold(FileId::ROOT, |above, name| nodes.at(&Link::new(above, name)));
        let mut entries = Vec::new();
        for Listed { name, status } in listed {
            if status.is_dir() {
                // A frozen directory has only its path in common with the host's.
                let id = nodes.of_host_directory(&status).or_else(|| nodes.at(&Link::new(parent?, &name)));
                entries.push(HostEntry { name, file: None, id });
            } else {
                entries.push(HostEntry { name, file: Some(host_file(&status)), id: None });
            }
        }
        entries
    }

    fn nested_work_trees(&self) -> Vec<Vec<u8>> {
        work_trees::nested(&self.tree().host)
    }

    fn layout(&self) -> u64 {
        self.nodes.lock().layout
    }
}
