//! [`Nodes`]: the files that have an id, and the names by which they were reached.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;

use nexus_kernel::FileId;
use nexus_kernel::util::id_map::IdMap;
use nexus_kernel::vfs::Handle;

use super::numbers::ShownNumbers;
use super::recent::Recent;
use crate::disk::{Identity, Status};
use crate::recorder::OwnFile;

/// A path cannot have more names.
const MAX_DEPTH: usize = 4096;

/// A longer path is rebuilt each time.
const MAX_KEPT_PATH_BYTES: usize = 512;

/// The most absent names that are remembered in one directory.
const MAX_ABSENT: usize = 128;

/// A name in a directory.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Link {
    pub dir: FileId,
    pub name: Bytes,
}

impl Link {
    pub(super) fn new(dir: FileId, name: &[u8]) -> Link {
        Link { dir, name: Bytes::copy_from_slice(name) }
    }
}

pub(crate) struct Node {
    /// As it was last seen.
    pub status: Status,
    /// The stamp of the last status that the front end's caches are known to agree with.
    pub reported: u64,
    /// A directory has at most one. Each holds a reference to its directory.
    pub links: Vec<Link>,
    pub handles: Vec<Handle>,
    /// In a branch, the id that a directory had before the host renamed it.
    pub original: Option<FileId>,
    /// The inotify watch of a directory.
    pub watch: Option<i32>,
    /// The names in a watched directory that the front end may have cached as absent.
    pub absent: HashSet<Bytes>,
    /// The run has removed its last name.
    pub is_removed: bool,
    /// The run has given it a further name, so a change is meant to show under all of them.
    is_linked_by_run: bool,
    /// The recorder's decision, while the run writes a file that it has created.
    pub own: Option<Box<OwnFile>>,
    /// The path of the newest name of a directory or an open file.
    path: RefCell<Option<KeptPath>>,
    /// The number of known names in a directory.
    entries: usize,
    references: u64,
}

struct KeptPath {
    path: Arc<[u8]>,
    /// It is void in any other layout.
    layout: u64,
}

pub(crate) struct Nodes {
    by_id: IdMap<FileId, Node>,
    by_identity: IdMap<Identity, FileId>,
    /// All ids of each file that has several, one for each of its hard links.
    siblings: HashMap<Identity, Vec<FileId>>,
    /// The first id of each directory of a branch, by its identity on the host.
    originals: HashMap<Identity, FileId>,
    by_link: HashMap<Link, FileId>,
    pub by_watch: HashMap<i32, FileId>,
    /// The watches of directories that have lost their id.
    pub unused_watches: Vec<i32>,
    /// Changes whenever the path of a directory may have, except when the run removes an empty one.
    pub layout: u64,
    pub recent: Recent,
    pub shown_numbers: ShownNumbers,
    /// Whether the names of a file with hard links get separate ids. In a branch, they have separate identities.
    separates_links: bool,
    last_id: u64,
}

impl Nodes {
    pub(super) fn new(root: Status, separates_links: bool) -> Nodes {
        Nodes {
            by_id: IdMap::from_iter([(FileId::ROOT, Node { references: u64::MAX / 2, ..Node::new(root) })]),
            by_identity: IdMap::from_iter([(root.identity, FileId::ROOT)]),
            siblings: HashMap::new(),
            originals: HashMap::new(),
            by_link: HashMap::new(),
            by_watch: HashMap::new(),
            unused_watches: Vec::new(),
            layout: 0,
            separates_links,
            recent: Recent::default(),
            shown_numbers: ShownNumbers::new(root.identity.number),
            last_id: FileId::ROOT.0,
        }
    }

    pub(super) fn get(&self, file: FileId) -> Option<&Node> {
        self.by_id.get(&file)
    }

    pub(super) fn get_mut(&mut self, file: FileId) -> Option<&mut Node> {
        self.by_id.get_mut(&file)
    }

