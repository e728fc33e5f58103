//! An in-memory disk that simulates power cuts.
//!
//! A file's content is durable as of its last `sync_data`, and a power cut keeps any subset of the pages written since.
//! A directory's entries are durable as of its last `sync_dir`, and a power cut keeps a prefix of the creations,
//! renames and removals since. A rename between directories is atomic. Directories themselves are durable once created,
//! as the trait guarantees.

mod image;

use std::collections::{BTreeMap, HashMap};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use nexus_kernel::error::{Error, Result};
use nexus_kernel::ports::disk::{Disk, DiskFile, DiskSpace};
use parking_lot::Mutex;

use image::FileState;

/// One call to `sync_data` or `sync_dir`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SyncPoint {
    /// Counts from 1.
    pub number: u64,
    /// The path that the file was opened with, or the directory.
    pub path: PathBuf,
    /// Whether a directory is being synced.
    pub folder: bool,
}

/// A simulated disk. Clones are the same disk.
#[derive(Clone)]
pub struct SimDisk {
    shared: Arc<Shared>,
}

type Hook = Arc<dyn Fn(&SimDisk, &SyncPoint) + Send + Sync>;

struct Shared {
    // A single lock, because a power cut must see all files at one instant. Otherwise it could keep a later write and
    // lose an earlier sync.
    state: Mutex<State>,
    hook: Mutex<Option<Hook>>,
}

#[derive(Default)]
struct State {
    dirs: BTreeMap<PathBuf, Directory>,
    sync_points: u64,
    next_op: u64,
    capacity: Option<u64>,
    failure: Option<Failure>,
}

/// An injected failure: `after` mutating operations succeed, and the next `count` return `error`.
struct Failure {
    after: u64,
    count: u64,
    error: Error,
}

type Node = Arc<Mutex<FileState>>;

#[derive(Default)]
struct Directory {
    now: BTreeMap<String, Node>,
    durable: BTreeMap<String, Node>,
    pending: Vec<NameOp>,
}

/// An atomic change of directory entries. Both halves of a rename between directories have the same id.
#[derive(Clone)]
struct NameOp {
    id: u64,
    changes: Vec<(String, Option<Node>)>,
}

struct SimFile {
    disk: SimDisk,
    path: PathBuf,
    node: Node,
    /// The fixed length of a file that was opened for in-place writes.
    fixed_len: Option<u64>,
}

impl Default for SimDisk {
    fn default() -> Self {
        SimDisk::new()
    }
}

impl SimDisk {
    /// Creates an empty disk with only the root and the current directory.
    pub fn new() -> SimDisk {
        let mut state = State::default();
        state.dirs.insert(PathBuf::from("/"), Directory::default());
        state.dirs.insert(PathBuf::new(), Directory::default());
        SimDisk::of(state)
    }

    fn of(state: State) -> SimDisk {
        SimDisk { shared: Arc::new(Shared { state: Mutex::new(state), hook: Mutex::new(None) }) }
    }

    /// The number of syncs so far.
    pub fn sync_points(&self) -> u64 {
        self.shared.state.lock().sync_points
    }

    /// Calls `hook` on the syncing thread just before each sync takes effect. The hook may copy the disk, but must not
    /// call into the component that is syncing.
    pub fn on_sync(&self, hook: impl Fn(&SimDisk, &SyncPoint) + Send + Sync + 'static) {
        *self.shared.hook.lock() = Some(Arc::new(hook));
    }

    /// Removes the hook.
    pub fn clear_hook(&self) {
        *self.shared.hook.lock() = None;
    }

    /// Returns a copy of the disk as a power cut would leave it. The seed selects one of the possible outcomes. Open
    /// files keep referring to the original.
    pub fn power_cut(&self, seed: u64) -> SimDisk {
        let state = self.shared.state.lock();
        let mut random = fastrand::Rng::with_seed(seed);
        let mut kept: BTreeMap<&PathBuf, usize> = BTreeMap::new();
        for (path, dir) in &state.dirs {
            let all = dir.pending.len();
            let keep = match random.u64(..=3) {
                0 => 0,
                1 => all,
                _ => random.u64(..=all as u64) as usize,
            };
            kept.insert(path, keep);
        }
        while let Some((path, keep)) = state.half_kept(&kept) {
            kept.insert(path, keep);
        }
        let mut files: HashMap<*const Mutex<FileState>, Node> = HashMap::new();
        let mut dirs = BTreeMap::new();
        for (path, dir) in &state.dirs {
            let mut names = dir.durable.clone();
            for op in dir.pending.iter().take(kept.get(path).copied().unwrap_or(0)) {
                op.apply(&mut names);
            }
            for node in names.values_mut() {
                let left = files
                    .entry(Arc::as_ptr(node))
                    .or_insert_with(|| Arc::new(Mutex::new(node.lock().cut(&mut random))));
                *node = left.clone();
            }
            dirs.insert(path.clone(), Directory { now: names.clone(), durable: names, pending: Vec::new() });
        }
        SimDisk::of(State { dirs, capacity: state.capacity, ..State::default() })
    }

