//! [`State`]: the state of an attached bucket, with lookups, attributes and reads.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use nexus_drivers::object_store::{Bucket, ObjectInfo, ObjectPrefetcher};
use nexus_kernel::fs::Attr;
use nexus_kernel::model::{FileKind, Inode, InodeFlags};
use nexus_kernel::ports::clock::Timestamp;
use nexus_kernel::{Error, FileId, Ino, NexusFs, Result};
use parking_lot::Mutex;

use crate::client::{Client, VersionReader};
use crate::close::Writer;
use crate::inodes::{BucketInode, InodeTable, ROOT, Target};
use crate::key_locks::KeyLocks;
use crate::listing::Listing;
use crate::prefetch::SequentialReads;

/// The settings of a [`BucketFs`](crate::BucketFs).
#[derive(Clone, Debug)]
pub struct BucketConfig {
    /// How long names and attributes are cached.
    pub refresh: Duration,
    /// Rejects changes.
    pub read_only: bool,
    /// Stores modification times in object metadata, at the cost of one request per object.
    pub keep_mtime: bool,
    /// The volume that the bucket is attached to. Changes are also rejected while it is read-only.
    pub volume: Weak<NexusFs>,
    /// The owner of all files.
    pub uid: u32,
    /// The group of all files.
    pub gid: u32,
    /// An existing directory for staged content, used by no other attachment.
    pub staging_dir: PathBuf,
}

impl BucketConfig {
    /// A writable bucket that belongs to root and caches nothing.
    pub fn new(staging_dir: impl Into<PathBuf>) -> BucketConfig {
        BucketConfig {
            refresh: Duration::ZERO,
            read_only: false,
            keep_mtime: false,
            volume: Weak::new(),
            uid: 0,
            gid: 0,
            staging_dir: staging_dir.into(),
        }
    }
}

/// An open file.
pub(crate) struct OpenFile {
    /// The version of the object at open(2). The handle reads no other.
    pub(crate) object: ObjectInfo,
    pub(crate) inode: u64,
    pub(crate) writes: bool,
    pub(crate) writer: OnceLock<Writer>,
    content: OnceLock<VersionReader>,
}

impl OpenFile {
    pub(crate) fn new(inode: u64, object: ObjectInfo, writes: bool) -> OpenFile {
        OpenFile { object, inode, writes, writer: OnceLock::new(), content: OnceLock::new() }
    }
}

/// Everything that a [`BucketFs`](crate::BucketFs) shares with its background threads. Inodes and handles are plain
/// numbers here.
pub(crate) struct State {
    pub(crate) client: Arc<Client>,
    prefetcher: Arc<ObjectPrefetcher>,
    sequential: Mutex<SequentialReads>,
    pub(crate) config: BucketConfig,
    /// The permission bits of all directories.
    pub(crate) mode: AtomicU32,
    pub(crate) inodes: Mutex<InodeTable>,
    pub(crate) opens: Mutex<HashMap<u64, Arc<OpenFile>>>,
    pub(crate) listings: Mutex<HashMap<u64, Arc<Mutex<Listing>>>>,
    /// Directories that this node has seen and that may no longer have any object.
    pub(crate) remembered_dirs: Mutex<HashSet<String>>,
    /// The retry queue: inodes whose staged content is kept on disk until it is uploaded.
    pub(crate) kept: Mutex<BTreeSet<u64>>,
    /// The number of `release` calls in flight.
    pub(crate) releasing: AtomicUsize,
    pub(crate) key_locks: KeyLocks,
    pub(crate) next: AtomicU64,
    pub(crate) began: SystemTime,
    /// Simulates another client's change right after the next object is copied.
    #[cfg(test)]
    pub(crate) after_copy_hook: Mutex<Option<Hook>>,
}

#[cfg(test)]
type Hook = Box<dyn FnOnce(&Bucket) + Send>;