    pub(super) fn at(&self, link: &Link) -> Option<FileId> {
        self.by_link.get(link).copied()
    }

    fn with_identity(&self, status: &Status) -> Option<FileId> {
        self.by_identity.get(&status.identity).copied()
    }

    /// The id that a file has under a name, if it has one yet.
    ///
    /// The first change of a file with hard links replaces one of its names with a copy, but Linux says only which id is
    /// changed. So each of those names needs an id of its own.
    pub(super) fn id_at(&self, link: &Link, status: &Status) -> Option<FileId> {
        let named =
            self.at(link).filter(|file| self.get(*file).is_some_and(|node| node.status.identity == status.identity));
        named.or_else(|| {
            let file = self.with_identity(status)?;
            let node = self.get(file)?;
            let is_further_name = !status.is_dir() && status.inode.nlink > 1 && !node.links.is_empty();
            (!self.separates_links || !is_further_name || node.is_linked_by_run).then_some(file)
        })
    }

    /// The names that a file has under its other ids. The rules of a view apply to it under each of them.
    pub(super) fn links_of_siblings(&self, file: FileId) -> impl Iterator<Item = &Link> {
        let siblings = self.get(file).and_then(|node| self.siblings.get(&node.status.identity));
        let others = siblings.into_iter().flatten().filter(move |other| **other != file);
        others.filter_map(|other| self.get(*other)).flat_map(|node| &node.links)
    }

    /// Records that an id no longer stands for the file with this identity.
    fn leave_siblings(&mut self, file: FileId, identity: Identity) {
        let Some(siblings) = self.siblings.get_mut(&identity) else { return };
        siblings.retain(|other| *other != file);
        if siblings.is_empty() {
            self.siblings.remove(&identity);
        }
    }

    /// Records that the run has given a file a further name, which shares its id.
    pub(super) fn note_linked(&mut self, file: FileId) {
        if let Some(node) = self.by_id.get_mut(&file) {
            node.is_linked_by_run = true;
            self.by_identity.insert(node.status.identity, file);
        }
    }

    /// The id of one of the host's directories, also in a branch.
    pub(super) fn of_host_directory(&self, status: &Status) -> Option<FileId> {
        self.with_identity(status).or_else(|| self.originals.get(&status.identity).copied())
    }

    pub(super) fn all_files(&self) -> Vec<FileId> {
        self.by_id.keys().copied().collect()
    }

    pub(super) fn all_links(&self) -> Vec<Link> {
        self.by_link.keys().cloned().collect()
    }

    pub(super) fn absent_links(&self) -> Vec<Link> {
        self.by_id
            .iter()
            .flat_map(|(dir, node)| node.absent.iter().map(|name| Link { dir: *dir, name: name.clone() }))
            .collect()
    }

    /// Remembers that a lookup has found nothing, if the watch will report the name.
    pub(super) fn note_absent(&mut self, link: Link) {
        if let Some(dir) = self.get_mut(link.dir).filter(|dir| dir.watch.is_some() && dir.absent.len() < MAX_ABSENT) {
            dir.absent.insert(link.name);
        }
    }

    pub(super) fn is_absent(&self, link: &Link) -> bool {
        self.get(link.dir).is_some_and(|dir| dir.absent.contains(&link.name))
    }

    /// Forgets that a name was absent, and returns whether it was.
    pub(super) fn take_absent(&mut self, link: &Link) -> bool {
        self.get_mut(link.dir).is_some_and(|dir| dir.absent.remove(&link.name))
    }

    /// The path of a name, unless a directory above it has lost its own.
    pub(super) fn path(&self, link: &Link) -> Option<Vec<u8>> {
        let dir = self.path_of(link.dir)?;
        Some(if link.dir == FileId::ROOT { link.name.to_vec() } else { [&*dir, b"/", &link.name].concat() })
    }