    /// Returns a copy of the disk as a process crash would leave it, with all writes, synced or not. Open files keep
    /// referring to the original.
    pub fn fork(&self) -> SimDisk {
        let state = self.shared.state.lock();
        let mut files: HashMap<*const Mutex<FileState>, Node> = HashMap::new();
        let mut copy = |node: &Node| {
            files.entry(Arc::as_ptr(node)).or_insert_with(|| Arc::new(Mutex::new(node.lock().clone()))).clone()
        };
        let mut copy_all = |names: &BTreeMap<String, Node>| -> BTreeMap<String, Node> {
            names.iter().map(|(name, node)| (name.clone(), copy(node))).collect()
        };
        let mut dirs = BTreeMap::new();
        for (path, dir) in &state.dirs {
            let (now, durable) = (copy_all(&dir.now), copy_all(&dir.durable));
            dirs.insert(path.clone(), Directory { now, durable, pending: dir.pending.clone() });
        }
        for dir in dirs.values_mut() {
            for (_, node) in dir.pending.iter_mut().flat_map(|op| op.changes.iter_mut()) {
                *node = node.as_ref().map(&mut copy);
            }
        }
        SimDisk::of(State { dirs, capacity: state.capacity, next_op: state.next_op, ..State::default() })
    }

    /// Lets `count` more mutating operations succeed, then fails all others with `error` until [`SimDisk::heal`]. Reads
    /// keep working.
    pub fn fail_after(&self, count: u64, error: Error) {
        self.shared.state.lock().failure = Some(Failure { after: count, count: u64::MAX, error });
    }

    /// Lets `count` more mutating operations succeed, then fails one with `error`.
    pub fn fail_once_after(&self, count: u64, error: Error) {
        self.shared.state.lock().failure = Some(Failure { after: count, count: 1, error });
    }

    /// Makes the next sync of a file fail as it can on Linux: the unsynced writes never become durable but remain
    /// visible, and later syncs succeed.
    pub fn lose_at_sync(&self, path: &Path) -> Result<()> {
        let node = self.shared.state.lock().node(path)?;
        node.lock().fail_sync();
        Ok(())
    }

    /// Cancels [`SimDisk::fail_after`] or [`SimDisk::fail_once_after`].
    pub fn heal(&self) {
        self.shared.state.lock().failure = None;
    }

    /// Limits the total size of files, counted in whole pages. `None` means no limit. A write beyond the limit fails
    /// with [`Error::NoSpace`] and changes nothing.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.shared.state.lock().capacity = bytes;
    }

    /// The total size of all allocated pages.
    pub fn used_bytes(&self) -> u64 {
        self.shared.state.lock().used_bytes()
    }

    /// Every file with its length, in order of path.
    pub fn files(&self) -> Vec<(PathBuf, u64)> {
        let state = self.shared.state.lock();
        let names =
            state.dirs.iter().flat_map(|(path, dir)| dir.now.iter().map(move |(name, node)| (path.join(name), node)));
        names.map(|(path, node)| (path, node.lock().now().len())).collect()
    }

    /// Flips the bits of `mask` in one byte of a file, as a failing device might.
    pub fn damage(&self, path: &Path, offset: u64, mask: u8) -> Result<()> {
        let node = self.shared.state.lock().node(path)?;
        node.lock().damage(offset, mask);
        Ok(())
    }

    /// Counts a sync and calls the hook.
    fn sync_point(&self, path: &Path, is_dir: bool) -> Result<()> {
        let number = {
            let mut state = self.shared.state.lock();
            state.change_allowed()?;
            state.sync_points += 1;
            state.sync_points
        };
        let hook = self.shared.hook.lock().clone();
        if let Some(hook) = hook {
            hook(self, &SyncPoint { number, path: path.to_owned(), folder: is_dir });
        }
        Ok(())
    }
}

impl State {
    fn change_allowed(&mut self) -> Result<()> {
        match &mut self.failure {
            Some(Failure { after: 0, count: 0, .. }) | None => Ok(()),
            Some(Failure { after: 0, count, error }) => {
                *count -= 1;
                Err(error.clone())
            }
            Some(Failure { after, .. }) => {
                *after -= 1;
                Ok(())
            }
        }
    }

    fn used_bytes(&self) -> u64 {
        let nodes = self.dirs.values().flat_map(|dir| dir.now.values());
        nodes.map(|node| node.lock().now().stored_bytes()).sum()
    }

