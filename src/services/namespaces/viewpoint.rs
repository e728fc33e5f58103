//! [`Viewpoint`]: applies a policy to the directory tree as it is now.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use nexus_kernel::fs::Attr;
use nexus_kernel::vfs::is_attached;
use nexus_kernel::{Error as KernelError, FileId, Ino, ZoneIndex};
use parking_lot::Mutex;

use super::ancestors::Ancestors;
use super::hard_links::HardLinks;
use super::place::Place;
use super::policy::{Policy, Standing, allowed_by};
use super::records::Records;
use super::rules::RuleState;
use crate::agents::Anchor;
use crate::api::{Action, Containment};
use crate::error::{Error, Result, refused};
use crate::host::{MountMap, names};
use crate::principal::Principal;
use crate::rebac::Rights;
use crate::tree::{FileKey, Link, MAX_DEPTH, Tree};

/// How many levels of files without tuples stand for all deeper ones.
const PLAIN_LEVELS: usize = 5;

/// The names by which a view has reached the files of attached buckets, which have no index, and its references to them.
pub(crate) type BucketNames = Mutex<HashMap<FileId, (Link, u64)>>;

/// A principal's rights on every file.
pub(crate) struct Viewpoint {
    pub(super) policy: Policy,
    pub(super) ancestors: Ancestors,
    tree: Tree,
    bucket_names: Arc<BucketNames>,
    hard_links: HardLinks,
    records: Records,
}

impl Viewpoint {
    pub(super) fn new(policy: Policy, tree: Tree, bucket_names: Arc<BucketNames>) -> Viewpoint {
        Viewpoint {
            ancestors: Ancestors::new(&policy),
            records: Records::new(&tree),
            hard_links: HardLinks::default(),
            policy,
            tree,
            bucket_names,
        }
    }

    /// The viewpoint of the volume's owner on a tree.
    pub(crate) fn unlimited(tree: Tree) -> Viewpoint {
        Viewpoint::new(Policy::unlimited(), tree, Arc::default())
    }

    pub(crate) fn principal(&self) -> &Principal {
        &self.policy.principal
    }

    /// A number that changes when the principal's open files stop working.
    pub(crate) fn fence(&self) -> u64 {
        self.policy.fence()
    }

    /// The network rules and resource limits of the principal and of the agents above it.
    pub(crate) fn containment(&self) -> Vec<Containment> {
        self.policy.containment.clone()
    }

    pub(crate) fn tree(&self) -> &Tree {
        &self.tree
    }

    /// Returns the place of a directory. Fails with `NotFound` if it is not in the tree.
    pub(super) fn directory(&self, dir: FileId) -> Result<Arc<Place>> {
        let (mut steps, mut at) = (Vec::new(), dir);
        let mut place = loop {
            if let Some(place) = self.records.directory(&self.tree, at) {
                break place;
            }
            let layouts = self.layouts(at)?;
            if at == self.tree.root() {
                let key = self.tree.key(at)?;
                let rules = self.refine(self.policy.rules.root(key), Some(at))?;
                let standing = self.confine(self.policy.root(key, rules), at.zone());
                let mut root = Place::new(None, Bytes::new(), at, Some(key), standing);
                root.layouts = layouts.into();
                let root = Arc::new(root);
                self.records.add_directory(&self.tree, &root);
                break root;
            }
            let link = self.links(at, false)?.pop().filter(|_| steps.len() < MAX_DEPTH).ok_or(KernelError::NotFound)?;
            steps.push((std::mem::replace(&mut at, link.dir), link.name, layouts));
        };
        for (id, name, own) in steps.into_iter().rev() {
            let mut child = self.entry(&place, name, Some(id))?;
            if self.tree.tracked().is_some_and(|tracked| tracked.root == id) {
                // The directories above it only spell its path on the host, and never move.
                child.layouts = own.into();
            } else if !own.iter().all(|layout| place.layouts.contains(layout)) {
                child.layouts = [&child.layouts[..], &own].concat().into();
            }
            place = Arc::new(child);
            self.records.add_directory(&self.tree, &place);
        }
        Ok(place)
    }

    /// Forgets the places of directories, some of which may have become git directories.
    pub(super) fn forget_directories(&self) {
        self.records.clear();
    }

    fn cached(&self, file: FileId) -> Option<Arc<Place>> {
        self.records.file(&self.tree, file).or_else(|| self.records.directory(&self.tree, file))
    }