    /// The path of a file's newest name.
    pub(super) fn path_of(&self, file: FileId) -> Option<Arc<[u8]>> {
        if file == FileId::ROOT {
            return Some(Arc::default());
        }
        let node = self.get(file)?;
        let link = node.links.last()?;
        if let Some(kept) = &*node.path.borrow()
            && kept.layout == self.layout
        {
            debug_assert_eq!(self.trace(link).as_deref(), Some(&*kept.path));
            return Some(kept.path.clone());
        }
        let is_dir = node.status.is_dir();
        let path = Arc::<[u8]>::from(if is_dir { self.trace(link)? } else { self.path(link)? });
        if path.len() <= MAX_KEPT_PATH_BYTES && (is_dir || !node.handles.is_empty()) {
            node.path.replace(Some(KeptPath { path: path.clone(), layout: self.layout }));
        }
        Some(path)
    }

    /// Builds the path of a name from the names above it.
    fn trace(&self, link: &Link) -> Option<Vec<u8>> {
        let mut names = vec![&*link.name];
        let mut dir = link.dir;
        while dir != FileId::ROOT {
            if names.len() >= MAX_DEPTH {
                return None;
            }
            let above = self.get(dir)?.links.first()?;
            names.push(&above.name);
            dir = above.dir;
        }
        names.reverse();
        Some(names.join(&b'/'))
    }

    /// Takes a reference to a file, which gets an id if it has none.
    pub(super) fn enter(&mut self, link: Option<Link>, status: Status) -> FileId {
        let known = link.as_ref().map_or_else(|| self.with_identity(&status), |link| self.id_at(link, &status));
        let file = known.unwrap_or_else(|| {
            self.last_id += 1;
            FileId(self.last_id)
        });
        let first = *self.by_identity.entry(status.identity).or_insert(file);
        if known.is_none() && (first != file || self.siblings.contains_key(&status.identity)) {
            let siblings = self.siblings.entry(status.identity).or_default();
            siblings.extend((first != file && !siblings.contains(&first)).then_some(first));
            siblings.push(file);
            for sibling in siblings {
                if let Some(node) = self.by_id.get_mut(sibling) {
                    node.status.inode.nlink = status.inode.nlink;
                }
            }
        }
        let node = self.by_id.entry(file).or_insert_with(|| Node::new(status));
        if status.is_dir() && status.identity.path_hash != 0 && node.original.is_none() {
            node.original = Some(*self.originals.entry(status.identity.on_host()).or_insert(file));
        }
        node.status = status;
        node.references += 1;
        if let Some(link) = link {
            self.name(link, file);
        }
        file
    }

    /// Records that the run has made a file what it is now.
    pub(super) fn note_own(&mut self, file: FileId) {
        let Some(node) = self.by_id.get(&file) else { return };
        let status = node.status;
        for link in node.links.clone() {
            self.take_absent(&link);
            self.recent.note_own(link, Some(status));
        }
    }

    pub(super) fn hold(&mut self, file: FileId) {
        if let Some(node) = self.get_mut(file) {
            node.references += 1;
        }
    }

    /// Records that a name leads to a file.
    pub(super) fn name(&mut self, link: Link, file: FileId) {
        if self.at(&link) == Some(file) || file == FileId::ROOT {
            return;
        }
        if let Some(dir) = self.get_mut(link.dir) {
            dir.references += 1;
            dir.entries += 1;
            // A lookup was overtaken by the removal of its directory.
            if dir.is_removed {
                self.layout += 1;
            }
        }
        self.unname(&link);
        let moved_from =
            self.get(file).filter(|node| node.status.is_dir()).and_then(|node| node.links.first().cloned());
        if let Some(old) = moved_from {
            self.unname(&old);
        }
        if let Some(node) = self.get_mut(file) {
            node.links.push(link.clone());
            node.path.take();
        }
        self.by_link.insert(link, file);
    }