    fn space_for(&self, bytes: u64) -> Result<()> {
        match self.capacity {
            Some(capacity) if bytes > 0 && self.used_bytes() + bytes > capacity => Err(Error::NoSpace),
            _ => Ok(()),
        }
    }

    fn dir(&mut self, path: &Path) -> Result<&mut Directory> {
        self.dirs.get_mut(&normal(path)).ok_or(Error::NotFound)
    }

    fn node(&self, path: &Path) -> Result<Node> {
        if self.dirs.contains_key(&normal(path)) {
            return Err(Error::IsDirectory);
        }
        let (parent, name) = split(path)?;
        self.dirs.get(&parent).and_then(|dir| dir.now.get(&name)).cloned().ok_or(Error::NotFound)
    }

    fn op(&mut self, changes: Vec<(String, Option<Node>)>) -> NameOp {
        self.next_op += 1;
        NameOp { id: self.next_op, changes }
    }

    /// Finds a directory that would keep half of a rename whose other half is lost, and how many operations it may
    /// keep.
    fn half_kept<'a>(&'a self, kept: &BTreeMap<&'a PathBuf, usize>) -> Option<(&'a PathBuf, usize)> {
        let is_lost = |id: u64| {
            self.dirs.iter().any(|(path, dir)| {
                let keep = kept.get(path).copied().unwrap_or(0);
                dir.pending.iter().skip(keep).any(|op| op.id == id)
            })
        };
        self.dirs.iter().find_map(|(path, dir)| {
            let keep = kept.get(path).copied().unwrap_or(0);
            let half = dir.pending.iter().take(keep).position(|op| is_lost(op.id))?;
            Some((path, half))
        })
    }

    /// Makes a directory's entries durable. As in a journal, a rename into or out of it also makes the other directory
    /// durable up to that rename.
    fn make_durable(&mut self, path: &Path) {
        let count = self.dirs.get(path).map_or(0, |dir| dir.pending.len());
        let mut work = vec![(path.to_owned(), count)];
        while let Some((path, count)) = work.pop() {
            let Some(dir) = self.dirs.get_mut(&path) else { continue };
            let count = count.min(dir.pending.len());
            let settled: Vec<NameOp> = dir.pending.drain(..count).collect();
            for op in &settled {
                op.apply(&mut dir.durable);
            }
            for (other, dir) in &self.dirs {
                let last = dir.pending.iter().rposition(|op| settled.iter().any(|done| done.id == op.id));
                work.extend(last.map(|last| (other.clone(), last + 1)));
            }
        }
    }
}

impl Directory {
    fn change(&mut self, op: NameOp) {
        op.apply(&mut self.now);
        self.pending.push(op);
    }
}

impl NameOp {
    fn apply(&self, names: &mut BTreeMap<String, Node>) {
        for (name, node) in &self.changes {
            match node {
                Some(node) => names.insert(name.clone(), node.clone()),
                None => names.remove(name),
            };
        }
    }
}

impl Disk for SimDisk {
    fn open(&self, path: &Path) -> Result<Arc<dyn DiskFile>> {
        let node = self.shared.state.lock().node(path)?;
        Ok(Arc::new(SimFile { disk: self.clone(), path: path.to_owned(), node, fixed_len: None }))
    }

    fn open_in_place(&self, path: &Path) -> Result<Arc<dyn DiskFile>> {
        let node = self.shared.state.lock().node(path)?;
        let fixed_len = Some(node.lock().now().len());
        Ok(Arc::new(SimFile { disk: self.clone(), path: path.to_owned(), node, fixed_len }))
    }

    fn create(&self, path: &Path) -> Result<Arc<dyn DiskFile>> {
        let mut state = self.shared.state.lock();
        match state.node(path) {
            Ok(_) | Err(Error::IsDirectory) => return Err(Error::Exists),
            Err(_) => {}
        }
        let (parent, name) = split(path)?;
        state.dir(&parent)?;
        state.change_allowed()?;
        let node = Node::default();
        let op = state.op(vec![(name, Some(node.clone()))]);
        state.dir(&parent)?.change(op);
        Ok(Arc::new(SimFile { disk: self.clone(), path: path.to_owned(), node, fixed_len: None }))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        let mut state = self.shared.state.lock();
        let node = state.node(from)?;
        let ((from_dir, from_name), (to_dir, to_name)) = (split(from)?, split(to)?);
        state.dir(&to_dir)?;
        match state.node(to) {
            Err(Error::NotFound) => {}
            Err(error) => return Err(error),
            // rename(2) does nothing if both names refer to the same file.
            Ok(target) if Arc::ptr_eq(&target, &node) => return Ok(()),
            Ok(_) => {}
        }
        state.change_allowed()?;
        let (removal, arrival) = ((from_name, None), (to_name, Some(node)));
        if from_dir == to_dir {
            let op = state.op(vec![removal, arrival]);
            state.dir(&to_dir)?.change(op);
        } else {
            let op = state.op(vec![removal]);
            let id = op.id;
            state.dir(&from_dir)?.change(op);
            state.dir(&to_dir)?.change(NameOp { id, changes: vec![arrival] });
        }
        Ok(())
    }

