//! [`Attached`]: what looks at a bucket, and reads its objects as files.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use nexus::cloud::{Bucket, ObjectInfo, ObjectsRead};
use nexus_fuse_transport::{Attr, Time};
use nexus_kernel::interrupt::Requests;
use nexus_kernel::{Error, NexusFs, Result};
use parking_lot::Mutex;

use super::closing::Writer;
use super::known::Order;
use super::line::{Content, Line};
use super::listing::Listing;
use super::tree::{Found, Node, ROOT, Tree};
use super::turns::Turns;

/// How a bucket is shown.
#[derive(Clone, Debug)]
pub struct View {
    /// For so long, what was seen is believed.
    pub refresh: Duration,
    /// Changes are refused.
    pub read_only: bool,
    /// The volume around it: they are also while that is read-only.
    pub volume: Weak<NexusFs>,
    /// Whose all files are.
    pub uid: u32,
    /// Which group's.
    pub gid: u32,
    /// Where content is staged: a folder for this attachment alone.
    pub folder: PathBuf,
}

/// An open file.
pub(super) struct Open {
    /// The object as it was at open(2): all that is read is of that state.
    object: ObjectInfo,
    pub(super) node: u64,
    pub(super) writes: bool,
    pub(super) writer: OnceLock<Writer>,
    content: OnceLock<Content>,
}

/// A bucket that is shown as files.
pub struct Attached {
    pub(super) line: Arc<Line>,
    reads: Arc<ObjectsRead>,
    order: Mutex<Order>,
    pub(super) view: View,
    pub(super) tree: Mutex<Tree>,
    pub(super) opens: Mutex<HashMap<u64, Arc<Open>>>,
    pub(super) listings: Mutex<HashMap<u64, Arc<Mutex<Listing>>>>,
    /// Directories that this mount saw and that may have no object any more.
    pub(super) held: Mutex<HashSet<String>>,
    /// The nodes that are kept, so that nobody has to look for them.
    pub(super) kept: Mutex<BTreeSet<u64>>,
    /// RELEASE requests in progress.
    pub(super) releasing: AtomicUsize,
    /// Whether modification times are kept in object metadata.
    pub(super) keeps_mtime: bool,
    pub(super) turns: Turns,
    pub(super) requests: Requests,
    next: AtomicU64,
    began: SystemTime,
    /// What somebody else does once the next object was copied.
    #[cfg(test)]
    pub(super) meanwhile: Mutex<Option<Meanwhile>>,
}

#[cfg(test)]
type Meanwhile = Box<dyn FnOnce(&Bucket) + Send>;

impl Attached {
    /// Shows `bucket` as `view` tells; its objects are read by `reads`, as those of others are.
    pub fn new(bucket: Bucket, view: View, reads: Arc<ObjectsRead>) -> Attached {
        Attached {
            line: Arc::new(Line::new(bucket)),
            reads,
            order: Mutex::default(),
            view,
            tree: Mutex::new(Tree::new()),
            opens: Mutex::default(),
            listings: Mutex::default(),
            held: Mutex::default(),
            kept: Mutex::default(),
            releasing: AtomicUsize::new(0),
            keeps_mtime: false,
            turns: Turns::default(),
            requests: Requests::default(),
            next: AtomicU64::new(1),
            began: SystemTime::now(),
            #[cfg(test)]
            meanwhile: Mutex::default(),
        }
    }