    /// Records that a name is gone, and returns the file that it led to.
    pub(super) fn unname(&mut self, link: &Link) -> Option<FileId> {
        let file = self.by_link.remove(link)?;
        self.recent.note_lost(link, file);
        if let Some(node) = self.by_id.get_mut(&file) {
            node.links.retain(|other| other != link);
            node.path.take();
            // Nothing depends on the path of an empty directory that cannot come back.
            if node.status.is_dir() && (!node.is_removed || node.entries > 0) {
                self.layout += 1;
            }
        }
        if let Some(dir) = self.get_mut(link.dir) {
            dir.entries = dir.entries.saturating_sub(1);
        }
        self.release(link.dir, 1);
        Some(file)
    }

    /// Records that the run has removed a name. Without any other, the file's numbers may be reused at once.
    pub(super) fn remove(&mut self, link: &Link) {
        if let Some(node) = self.at(link).and_then(|file| self.by_id.get_mut(&file)) {
            let inode = &mut node.status.inode;
            inode.nlink = if inode.is_dir() { 0 } else { inode.nlink.saturating_sub(1) };
            if inode.nlink == 0 {
                node.is_removed = true;
                self.by_identity.remove(&node.status.identity);
            }
        }
        self.unname(link);
        self.recent.note_own(link.clone(), None);
    }

    /// Records that the name `link` of a file now leads to a copy, which takes over its id.
    pub(super) fn replace_content(&mut self, file: FileId, link: &Link, status: Status) {
        let Some(node) = self.by_id.get_mut(&file) else { return };
        let old = std::mem::replace(&mut node.status, status).identity;
        for other in node.links.clone().iter().filter(|other| *other != link) {
            self.unname(other);
        }
        if self.by_identity.get(&old) == Some(&file) {
            self.by_identity.remove(&old);
        }
        self.by_identity.insert(status.identity, file);
        self.leave_siblings(file, old);
    }

    pub(super) fn release(&mut self, file: FileId, count: u64) {
        let mut first = Some((file, count));
        let mut pending = Vec::new();
        while let Some((file, count)) = first.take().or_else(|| pending.pop()) {
            let Some(node) = self.by_id.get_mut(&file) else { continue };
            node.references = node.references.saturating_sub(count);
            if node.references > 0 {
                continue;
            }
            let Some(node) = self.by_id.remove(&file) else { continue };
            if self.with_identity(&node.status) == Some(file) {
                self.by_identity.remove(&node.status.identity);
            }
            self.leave_siblings(file, node.status.identity);
            if node.original == Some(file) {
                self.originals.remove(&node.status.identity.on_host());
            }
            if let Some(watch) = node.watch.filter(|watch| self.by_watch.get(watch) == Some(&file)) {
                self.by_watch.remove(&watch);
                self.unused_watches.push(watch);
            }
            for link in node.links {
                self.by_link.remove(&link);
                if let Some(dir) = self.get_mut(link.dir) {
                    dir.entries = dir.entries.saturating_sub(1);
                }
                pending.push((link.dir, 1));
            }
        }
    }
}

impl Node {
    fn new(status: Status) -> Node {
        Node {
            status,
            reported: status.stamp(),
            links: Vec::new(),
            handles: Vec::new(),
            original: None,
            watch: None,
            absent: HashSet::new(),
            is_removed: false,
            is_linked_by_run: false,
            own: None,
            path: RefCell::default(),
            entries: 0,
            references: 0,
        }
    }

    /// Removes a handle, and with a file's last one what is kept for its writes.
    pub(super) fn close(&mut self, handle: Handle) {
        self.handles.retain(|other| *other != handle);
        if self.handles.is_empty() && !self.status.is_dir() {
            self.own = None;
            self.path.take();
        }
    }

    /// Takes a status that the front end learns of, because it has caused it.
    pub(super) fn update(&mut self, status: Status) {
        self.status = status;
        self.reported = status.stamp();
    }
}