impl State {
    /// Creates the state of `bucket`. The prefetcher may be shared with other buckets.
    pub(crate) fn new(bucket: Bucket, config: BucketConfig, prefetcher: Arc<ObjectPrefetcher>) -> State {
        State {
            client: Arc::new(Client::new(bucket)),
            prefetcher,
            sequential: Mutex::default(),
            config,
            mode: AtomicU32::new(0o755),
            inodes: Mutex::new(InodeTable::new()),
            opens: Mutex::default(),
            listings: Mutex::default(),
            remembered_dirs: Mutex::default(),
            kept: Mutex::default(),
            releasing: AtomicUsize::new(0),
            key_locks: KeyLocks::default(),
            next: AtomicU64::new(1),
            began: SystemTime::now(),
            #[cfg(test)]
            after_copy_hook: Mutex::default(),
        }
    }

    pub(crate) fn next_number(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// Sends a request through [`Client::request`].
    pub(crate) fn request<T>(&self, request: impl FnOnce(&Bucket) -> Result<T>) -> Result<T> {
        self.client.request(request)
    }

    pub(crate) fn writable(&self) -> Result<()> {
        let is_read_only =
            self.config.read_only || self.config.volume.upgrade().is_some_and(|volume| volume.is_read_only());
        if is_read_only { Err(Error::ReadOnly) } else { Ok(()) }
    }

    /// Asks the bucket what `key` refers to.
    pub(crate) fn find(&self, key: &str) -> Result<Option<Target>> {
        if key.is_empty() {
            return Ok(Some(Target::Dir));
        }
        let page = self.client.page("", key, None)?;
        // Any number of keys such as `key.1` can sort between the object and the directory.
        let end = format!("{key}/");
        let is_past = page.objects.iter().map(|object| &object.key).chain(&page.prefixes).any(|other| *other > end);
        let may_follow = page.next.is_some() && !is_past;
        if page.prefixes.iter().any(|prefix| prefix == key) || may_follow && self.has_below(key, |_| true)? {
            return Ok(Some(Target::Dir));
        }
        let file = page.objects.into_iter().find(|object| object.key == key);
        if file.is_none() && self.remembered_dirs.lock().contains(key) {
            return Ok(Some(Target::Dir));
        }
        Ok(file.map(Target::File))
    }

    /// Whether a directory contains an object that `counts`, or one whose key is not a valid path.
    pub(crate) fn has_below(&self, dir: &str, counts: impl Fn(&ObjectInfo) -> bool) -> Result<bool> {
        let (below, mut token) = (format!("{dir}/"), None);
        loop {
            let page = self.request(|bucket| bucket.page(&below, false, token, 2))?;
            let has = !page.odd.is_empty() || page.objects.iter().any(&counts);
            token = page.next;
            if has || token.is_none() {
                return Ok(has);
            }
        }
    }

    pub(crate) fn inode(&self, id: u64) -> Result<BucketInode> {
        self.inodes.lock().get(id).cloned().ok_or(Error::Stale)
    }

    pub(crate) fn key_of(&self, inode: u64) -> Result<String> {
        self.inodes
            .lock()
            .get(inode)
            .filter(|inode| !inode.is_unlinked)
            .map(|inode| inode.key.clone())
            .ok_or(Error::Stale)
    }

    /// The key of `name` in the directory `parent`.
    pub(crate) fn child(&self, parent: u64, name: &[u8]) -> Result<String> {
        if name.len() > 255 {
            return Err(Error::NameTooLong);
        }
        let name = std::str::from_utf8(name).map_err(|_| Error::Invalid)?;
        if matches!(name, "" | "." | "..") || name.chars().any(|letter| letter == '/' || letter.is_ascii_control()) {
            return Err(Error::Invalid);
        }
        Ok(join(&self.dir_key(parent)?, name))
    }

    /// The key of an inode that must be a directory.
    pub(crate) fn dir_key(&self, dir: u64) -> Result<String> {
        if self.inodes.lock().get(dir).is_some_and(|inode| inode.found != Target::Dir) {
            return Err(Error::NotDirectory);
        }
        self.key_of(dir)
    }

    /// Takes another reference to an inode, and returns its attributes.
    pub(crate) fn lookup_self(&self, id: u64) -> Result<Attr> {
        self.inodes.lock().get_mut(id).ok_or(Error::Stale)?.lookups += 1;
        self.getattr(id).inspect_err(|_| self.inodes.lock().forget(id, 1))
    }

    /// Takes a reference to the parent of a directory, and returns its attributes.
    pub(crate) fn lookup_parent(&self, dir: u64) -> Result<Attr> {
        let key = self.dir_key(dir)?;
        let id = self.inodes.lock().enter(parent_key(&key), Target::Dir, Instant::now());
        self.load_mtime(id).and_then(|()| self.attr(id)).inspect_err(|_| self.inodes.lock().forget(id, 1))
    }

    /// Resolves `key` without the cache. Staged content takes precedence over the bucket.
    pub(crate) fn resolve(&self, key: &str) -> Result<Option<Target>> {
        let local = self.inodes.lock().local(key).map(|inode| inode.found.clone());
        match local {
            Some(found) => Ok(Some(found)),
            None => self.find(key),
        }
    }

    /// Resolves `key`, from the stat cache if possible. Also returns when the result was fetched.
    pub(crate) fn resolve_cached(&self, key: &str) -> Result<Option<(Target, Instant)>> {
        if self.inodes.lock().local(key).is_none()
            && let Some(cache) = self.resolve_from_listing(key)?
        {
            return Ok(Some(cache));
        }
        let now = Instant::now();
        Ok(self.resolve(key)?.map(|found| (found, now)))
    }

    /// What a recent listing says about a key. Going through a listed directory costs one request per page.
    fn resolve_from_listing(&self, key: &str) -> Result<Option<(Target, Instant)>> {
        let cached = || self.client.cache.lock().get(key, self.config.refresh);
        if let Some(cache) = cached() {
            return Ok(Some(cache));
        }
        let page = self.client.cache.lock().page_to_refetch(key, self.config.refresh);
        let Some((prefix, token)) = page else { return Ok(None) };
        match self.client.page(prefix.trim_end_matches('/'), &prefix, token) {
            Err(Error::Interrupted) => Err(Error::Interrupted),
            // The token may have expired; the caller then asks for the key alone.
            _ => Ok(cached()),
        }
    }

    /// How much longer an inode's name and attributes may be cached.
    pub(crate) fn ttl(&self, id: u64) -> Duration {
        let inodes = self.inodes.lock();
        let seen = inodes.get(id).filter(|inode| !inode.is_local()).and_then(|inode| inode.seen);
        self.config.refresh.saturating_sub(seen.map_or(Duration::ZERO, |seen| seen.elapsed()))
    }

    /// Resolves a name and takes a reference to its inode.
    pub(crate) fn lookup(&self, parent: u64, name: &[u8]) -> Result<Option<(u64, Attr)>> {
        let key = match self.child(parent, name) {
            Err(Error::Invalid) => return Ok(None),
            key => key?,
        };
        let requested = Instant::now();
        let seen = self.resolve_cached(&key)?;
        let mut inodes = self.inodes.lock();
        let newer = || inodes.get(inodes.id_of(&key)?).filter(|inode| inode.is_newer_than(requested));
        let Some((found, seen)) = seen.or_else(|| Some((newer()?.found.clone(), requested))) else {
            // A file that is open for writing keeps its name, because it will be uploaded under it.
            if inodes.id_of(&key).and_then(|id| inodes.get(id)).is_some_and(|inode| inode.writers == 0) {
                inodes.unlink_key(&key);
            }
            return Ok(None);
        };
        let id = inodes.enter(&key, found, seen);
        drop(inodes);
        self.load_mtime(id).inspect_err(|_| self.inodes.lock().forget(id, 1))?;
        Ok(Some((id, self.attr(id)?)))
    }

    /// Returns an inode's attributes, revalidating them if they have expired.
    pub(crate) fn getattr(&self, id: u64) -> Result<Attr> {
        self.refresh(id)?;
        self.load_mtime(id)?;
        self.attr(id)
    }

    fn refresh(&self, id: u64) -> Result<()> {
        let inode = self.inode(id)?;
        let is_fresh = inode.seen.is_some_and(|seen| seen.elapsed() < self.config.refresh);
        if id == ROOT || inode.is_unlinked || inode.is_local() || is_fresh {
            return Ok(());
        }
        let (found, seen) = self.resolve_cached(&inode.key)?.ok_or(Error::NotFound)?;
        let mut inodes = self.inodes.lock();
        if inodes.id_of(&inode.key) != Some(id) || inodes.get_mut(id).is_some_and(|inode| inode.update(&found, seen)) {
            return Ok(());
        }
        // Open handles keep the old inode, as if another file had been renamed over it.
        inodes.unlink_key(&inode.key);
        if inode.opens > 0 { Ok(()) } else { Err(Error::Stale) }
    }

    /// Returns an inode's cached attributes.
    pub(crate) fn attr(&self, id: u64) -> Result<Attr> {
        let inode = self.inode(id)?;
        let staged = inode.staged.as_ref().map(|staged| staged.lock());
        let (kind, size, time) = match (&inode.found, staged) {
            (Target::Dir, _) => (FileKind::Directory, 0, time_of(self.began)),
            (Target::File(_), Some(staged)) => (FileKind::Regular, staged.len, time_of(staged.modified)),
            (Target::File(info), _) => {
                (FileKind::Regular, info.size, Timestamp { sec: info.modified.0, nsec: info.modified.1 })
            }
        };
        let time = inode.mtime.filter(|_| inode.staged.is_none()).unwrap_or(time);
        let parent = if kind == FileKind::Directory { self.inodes.lock().number_of(parent_key(&inode.key)) } else { 0 };
        let mode = self.mode.load(Ordering::Relaxed);
        let inode = Inode {
            kind,
            mode: if kind == FileKind::Directory { mode } else { mode & 0o666 },
            uid: self.config.uid,
            gid: self.config.gid,
            // For a directory, 2 would tell find(1) that it has no subdirectories.
            nlink: 1,
            rdev: 0,
            size,
            allocated: size,
            atime: time,
            mtime: time,
            ctime: time,
            btime: time,
            parent: Ino(parent),
            flags: InodeFlags::default(),
        };
        Ok(Attr { node: FileId(id), inode })
    }

    /// Revalidates a file and opens it. Returns the handle.
    pub(crate) fn open(&self, id: u64, writes: bool) -> Result<u64> {
        if writes {
            self.writable()?;
            // A rename or unlink continues after its caller was killed. `Stale` then makes Linux resolve the path
            // again.
            if self.key_locks.wait_for_name(&self.inode(id)?.key)? {
                self.key_of(id)?;
            }
        }
        // Also return `Stale` for a file that was deleted elsewhere: the caller may want to create it.
        self.refresh(id).map_err(|error| if error == Error::NotFound { Error::Stale } else { error })?;
        self.new_handle(id, writes)
    }

    /// Opens the cached version of a file. Returns the handle.
    pub(crate) fn new_handle(&self, id: u64, writes: bool) -> Result<u64> {
        self.new_handle_in(&mut self.inodes.lock(), id, writes)
    }

    /// Opens the cached version of a file, for a caller that has locked the inode table. Returns the handle.
    pub(crate) fn new_handle_in(&self, inodes: &mut InodeTable, id: u64, writes: bool) -> Result<u64> {
        let inode = inodes.get_mut(id).filter(|inode| !inode.is_unlinked || inode.writers > 0).ok_or(Error::Stale)?;
        let Target::File(object) = inode.found.clone() else { return Err(Error::IsDirectory) };
        inode.opens += 1;
        inode.writers += u32::from(writes);
        let handle = self.next_number();
        self.opens.lock().insert(handle, Arc::new(OpenFile::new(id, object, writes)));
        Ok(handle)
    }

    /// Identifies the content that a handle reads. `None` while content is staged, or if the object has no ETag.
    pub(crate) fn version(&self, id: u64, handle: u64) -> Option<u64> {
        let open = self.handle(handle)?;
        let stagings = self.inodes.lock().get(id).filter(|inode| inode.staged.is_none())?.stagings;
        Some(BuildHasherDefault::<DefaultHasher>::default().hash_one((open.object.etag.as_ref()?, stagings)))
    }

    /// Reads from the staged content if there is any, and otherwise from the version that was opened.
    pub(crate) fn read(&self, id: u64, handle: u64, offset: u64, out: &mut [u8]) -> Result<usize> {
        let (key, staged) = {
            let inodes = self.inodes.lock();
            let inode = inodes.get(id).ok_or(Error::Stale)?;
            if inode.found == Target::Dir {
                return Err(Error::IsDirectory);
            }
            (inode.key.clone(), inode.staged.clone())
        };
        if let Some(staged) = staged {
            let staged = staged.lock();
            let len = (out.len() as u64).min(staged.len.saturating_sub(offset)) as usize;
            let target = out.get_mut(..len).unwrap_or_default();
            staged.file.read_exact_at(target, offset).map_err(|error| Error::from_io("staged content", &error))?;
            return Ok(len);
        }
        let open = self.opens.lock().get(&handle).cloned().ok_or(Error::Stale)?;
        let object = &open.object;
        {
            let mut inodes = self.inodes.lock();
            let inode = inodes.get_mut(id).ok_or(Error::Stale)?;
            if !inode.is_version(object) {
                // Prefetched data of the old version would end up in the page cache that readers of the new version
                // use, and a reader waiting for more of it would wait for ever.
                inode.seen = None;
                self.client.cache.lock().changed(&inode.key);
                return Err(Error::Stale);
            }
        }
        let len = (out.len() as u64).min(object.size.saturating_sub(offset)) as usize;
        if len == 0 {
            return Ok(0);
        }
        let content = open.content.get_or_init(|| self.content(object));
        let read = content.read(&key, offset, out.get_mut(..len).unwrap_or_default());
        read.map(|()| len).map_err(|error| self.changed(id, error))
    }

    /// Returns the reader for an opened object. If the directory's files are being read in order, prefetches the next
    /// ones.
    fn content(&self, object: &ObjectInfo) -> VersionReader {
        let (next, prefetched) = self.sequential.lock().read(object, &self.client.cache.lock());
        for next in next {
            let content = self.reader_of(&next);
            if !content.prefetch_all() {
                break;
            }
            // The binding drops expired readers after the lock is released.
            let _old = self.sequential.lock().keep(next, content);
        }
        prefetched.unwrap_or_else(|| self.reader_of(object))
    }

    pub(crate) fn reader_of(&self, object: &ObjectInfo) -> VersionReader {
        VersionReader::new(&self.client, object, &self.prefetcher)
    }

    /// Turns an error that means the object has changed into `Stale`, and makes the next open revalidate it.
    pub(crate) fn changed(&self, id: u64, error: Error) -> Error {
        if !matches!(error, Error::Conflict | Error::NotFound | Error::Exists) {
            return error;
        }
        if let Some(inode) = self.inodes.lock().get_mut(id) {
            inode.seen = None;
            self.client.cache.lock().changed(&inode.key);
        }
        Error::Stale
    }
}

/// The key of `name` in the directory `key`.
pub(crate) fn join(key: &str, name: &str) -> String {
    if key.is_empty() { name.to_owned() } else { format!("{key}/{name}") }
}

/// The key of the directory that contains `key`. The root is its own parent.
pub(crate) fn parent_key(key: &str) -> &str {
    key.rsplit_once('/').map_or("", |(parent, _)| parent)
}

pub(crate) fn time_of(time: SystemTime) -> Timestamp {
    const NANOS: i128 = 1_000_000_000;
    let nanos = match time.duration_since(UNIX_EPOCH) {
        Ok(after) => after.as_nanos() as i128,
        Err(before) => -(before.duration().as_nanos() as i128),
    };
    Timestamp { sec: nanos.div_euclid(NANOS) as i64, nsec: nanos.rem_euclid(NANOS) as u32 }
}