    /// Returns the record of a file that has exactly one name and is no directory, which is made if necessary.
    fn record(&self, file: FileId) -> Result<Option<Arc<Place>>> {
        if let Some(place) = self.records.file(&self.tree, file) {
            return Ok(Some(place));
        }
        if !self.tree.peek(file).is_some_and(|inode| inode.nlink == 1 && !inode.is_dir()) {
            return Ok(None);
        }
        let Some(place) = self.places(file, false)?.pop().map(Arc::new) else { return Ok(None) };
        self.records.add_file(&self.tree, &place);
        Ok(Some(place))
    }

    /// Returns the place of each name of a file.
    pub(super) fn all_places(&self, file: FileId) -> Result<Vec<Arc<Place>>> {
        if let Some(place) = self.record(file)? {
            return Ok(vec![place]);
        }
        Ok(self.places(file, self.has_several_names(file))?.into_iter().map(Arc::new).collect())
    }

    /// Fails unless `fresh` decides as each valid record says. Returns their number.
    pub(super) fn verify_records(&self, fresh: &Viewpoint) -> Result<usize> {
        let all = self.records.all(&self.tree);
        for kept in &all {
            fresh.records.clear();
            let is_same = fresh.derive_place(kept.id).is_ok_and(|now| {
                now.in_zone() == kept.in_zone()
                    && now.standing.rights == kept.standing.rights
                    && now.standing.granted == kept.standing.granted
                    && now.standing.rules == kept.standing.rules
            });
            if !is_same || self.tree.path(kept.id)? != kept.path() {
                return Err(refused!(InvalidState, "the record of {:?} is outdated", kept.path()));
            }
        }
        Ok(all.len())
    }

    /// The layouts that a directory's name depends on.
    fn layouts(&self, dir: FileId) -> Result<Vec<(ZoneIndex, u64)>> {
        self.tree.naming_zones(dir)?.into_iter().map(|zone| Ok((zone, self.tree.layout(zone)?))).collect()
    }

    pub(super) fn links(&self, file: FileId, all: bool) -> Result<Vec<Link>> {
        match self.tree.is_in_bucket(file) {
            true => Ok(Vec::from_iter(self.bucket_names.lock().get(&file).map(|(link, _)| link.clone()))),
            false => self.tree.links(file, all),
        }
    }

    /// Returns the place that `file`, or a new file, has or would have under a name in `dir`.
    pub(super) fn entry(&self, dir: &Arc<Place>, name: Bytes, file: Option<FileId>) -> Result<Place> {
        if dir.depth >= MAX_DEPTH {
            return Err(KernelError::NameTooLong.into());
        }
        let key = match (file, dir.key) {
            (Some(file), _) if self.tree.tracking(file).is_some() => Some(self.tree.key(file)?),
            (Some(file), Some(_)) if is_attached(file) && !is_attached(dir.id) => {
                Some(self.tree.key(self.tree.fs().lookup(dir.id, &name)?.node)?)
            }
            (Some(file), _) if is_attached(file) => None,
            (Some(file), Some(key)) if file.zone() == dir.id.zone() => Some(FileKey { ino: file.ino().0, ..key }),
            (Some(file), _) => Some(self.tree.key(file)?),
            (None, _) => None,
        };
        let id = file.unwrap_or(FileId::new(dir.id.zone(), Ino(0)));
        let rules = self.refine(dir.descend(&self.policy.rules, &name, key), file)?;
        let link = dir.key.map(|dir| (dir, &*name));
        let mut standing = self.confine(self.policy.derive(&dir.standing, link, key, rules), id.zone());
        if standing.rights.read
            && !self.policy.rules.is_empty()
            && let Some(tracked) = self.tree.tracking(id)
            && let Some(linked) = tracked.with_unknown_names(id)
        {
            let top = self.directory(tracked.root)?;
            let allowed = self.hard_links.allowed(&linked, &self.tree, &self.policy.rules, &top.standing.rules)?;
            standing.rights = standing.rights.and(allowed);
        }
        Ok(Place::new(Some(dir), name, id, key, standing))
    }

