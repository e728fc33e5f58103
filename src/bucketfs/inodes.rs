//! The nodes that the kernel knows, by number and by key.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Instant;

use nexus::cloud::ObjectInfo;
use nexus_fuse_transport::Time;
use parking_lot::Mutex;

use super::files::Staged;

/// The root's number.
pub const ROOT: u64 = 1;
/// The most inode numbers that are reserved in each of two generations.
const MAX_RESERVED: usize = 200_000;

/// What a key stands for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Found {
    /// A directory: some key goes on below it.
    Dir,
    /// An object.
    File(ObjectInfo),
}

/// A file or directory that the kernel knows.
#[derive(Clone)]
pub struct Node {
    /// Its key below the attached prefix; empty for the root.
    pub key: String,
    /// What it was when last seen.
    pub found: Found,
    /// When that was; `None` asks anew.
    pub seen: Option<Instant>,
    /// Content that is not in the bucket yet, or may be changed.
    pub staged: Option<Arc<Mutex<Staged>>>,
    /// Held while its content is staged, changed or uploaded, so that an upload sends one version.
    pub staging: Arc<Mutex<()>>,
    /// Open files.
    pub opens: u32,
    /// Those of them that may write.
    pub writers: u32,
    /// Those that might, and whose content is being seen to as they end.
    pub closing: u32,
    /// Its content waits for the bucket.
    pub is_kept: bool,
    /// An upload of its content has failed, so somebody else may have replaced the object since.
    pub is_late: bool,
    /// It was created through this mount.
    pub is_created: bool,
    /// The modification time in its metadata.
    pub mtime: Option<Time>,
    /// The version for which that time is known.
    pub mtime_of: Option<Found>,
    /// When it was last stored from here: what was asked for before may tell of what it replaced.
    pub stored: Option<Instant>,
    /// The ETag of the state that the kernel has pages of, once it is certain that it has none of another one.
    pub pages_of: Option<String>,
    /// Its name was taken away.
    pub gone: bool,
    lookups: u64,
}

/// All of them.
pub struct Tree {
    nodes: HashMap<u64, Node>,
    by_key: BTreeMap<String, u64>,
    next: u64,
    /// Inode numbers of keys that the kernel has no node for: the recent generation, then the older one.
    reserved: [HashMap<String, u64>; 2],
}