    pub(super) fn number(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// Asks the bucket, unless it did not answer a moment ago.
    pub(super) fn ask<T>(&self, request: impl FnOnce(&Bucket) -> Result<T>) -> Result<T> {
        self.line.ask(request)
    }

    pub(super) fn writable(&self) -> Result<()> {
        let is_read_only =
            self.view.read_only || self.view.volume.upgrade().is_some_and(|volume| volume.is_read_only());
        if is_read_only { Err(Error::ReadOnly) } else { Ok(()) }
    }

    /// What `key` stands for in the bucket.
    pub(super) fn find(&self, key: &str) -> Result<Option<Found>> {
        if key.is_empty() {
            return Ok(Some(Found::Dir));
        }
        let page = self.line.page("", key, None)?;
        // Keys like `key.1` come between the object and the directory, however many there are.
        let end = format!("{key}/");
        let is_past = page.objects.iter().map(|object| &object.key).chain(&page.prefixes).any(|other| *other > end);
        let may_follow = page.next.is_some() && !is_past;
        if page.prefixes.iter().any(|prefix| prefix == key) || may_follow && self.has_below(key, |_| true)? {
            return Ok(Some(Found::Dir));
        }
        let file = page.objects.into_iter().find(|object| object.key == key);
        if file.is_none() && self.held.lock().contains(key) {
            return Ok(Some(Found::Dir));
        }
        Ok(file.map(Found::File))
    }

    /// Whether there is an object below a directory that `counts`, or one that can't be shown.
    pub(super) fn has_below(&self, dir: &str, counts: impl Fn(&ObjectInfo) -> bool) -> Result<bool> {
        let (below, mut token) = (format!("{dir}/"), None);
        loop {
            let page = self.ask(|bucket| bucket.page(&below, false, token, 2))?;
            let has = !page.odd.is_empty() || page.objects.iter().any(&counts);
            token = page.next;
            if has || token.is_none() {
                return Ok(has);
            }
        }
    }

    pub(super) fn node(&self, id: u64) -> Result<Node> {
        self.tree.lock().get(id).cloned().ok_or(Error::Stale)
    }

    pub(super) fn key_of(&self, node: u64) -> Result<String> {
        self.tree.lock().get(node).filter(|node| !node.gone).map(|node| node.key.clone()).ok_or(Error::Stale)
    }

    /// The key of `name` in the directory `parent`.
    pub(super) fn child(&self, parent: u64, name: &[u8]) -> Result<String> {
        if name.len() > 255 {
            return Err(Error::NameTooLong);
        }
        let name = std::str::from_utf8(name).map_err(|_| Error::Invalid)?;
        if name.chars().any(|letter| letter.is_ascii_control()) {
            return Err(Error::Invalid);
        }
        Ok(join(&self.key_of(parent)?, name))
    }

    /// A node with content of its own is what it is here; else the bucket tells.
    pub(super) fn look(&self, key: &str) -> Result<Option<Found>> {
        let local = self.tree.lock().own(key).map(|node| node.found.clone());
        match local {
            Some(found) => Ok(Some(found)),
            None => self.find(key),
        }
    }

    /// The same as it was within the time that this is believed, and when.
    pub(super) fn seen(&self, key: &str) -> Result<Option<(Found, Instant)>> {
        if self.tree.lock().own(key).is_none()
            && let Some(known) = self.listed(key)?
        {
            return Ok(Some(known));
        }
        let now = Instant::now();
        Ok(self.look(key)?.map(|found| (found, now)))
    }

    /// What a recent listing says about a key. Going through a listed directory costs one request per page.
    fn listed(&self, key: &str) -> Result<Option<(Found, Instant)>> {
        let cached = || self.line.known.lock().get(key, self.view.refresh);
        if let Some(known) = cached() {
            return Ok(Some(known));
        }
        let page = self.line.known.lock().page_to_refetch(key, self.view.refresh);
        let Some((prefix, token)) = page else { return Ok(None) };
        match self.line.page(prefix.trim_end_matches('/'), &prefix, token) {
            Err(Error::Interrupted) => Err(Error::Interrupted),
            // The token may have expired; the caller then asks for the key alone.
            _ => Ok(cached()),
        }
    }

    /// How long the kernel may believe what it is told of a node.
    pub(super) fn ttl(&self, id: u64) -> Duration {
        let tree = self.tree.lock();
        let seen = tree.get(id).filter(|node| !node.is_own()).and_then(|node| node.seen);
        self.view.refresh.saturating_sub(seen.map_or(Duration::ZERO, |seen| seen.elapsed()))
    }

    /// LOOKUP.
    pub fn lookup(&self, parent: u64, name: &[u8]) -> Result<Option<(u64, Attr)>> {
        let key = match self.child(parent, name) {
            Err(Error::Invalid) => return Ok(None),
            key => key?,
        };
        let asked = Instant::now();
        let seen = self.seen(&key)?;
        let mut tree = self.tree.lock();
        let newer = || tree.get(tree.id_of(&key)?).filter(|node| node.is_newer_than(asked));
        let Some((found, seen)) = seen.or_else(|| Some((newer()?.found.clone(), asked))) else {
            // What somebody has opened to write to it is stored under this name all the same.
            if tree.id_of(&key).and_then(|id| tree.get(id)).is_some_and(|node| node.writers == 0) {
                tree.take_name(&key);
            }
            return Ok(None);
        };
        let id = tree.enter(&key, found, seen);
        drop(tree);
        self.load_mtime(id).inspect_err(|_| self.tree.lock().forget(id, 1))?;
        Ok(Some((id, self.attr(id)?)))
    }

    /// GETATTR: as seen within the time that this is believed.
    pub fn getattr(&self, id: u64) -> Result<Attr> {
        self.refresh(id)?;
        self.load_mtime(id)?;
        self.attr(id)
    }

    fn refresh(&self, id: u64) -> Result<()> {
        let node = self.node(id)?;
        let is_fresh = node.seen.is_some_and(|seen| seen.elapsed() < self.view.refresh);
        if id == ROOT || node.gone || node.is_own() || is_fresh {
            return Ok(());
        }
        let (found, seen) = self.seen(&node.key)?.ok_or(Error::NotFound)?;
        let mut tree = self.tree.lock();
        if tree.id_of(&node.key) != Some(id) || tree.get_mut(id).is_some_and(|node| node.see(&found, seen)) {
            return Ok(());
        }
        // Who has it open stays with it, as with a file that another was renamed over.
        tree.take_name(&node.key);
        if node.opens > 0 { Ok(()) } else { Err(Error::Stale) }
    }

    /// Attributes as they are known here.
    pub(super) fn attr(&self, id: u64) -> Result<Attr> {
        let node = self.node(id)?;
        let staged = node.staged.as_ref().map(|staged| staged.lock());
        let (mode, size, time) = match (&node.found, staged) {
            (Found::Dir, _) => (0o040_755, 0, time_of(self.began)),
            (Found::File(_), Some(staged)) => (0o100_644, staged.len, time_of(staged.modified)),
            (Found::File(info), _) => (0o100_644, info.size, Time { sec: info.modified.0, nsec: info.modified.1 }),
        };
        let time = node.mtime.filter(|_| node.staged.is_none()).unwrap_or(time);
        Ok(Attr {
            ino: id,
            size,
            blocks: size.div_ceil(512),
            atime: time,
            mtime: time,
            ctime: time,
            btime: time,
            mode,
            // Of a directory, 2 would tell programs that there are none in it.
            nlink: 1,
            uid: self.view.uid,
            gid: self.view.gid,
            rdev: 0,
            blksize: 4096,
        })
    }

    /// OPEN; answers the handle.
    pub fn open(&self, id: u64, writes: bool) -> Result<u64> {
        if writes {
            self.writable()?;
            // A change of its name goes on without a caller who was killed. The kernel looks the path up anew then.
            if self.turns.wait_for_name(&self.node(id)?.key)? {
                self.key_of(id)?;
            }
        }
        // The same for a file that is gone elsewhere, which the caller may want to have made.
        self.refresh(id).map_err(|error| if error == Error::NotFound { Error::Stale } else { error })?;
        self.enter_open(id, writes)
    }

    /// Counts an open file, of the state that is known.
    pub(super) fn enter_open(&self, id: u64, writes: bool) -> Result<u64> {
        let object = {
            let mut tree = self.tree.lock();
            let node = tree.get_mut(id).filter(|node| !node.gone || node.writers > 0).ok_or(Error::Stale)?;
            let Found::File(object) = node.found.clone() else { return Err(Error::IsDirectory) };
            node.opens += 1;
            node.writers += u32::from(writes);
            object
        };
        let handle = self.number();
        self.opens.lock().insert(
            handle,
            Arc::new(Open { object, node: id, writes, writer: OnceLock::new(), content: OnceLock::new() }),
        );
        Ok(handle)
    }

    /// Whether what the kernel has of an open file's content is of the state that was opened.
    pub fn has_pages(&self, id: u64, handle: u64) -> bool {
        let open = self.opens.lock().get(&handle).cloned();
        let etag = open.and_then(|open| open.object.etag.clone());
        let tree = self.tree.lock();
        etag.is_some() && tree.get(id).is_some_and(|node| node.staged.is_none() && node.pages_of == etag)
    }

    /// READ.
    pub fn read(&self, id: u64, handle: u64, offset: u64, out: &mut [u8]) -> Result<usize> {
        let (key, staged) = {
            let tree = self.tree.lock();
            let node = tree.get(id).ok_or(Error::Stale)?;
            if node.found == Found::Dir {
                return Err(Error::IsDirectory);
            }
            (node.key.clone(), node.staged.clone())
        };
        if let Some(staged) = staged {
            let staged = staged.lock();
            let most = (out.len() as u64).min(staged.len.saturating_sub(offset)) as usize;
            let room = out.get_mut(..most).unwrap_or_default();
            staged.file.read_exact_at(room, offset).map_err(|error| Error::from_io("staged content", &error))?;
            return Ok(most);
        }
        let open = self.opens.lock().get(&handle).cloned().ok_or(Error::Stale)?;
        let object = &open.object;
        {
            let mut tree = self.tree.lock();
            let node = tree.get_mut(id).ok_or(Error::Stale)?;
            if !node.is_as(object) {
                // What is left in memory of it would get among the pages of those who opened the newer one, and whoever
                // waits for more of it would wait for ever.
                node.seen = None;
                self.line.known.lock().changed(&node.key);
                return Err(Error::Stale);
            }
            // The kernel has dropped all pages when this file was opened, unless they were of this state already.
            if node.staged.is_none() {
                node.pages_of.clone_from(&object.etag);
            }
        }
        let most = (out.len() as u64).min(object.size.saturating_sub(offset)) as usize;
        let content = open.content.get_or_init(|| self.content(object));
        let read = content.read(&key, offset, out.get_mut(..most).unwrap_or_default());
        read.map(|()| most).map_err(|error| self.changed(id, error))
    }

    /// What an object that was opened is read from. Who reads the files of a directory in their order has the next ones
    /// fetched.
    fn content(&self, object: &ObjectInfo) -> Content {
        let (next, mine) = self.order.lock().read(object, &self.line.known.lock());
        for next in next {
            let content = self.content_of(&next);
            if !content.want() {
                break;
            }
            // Bound, so that what is old goes without the lock.
            let _old = self.order.lock().keep(next, content);
        }
        mine.unwrap_or_else(|| self.content_of(object))
    }

    pub(super) fn content_of(&self, object: &ObjectInfo) -> Content {
        Content::new(&self.line, object, &self.reads)
    }

    /// An object that is another one by now: the next open sees it.
    pub(super) fn changed(&self, id: u64, error: Error) -> Error {
        if !matches!(error, Error::Conflict | Error::NotFound | Error::Exists) {
            return error;
        }
        if let Some(node) = self.tree.lock().get_mut(id) {
            node.seen = None;
            self.line.known.lock().changed(&node.key);
        }
        Error::Stale
    }
}

/// The key of `name` in the directory `key`.
pub(super) fn join(key: &str, name: &str) -> String {
    if key.is_empty() { name.to_owned() } else { format!("{key}/{name}") }
}

pub(super) fn time_of(time: SystemTime) -> Time {
    const NANOS: i128 = 1_000_000_000;
    let nanos = match time.duration_since(UNIX_EPOCH) {
        Ok(after) => after.as_nanos() as i128,
        Err(before) => -(before.duration().as_nanos() as i128),
    };
    Time { sec: nanos.div_euclid(NANOS) as i64, nsec: nanos.rem_euclid(NANOS) as u32 }
}