    /// Tells git directories by their content. In an attached bucket, `.git` is read-only as a whole.
    fn refine(&self, mut rules: RuleState, file: Option<FileId>) -> Result<RuleState> {
        let file = file.filter(|file| !self.tree.is_in_bucket(*file));
        let is_directory = || file.and_then(|file| self.tree.peek(file)).is_some_and(|inode| inode.is_dir());
        let has = |name: &[u8]| file.map_or(Ok(false), |dir| self.tree.has_entry(dir, name));
        rules.git = rules.git.refine(is_directory, has)?;
        Ok(rules)
    }

    /// Keeps an agent that works on a branch from changing anything else.
    fn confine(&self, mut standing: Standing, zone: ZoneIndex) -> Standing {
        standing.granted.write &=
            !self.policy.is_read_only && (!self.policy.is_confined || self.tree.branch() == Some(zone));
        standing.rights.write &= standing.granted.write;
        standing
    }

    /// Returns the best place of a file, with the rights that all its names together give. Fails with `NotFound` if it
    /// has no name in the tree.
    pub(super) fn locate(&self, file: FileId) -> Result<Arc<Place>> {
        if let Some(place) = self.cached(file) {
            return Ok(place);
        }
        self.record(file)?.map_or_else(|| self.derive_place(file), Ok)
    }

    fn derive_place(&self, file: FileId) -> Result<Arc<Place>> {
        if file == self.tree.root() {
            return self.directory(file);
        }
        let first = self.places(file, false)?.pop();
        let is_settled =
            first.as_ref().is_some_and(|first| first.standing.rights.write && self.policy.rules.is_empty());
        let mut places =
            if is_settled || !self.has_several_names(file) { Vec::from_iter(first) } else { self.places(file, true)? };
        let granted = places.iter().fold(Rights::NONE, |rights, place| rights.or(place.standing.rights));
        let outside = self.places_outside_branch(file)?;
        let rights =
            places.iter().chain(&outside).fold(granted, |rights, place| rights.and(allowed_by(&place.standing.rules)));
        places.sort_by_key(|place| (place.standing.rights.read, place.standing.rights.write));
        let mut best = places.pop().ok_or(KernelError::NotFound)?;
        best.standing.rights = rights;
        Ok(Arc::new(best))
    }

    /// Returns the hard links that a branch's file has outside the branch, if rules may match them.
    fn places_outside_branch(&self, file: FileId) -> Result<Vec<Place>> {
        if self.tree.branch() != Some(file.zone()) || self.policy.rules.is_empty() || !self.has_several_names(file) {
            return Ok(Vec::new());
        }
        let live = self.tree.candidates(&self.tree.key(file)?).into_iter().find(|other| *other != file);
        live.map_or(Ok(Vec::new()), |live| self.places(live, true))
    }

    pub(super) fn places(&self, file: FileId, all: bool) -> Result<Vec<Place>> {
        let places = self
            .links(file, all)?
            .into_iter()
            .map(|link| self.entry(&self.directory(link.dir)?, link.name, Some(file)));
        places.filter(|place| !matches!(place, Err(Error::Volume(KernelError::NotFound)))).collect()
    }

    /// Returns all paths of a file from the volume's root, including those that the principal cannot see.
    pub(crate) fn paths(&self, file: FileId) -> Result<Vec<PathBuf>> {
        if let Some(place) = self.cached(file) {
            return Ok(vec![place.path()]);
        }
        if file == self.tree.root() {
            return Ok(vec!["/".into()]);
        }
        let links = self.links(file, self.has_several_names(file))?.into_iter();
        let paths = links.map(|link| Ok(self.directory(link.dir)?.path().join(OsStr::from_bytes(&link.name))));
        paths.filter(|path| !matches!(path, Err(Error::Volume(KernelError::NotFound)))).collect()
    }

    pub(super) fn has_several_names(&self, file: FileId) -> bool {
        self.tree.peek(file).is_some_and(|inode| inode.nlink > 1 && !inode.is_dir())
    }

    /// Like [`Viewpoint::entry`] for a file that has the name, but with the rules that match its other names.
    pub(super) fn existing(&self, dir: &Arc<Place>, name: Bytes, file: FileId) -> Result<Place> {
        let mut place = self.entry(dir, name, Some(file))?;
        if file.zone() != dir.id.zone() && !is_attached(file) {
            // A snapshot, or a zone at another mount point than its first.
            if self.links(file, false)?.pop() != Some(Link { dir: dir.id, name: place.name.clone() }) {
                return Err(KernelError::NotFound.into());
            }
        } else if place.standing.rights.read && !self.policy.rules.is_empty() && self.has_several_names(file) {
            place.standing.rights = place.standing.rights.and(self.locate(file)?.standing.rights);
        }
        Ok(place)
    }