/// Whether `key` is `dir`, or below it.
pub fn is_within(key: &str, dir: &str) -> bool {
    key.strip_prefix(dir).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

impl Node {
    fn new(key: &str, found: Found, seen: Option<Instant>) -> Node {
        Node {
            key: key.to_owned(),
            found,
            seen,
            staged: None,
            staging: Arc::default(),
            opens: 0,
            writers: 0,
            closing: 0,
            is_kept: false,
            is_late: false,
            is_created: false,
            mtime: None,
            mtime_of: None,
            stored: None,
            pages_of: None,
            gone: false,
            lookups: 1,
        }
    }

    /// Whether it is what is staged here, whatever the bucket says. Not so once only readers are left.
    pub fn is_own(&self) -> bool {
        self.staged.is_some() && (self.writers + self.closing > 0 || self.is_kept)
    }

    /// Whether it is a new file that has no object yet.
    pub fn is_unstored(&self) -> bool {
        self.is_created && self.stored.is_none() && matches!(&self.found, Found::File(base) if base.etag.is_none())
    }

    /// Has content take the place of the object `base`.
    pub fn stage(&mut self, base: ObjectInfo, staged: Staged) -> Arc<Mutex<Staged>> {
        (self.found, self.pages_of) = (Found::File(base), None);
        self.staged.insert(Arc::new(Mutex::new(staged))).clone()
    }

    /// Takes in what the bucket had at that time; `false` if that has to be another node: it is of another kind, or
    /// those who read this one would find its pages among theirs.
    pub fn see(&mut self, found: &Found, seen: Instant) -> bool {
        if self.is_newer_than(seen) {
            return true;
        }
        if (self.found == Found::Dir) != (*found == Found::Dir) {
            return false;
        }
        let is_same = |now| if self.staged.is_some() { self.may_be(now) } else { self.is_as(now) };
        if matches!(found, Found::File(now) if !is_same(now)) {
            if self.opens > 0 && self.writers == 0 {
                return false;
            }
            self.staged = None;
        }
        (self.found, self.seen) = (found.clone(), Some(seen));
        true
    }

    /// Whether more is known of it here than the bucket told at that time.
    pub fn is_newer_than(&self, seen: Instant) -> bool {
        self.is_own() || self.stored.is_some_and(|stored| stored > seen)
    }

    /// Whether an object may be the one that was staged or stored here, whose time only the service knows.
    pub fn may_be(&self, object: &ObjectInfo) -> bool {
        let Found::File(known) = &self.found else { return false };
        known.size == object.size && (object.etag.is_none() || known.etag == object.etag)
    }

    /// Whether it is an object in the same state as this one.
    pub fn is_as(&self, object: &ObjectInfo) -> bool {
        let Found::File(now) = &self.found else { return false };
        match (&now.etag, &object.etag) {
            (Some(now), Some(then)) => now == then,
            _ => (now.size, now.modified) == (object.size, object.modified),
        }
    }
}

impl Tree {
    /// Only the root.
    pub fn new() -> Tree {
        let root = Node::new("", Found::Dir, None);
        Tree {
            nodes: HashMap::from([(ROOT, root)]),
            by_key: BTreeMap::from([(String::new(), ROOT)]),
            next: ROOT + 1,
            reserved: Default::default(),
        }
    }

    /// The node of this number.
    pub fn get(&self, id: u64) -> Option<&Node> {
        self.nodes.get(&id)
    }

    /// The same, to be changed.
    pub fn get_mut(&mut self, id: u64) -> Option<&mut Node> {
        self.nodes.get_mut(&id)
    }

    /// The number that `key` has, if the kernel knows it.
    pub fn id_of(&self, key: &str) -> Option<u64> {
        self.by_key.get(key).copied()
    }

    /// Takes in what `key` stood for at that time, and counts a look-up of it. A file that became a
    /// directory, or the other way round, is a new node.
    pub fn enter(&mut self, key: &str, found: Found, seen: Instant) -> u64 {
        let known = self.by_key.get(key).and_then(|id| Some((*id, self.nodes.get_mut(id)?)));
        if let Some((id, node)) = known
            && node.see(&found, seen)
        {
            node.lookups += 1;
            return id;
        }
        self.take_name(key);
        let id = self.take_number(key);
        self.nodes.insert(id, Node::new(key, found, Some(seen)));
        self.by_key.insert(key.to_owned(), id);
        id
    }

    /// The inode number for a listing to report: the one that `key` has, or gets at its next lookup.
    pub fn number_of(&mut self, key: &str) -> u64 {
        self.id_of(key).unwrap_or_else(|| {
            let id = self.take_number(key);
            self.reserve(key.to_owned(), id);
            id
        })
    }

    fn take_number(&mut self, key: &str) -> u64 {
        self.reserved.iter_mut().find_map(|reserved| reserved.remove(key)).unwrap_or_else(|| {
            self.next += 1;
            self.next - 1
        })
    }

    fn reserve(&mut self, key: String, id: u64) {
        let [recent, older] = &mut self.reserved;
        if recent.len() >= MAX_RESERVED {
            *older = std::mem::take(recent);
        }
        recent.insert(key, id);
    }

    /// Takes the name of whatever has `key`.
    pub fn take_name(&mut self, key: &str) {
        if let Some(id) = self.by_key.remove(key)
            && let Some(node) = self.nodes.get_mut(&id)
        {
            node.gone = true;
        }
    }

    /// Gives `from`, and all below it, the keys that begin with `to`.
    pub fn rename(&mut self, from: &str, to: &str) {
        self.take_name(to);
        let moved: Vec<String> = self.below(from).map(|(key, _)| key.clone()).chain([from.to_owned()]).collect();
        for old in moved {
            let new = format!("{to}{}", old.strip_prefix(from).unwrap_or_default());
            if let Some(id) = self.by_key.remove(&old)
                && let Some(node) = self.nodes.get_mut(&id)
            {
                node.key.clone_from(&new);
                node.seen = None;
                self.by_key.insert(new, id);
            }
        }
    }

    fn below(&self, dir: &str) -> impl Iterator<Item = (&String, &u64)> {
        let below = if dir.is_empty() { String::new() } else { format!("{dir}/") };
        self.by_key.range(below.clone()..).take_while(move |(key, _)| key.starts_with(&below))
    }

    /// The node of `key`, if it has content of its own.
    pub fn own(&self, key: &str) -> Option<&Node> {
        self.get(self.id_of(key)?).filter(|node| node.is_own())
    }

    /// Such nodes below the directory `key`.
    pub fn own_below(&self, key: &str) -> Vec<(u64, String)> {
        let own = self.below(key).filter(|(_, id)| self.get(**id).is_some_and(Node::is_own));
        own.map(|(key, id)| (*id, key.clone())).collect()
    }

    /// Takes back look-ups; content that is neither open nor kept goes, and without any so does the node.
    pub fn forget(&mut self, id: u64, lookups: u64) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        node.lookups = node.lookups.saturating_sub(lookups);
        if node.opens > 0 || node.is_kept {
            return;
        }
        node.staged = None;
        if id != ROOT && node.lookups == 0 {
            if self.by_key.get(&node.key) == Some(&id) {
                let key = node.key.clone();
                self.by_key.remove(&key);
                self.reserved.iter_mut().for_each(|reserved| _ = reserved.remove(&key));
                self.reserve(key, id);
            }
            self.nodes.remove(&id);
        }
    }
}