    fn remove(&self, path: &Path) -> Result<()> {
        let mut state = self.shared.state.lock();
        state.node(path)?;
        state.change_allowed()?;
        let (parent, name) = split(path)?;
        let op = state.op(vec![(name, None)]);
        state.dir(&parent)?.change(op);
        Ok(())
    }

    fn create_dir_all(&self, path: &Path) -> Result<()> {
        let mut state = self.shared.state.lock();
        state.change_allowed()?;
        let path = normal(path);
        for dir in path.ancestors() {
            if let Ok((parent, name)) = split(dir)
                && state.dirs.get(&parent).is_some_and(|parent| parent.now.contains_key(&name))
            {
                return Err(Error::NotDirectory);
            }
        }
        for dir in path.ancestors() {
            state.dirs.entry(dir.to_owned()).or_default();
        }
        Ok(())
    }

    fn list(&self, path: &Path) -> Result<Vec<(String, u64)>> {
        let mut state = self.shared.state.lock();
        let dir = state.dir(path)?;
        Ok(dir.now.iter().map(|(name, node)| (name.clone(), node.lock().now().len())).collect())
    }

    fn sync_dir(&self, path: &Path) -> Result<()> {
        self.shared.state.lock().dir(path)?;
        self.sync_point(path, true)?;
        self.shared.state.lock().make_durable(&normal(path));
        Ok(())
    }

    fn space(&self, _path: &Path) -> Result<DiskSpace> {
        let state = self.shared.state.lock();
        let total = state.capacity.unwrap_or(1 << 40);
        let free = total.saturating_sub(state.used_bytes());
        Ok(DiskSpace { total, free, available: free, total_inodes: 1 << 32, free_inodes: 1 << 31 })
    }
}

impl SimFile {
    /// Runs a change under the disk's lock, if there is space for `[offset, offset + len)`.
    fn change(&self, offset: u64, len: u64, change: impl FnOnce(&mut FileState) -> Result<()>) -> Result<()> {
        let mut state = self.disk.shared.state.lock();
        state.change_allowed()?;
        let missing = if state.capacity.is_some() { self.node.lock().missing_bytes(offset, len) } else { 0 };
        state.space_for(missing)?;
        change(&mut self.node.lock())
    }
}

impl DiskFile for SimFile {
    fn len(&self) -> Result<u64> {
        let _state = self.disk.shared.state.lock();
        Ok(self.node.lock().now().len())
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        let _state = self.disk.shared.state.lock();
        if self.node.lock().read(buf, offset) {
            Ok(())
        } else {
            let end = offset.saturating_add(buf.len() as u64);
            Err(Error::Corrupt(format!("{} ends before byte {end}", self.path.display())))
        }
    }

    fn write_at(&self, data: &[u8], offset: u64) -> Result<()> {
        let end = offset.saturating_add(data.len() as u64);
        if self.fixed_len.is_some_and(|len| end > len) {
            return Err(Error::Invalid);
        }
        self.change(offset, data.len() as u64, |file| file.write(data, offset))
    }

    fn set_len(&self, len: u64) -> Result<()> {
        self.change(0, 0, |file| {
            file.set_len(len);
            Ok(())
        })
    }

    fn allocate(&self, offset: u64, len: u64) -> Result<()> {
        self.change(offset, len, |file| file.allocate(offset, len))
    }

    fn punch_hole(&self, offset: u64, len: u64) -> Result<()> {
        self.change(0, 0, |file| {
            file.punch(offset, len);
            Ok(())
        })
    }

    fn sync_data(&self) -> Result<()> {
        self.disk.sync_point(&self.path, false)?;
        let _state = self.disk.shared.state.lock();
        match self.node.lock().sync() {
            true => Ok(()),
            false => Err(Error::Io(format!("{} could not be written", self.path.display()))),
        }
    }

    fn invalidate(&self) {
        let _state = self.disk.shared.state.lock();
        self.node.lock().reread();
    }

    fn start_writeback(&self, _offset: u64, _len: u64) -> Result<()> {
        Ok(())
    }
}

/// The path without `.` and doubled slashes.
fn normal(path: &Path) -> PathBuf {
    path.components().filter(|part| *part != Component::CurDir).collect()
}

fn split(path: &Path) -> Result<(PathBuf, String)> {
    let path = normal(path);
    let name = path.file_name().and_then(|name| name.to_str()).ok_or(Error::Invalid)?.to_owned();
    Ok((path.parent().unwrap_or(Path::new("")).to_owned(), name))
}

#[cfg(test)]
mod tests;