    /// Whether the view shows a file: it is readable, or a directory on the way to one that is.
    pub(super) fn shows(&self, place: &Place) -> Result<bool> {
        let is_dir = || self.tree.peek(place.id).is_some_and(|inode| inode.is_dir());
        Ok(place.standing.rights.read
            || place.parent.is_none()
            || is_dir() && self.ancestors.contains(self, place.id)?)
    }

    pub(crate) fn rights(&self, file: FileId) -> Result<Rights> {
        Ok(self.locate(file)?.standing.rights)
    }

    /// The zones of those paths in the principal's scopes that it can read.
    pub(crate) fn working_zones(&self) -> Vec<[u8; 16]> {
        let is_readable = |anchor: &&Anchor| {
            self.tree.candidates(&anchor.dir).into_iter().any(|dir| {
                let file =
                    anchor.name.as_ref().map_or(Ok(dir), |name| self.tree.child(dir, name).map(|attr| attr.node));
                file.and_then(|file| self.rights(file)).is_ok_and(|rights| rights.read)
            })
        };
        let anchors = self.policy.scopes.iter().flat_map(HashMap::values).flatten();
        anchors.filter(is_readable).map(|anchor| anchor.dir.zone).collect()
    }

    /// Resolves a path from the volume's root. What the view hides is reported like what does not exist.
    pub(crate) fn resolve(&self, path: &Path, mounts: &MountMap) -> Result<Attr> {
        let shown = self.tree.resolve(path).and_then(|attr| Ok(self.shows(&*self.locate(attr.node)?)?.then_some(attr)));
        match shown {
            Ok(Some(attr)) => Ok(attr),
            Ok(None) | Err(Error::Volume(_)) => Err(refused!(
                NotFound,
                "{}: no such file or directory in the volume or its zones, outside attached buckets",
                mounts.text(path)
            )),
            Err(error) => Err(error),
        }
    }

    /// Whether the principal may read what was at `path`, by today's rights. The file may have moved or be gone.
    pub(crate) fn could_read(&self, key: &FileKey, path: &Path) -> Result<bool> {
        let mut place = self.directory(self.tree.root())?;
        for name in names(path) {
            let file = self.tree.child(place.id, name).ok().map(|attr| attr.node);
            place = Arc::new(self.entry(&place, Bytes::copy_from_slice(name), file)?);
        }
        let mut elsewhere = self.tree.candidates(key).into_iter().filter_map(|file| self.locate(file).ok());
        Ok(place.standing.rights.read && elsewhere.all(|place| place.standing.rights.read))
    }

    /// The rights on what is or would be at a path below a directory.
    pub(crate) fn rights_at(&self, dir: FileId, path: &Path) -> Result<Rights> {
        Ok(self.place_at(dir, path)?.standing.rights)
    }

    /// The place of what is or would be at a path below a directory.
    pub(crate) fn place_at(&self, dir: FileId, path: &Path) -> Result<Arc<Place>> {
        let mut place = self.directory(dir)?;
        for name in names(path).filter(|name| *name != b".") {
            let file = self.tree.child(place.id, name).ok().map(|attr| attr.node);
            place = Arc::new(self.entry(&place, Bytes::copy_from_slice(name), file)?);
        }
        Ok(place)
    }

    /// A directory, and the places below it that have rights of their own.
    fn distinct_places(&self, dir: FileId) -> Result<Vec<Arc<Place>>> {
        let mut places = self.ancestors.special_places(self)?;
        places.retain(|place| place.upward().any(|above| above.id == dir));
        places.push(self.locate(dir)?);
        Ok(places)
    }

    /// Whether the principal has a right on a directory, and on everything that is or will be below it.
    pub(crate) fn allows_everywhere(&self, dir: FileId, action: Action) -> Result<bool> {
        let has_rules =
            if action == Action::Read { self.policy.rules.hides_any() } else { !self.policy.rules.is_empty() };
        for mut place in self.distinct_places(dir)? {
            for _ in 0..=PLAIN_LEVELS {
                if !place.standing.rights.allows(action) {
                    return Ok(false);
                }
                place = Arc::new(self.entry(&place, Bytes::new(), None)?);
            }
        }
        Ok(!has_rules)
    }
}
