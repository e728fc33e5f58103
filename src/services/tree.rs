//! [`Tree`]: finds files by path and by stable key, and leads from a file to the directories above it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use nexus_kernel::fs::Attr;
use nexus_kernel::model::{Inode, InodeFlags, JournalState};
use nexus_kernel::query::history::{head, read};
use nexus_kernel::query::journal::journal_state;
use nexus_kernel::query::names::{first_name, names_of};
use nexus_kernel::vfs::{CacheControl, is_attached};
use nexus_kernel::{Error as KernelError, FileId, Ino, Name, NexusFs, Zone, ZoneIndex};
use serde::{Deserialize, Serialize};

use crate::clock::WallClock;
use crate::error::Result;
use crate::host::{Host, join, names};
use crate::tracked::{LinkedRepository, Tracked};
use crate::util::hex;

/// The deepest directory that a view shows. A path of 4,096 bytes cannot lead deeper.
pub(crate) const MAX_DEPTH: usize = 2048;
/// How many events of a zone may wait for the record store, unless that has been configured.
pub(crate) const DEFAULT_SPOOL_EVENTS: u64 = 250_000;

/// Stands for the zone in the keys of a tracked directory's files, which hold only for one run.
const TRACKED_ZONE: [u8; 16] = *b"tracked director";

/// Identifies a file on every node and across renames. A file has the same key in a branch.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub(crate) struct FileKey {
    pub zone: [u8; 16],
    pub ino: u64,
}

impl FileKey {
    pub(crate) fn parse(text: &str) -> Option<FileKey> {
        let (zone, ino) = text.split_once('-')?;
        Some(FileKey { zone: u128::from_str_radix(zone, 16).ok()?.to_be_bytes(), ino: ino.parse().ok()? })
    }
}

impl fmt::Display for FileKey {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}-{}", hex(self.zone), self.ino)
    }
}

/// A name of a file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Link {
    pub dir: FileId,
    pub name: Bytes,
}

/// Where the volume shows a zone. Of several mount points, only the first counts, so that each directory has one path.
pub(crate) struct ZoneSite {
    pub id: [u8; 16],
    pub mount_point: FileId,
    pub path: PathBuf,
}

/// The volume with its zones, but without snapshots and attached buckets.
#[derive(Clone)]
pub(crate) struct Tree {
    host: Arc<dyn Host>,
    /// A directory, and the top of the branch that is shown in its place.
    graft: Option<(FileId, FileId)>,
    /// The directories below that one which a zone or a bucket covers.
    mount_points: Arc<BTreeSet<FileId>>,
    tracked: Option<Tracked>,
}

impl Tree {
    pub(crate) fn new(host: Arc<dyn Host>) -> Tree {
        Tree { host, graft: None, mount_points: Arc::default(), tracked: None }
    }

    /// Returns this tree with a directory of the host in it.
    pub(crate) fn with_tracked(self, tracked: Option<Tracked>) -> Tree {
        Tree { tracked, ..self }
    }

    pub(crate) fn tracked(&self) -> Option<&Tracked> {
        self.tracked.as_ref()
    }

    pub(crate) fn linked_repository(&self) -> Option<&LinkedRepository> {
        self.tracked.as_ref()?.repository.as_deref()
    }

    /// Returns a path of this tree as users know it. The two differ only in a linked repository.
    pub(crate) fn host_path(&self, path: PathBuf) -> PathBuf {
        self.linked_repository().and_then(|linked| linked.host_path(&path)).unwrap_or(path)
    }

    /// Returns where this tree has a path that users know.
    pub(crate) fn view_path(&self, path: PathBuf) -> PathBuf {
        self.linked_repository().and_then(|linked| linked.view_path(&path)).unwrap_or(path)
    }

    /// The tracked directory, if `file` is in it.
    pub(crate) fn tracking(&self, file: FileId) -> Option<&Tracked> {
        self.tracked.as_ref().filter(|tracked| tracked.has(file))
    }

    /// Whether a file is in an attached bucket, which has neither keys nor an index of names.
    pub(crate) fn is_in_bucket(&self, file: FileId) -> bool {
        is_attached(file) && self.tracking(file).is_none()
    }

    /// A file's inode as it was last seen.
    pub(crate) fn peek(&self, file: FileId) -> Option<Inode> {
        self.tracking(file).map_or_else(|| self.fs().peek(file), |tracked| tracked.peek(file))
    }

    /// A number that changes whenever the path of a directory in a zone may have.
    pub(crate) fn layout(&self, zone: ZoneIndex) -> Result<u64> {
        let tracked = self.tracking(FileId::new(zone, Ino::ROOT));
        tracked.map_or_else(|| Ok(self.journal(zone)?.layout), |tracked| Ok(tracked.layout()))
    }

    /// Returns this tree with a branch in place of the directory `home`.
    pub(crate) fn with_branch(&self, home: FileId, root: FileId) -> Tree {
        Tree { host: self.host.clone(), graft: Some((home, root)), mount_points: Arc::default(), tracked: None }
    }

    /// Makes the zones and buckets that are below the branch's directory now appear in the branch too.
    pub(crate) fn with_mount_points(self) -> Result<Tree> {
        let Some((home, _)) = self.graft else { return Ok(self) };
        let mut covered = self.host.covered(home.zone());
        covered.extend(self.fs().zone_mounts(home.zone())?.iter().map(|mount| mount.node));
        if covered.is_empty() {
            return Ok(self);
        }
        let Ok(top) = self.fs().path_in_zone(home) else { return Ok(self) };
        covered.retain(|dir| *dir != home && self.fs().path_in_zone(*dir).is_ok_and(|path| path.starts_with(&top)));
        Ok(Tree { mount_points: Arc::new(covered.into_iter().collect()), ..self })
    }

    /// Returns the live mount point that a directory of the branch stands for, if any.
    pub(crate) fn live_mount_point(&self, dir: FileId) -> Option<FileId> {
        let (home, _) = self.graft.filter(|(_, root)| root.zone() == dir.zone())?;
        Some(FileId::new(home.zone(), dir.ino())).filter(|live| self.mount_points.contains(live))
    }

    /// Returns the directory that this tree shows a zone on.
    fn mount_point_of(&self, zone: ZoneIndex) -> Result<Option<FileId>> {
        let in_tree = |live: FileId| match self.branch().filter(|_| self.mount_points.contains(&live)) {
            Some(branch) => FileId::new(branch, live.ino()),
            None => live,
        };
        Ok(self.zone_sites()?.get(&zone).map(|site| in_tree(site.mount_point)))
    }

    pub(crate) fn fs(&self) -> &NexusFs {
        self.host.fs()
    }

    pub(crate) fn clock(&self) -> WallClock<'_> {
        WallClock(self.host.clock())
    }

    /// Returns whether the record store may have anything.
    pub(crate) fn has_records(&self) -> bool {
        self.host.has_records()
    }

    pub(crate) fn zone(&self, index: ZoneIndex) -> Result<Arc<dyn Zone>> {
        Ok(self.fs().router().zone(index)?)
    }

    pub(crate) fn branch(&self) -> Option<ZoneIndex> {
        self.graft.map(|(_, root)| root.zone())
    }

    /// Returns the file that the tree shows in place of `file`.
    pub(crate) fn shown(&self, file: FileId) -> FileId {
        let graft = self.graft.or(self.tracked.as_ref().map(|tracked| (tracked.site, tracked.root)));
        graft.filter(|(home, _)| *home == file).map_or(file, |(_, root)| root)
    }

    pub(crate) fn root(&self) -> FileId {
        self.shown(FileId::ROOT)
    }

    pub(crate) fn key(&self, file: FileId) -> Result<FileKey> {
        match self.tracking(file) {
            Some(tracked) if file == tracked.root => self.key(tracked.site),
            Some(tracked) => Ok(FileKey { zone: TRACKED_ZONE, ino: tracked.original_id(file).ino().0 }),
            None => Ok(FileKey { zone: self.zone(file.zone())?.info().id, ino: file.ino().0 }),
        }
    }

    pub(crate) fn zone_index(&self, id: &[u8; 16]) -> Option<ZoneIndex> {
        self.fs().router().zones().into_iter().find(|(_, zone)| zone.info().id == *id).map(|(index, _)| index)
    }

    /// Returns the ids that a file may have in this tree. It need not exist.
    pub(crate) fn candidates(&self, key: &FileKey) -> Vec<FileId> {
        let live = self.zone_index(&key.zone);
        if let Some(tracked) = &self.tracked {
            let zone = if key.zone == TRACKED_ZONE { Some(tracked.root.zone()) } else { live };
            return Vec::from_iter(zone.map(|zone| self.shown(FileId::new(zone, Ino(key.ino)))));
        }
        let in_branch = self.graft.filter(|(home, _)| Some(home.zone()) == live).map(|(_, root)| root.zone());
        in_branch.into_iter().chain(live).map(|index| FileId::new(index, Ino(key.ino))).collect()
    }

    /// Returns the state of a zone's journal. It starts the journal if necessary, since that also keeps the name index.
    pub(crate) fn journal(&self, index: ZoneIndex) -> Result<JournalState> {
        let zone = self.zone(index)?;
        let (is_on, state) =
            read(&*zone, |state| Ok((head(state)?.is_some_and(|head| head.has_journal), journal_state(state)?)))?;
        // Offline changes are not journaled, so no layout stays current.
        if zone.is_offline() {
            return Ok(JournalState { layout: RandomState::new().hash_one(()), ..state });
        }
        if is_on {
            return Ok(state);
        }
        self.host.start_journal(index, if state.capacity > 0 { state.capacity } else { DEFAULT_SPOOL_EVENTS })?;
        Ok(read(&*zone, journal_state)?)
    }

    /// Returns the names of a file, or only one. The root has none, and so has whatever is outside the tree.
    pub(crate) fn links(&self, file: FileId, all: bool) -> Result<Vec<Link>> {
        match self.tracking(file) {
            Some(tracked) if file == tracked.root => return self.links(tracked.site, all),
            Some(tracked) => {
                let names = tracked.names(file).into_iter().rev().take(if all { usize::MAX } else { 1 });
                return Ok(names.map(|(dir, name)| Link { dir, name }).collect());
            }
            None => {}
        }
        let named = match self.graft {
            Some((home, root)) if file == root => home,
            Some((home, _)) if file == home => return Ok(Vec::new()),
            _ => file,
        };
        let is_branch = Some(named.zone()) == self.branch();
        if named == FileId::ROOT || !is_branch && self.fs().router().is_view(named.zone()) {
            return Ok(Vec::new());
        }
        let named = match named.ino() == Ino::ROOT && !is_branch {
            true => self.mount_point_of(named.zone())?,
            false => Some(named),
        };
        let Some(named) = named else { return Ok(Vec::new()) };
        let is_branch = Some(named.zone()) == self.branch();
        let (zone, ino) = self.fs().router().resolve(named)?;
        // A branch's index also has arbitrary names of files outside it, which only the directories can refute.
        let find = || {
            read(&*zone, |state| match all || is_branch {
                true => names_of(state, ino),
                false => first_name(state, ino).map(Vec::from_iter),
            })
        };
        let mut found = find()?;
        if found.is_empty() {
            self.journal(named.zone())?;
            found = find()?;
        }
        Ok(found.into_iter().map(|one| Link { dir: FileId::new(named.zone(), one.parent), name: one.name }).collect())
    }

    /// Returns the zones whose layout decides the name of a directory and of those in it. Fails for a snapshot, and for a
    /// branch that the tree does not show.
    pub(crate) fn naming_zones(&self, dir: FileId) -> Result<Vec<ZoneIndex>> {
        match self.graft {
            _ if is_attached(dir) => Ok(Vec::from_iter(self.tracking(dir).map(|_| dir.zone()))),
            Some((home, root)) if dir == root => Ok([self.naming_zones(home)?, vec![dir.zone()]].concat()),
            _ if self.fs().router().is_view(dir.zone()) && Some(dir.zone()) != self.branch() => {
                Err(KernelError::NotFound.into())
            }
            _ if dir.ino() == Ino::ROOT && dir != FileId::ROOT => {
                let outer = self.mount_point_of(dir.zone())?.map(|mount_point| mount_point.zone());
                Ok(outer.into_iter().chain([dir.zone()]).collect())
            }
            _ => Ok(vec![dir.zone()]),
        }
    }

    /// Returns where each zone is mounted.
    pub(crate) fn zone_sites(&self) -> Result<BTreeMap<ZoneIndex, ZoneSite>> {
        let root = ZoneSite { id: self.key(FileId::ROOT)?.zone, mount_point: FileId::ROOT, path: "/".into() };
        let (mut pending, mut sites) =
            (vec![(ZoneIndex(0), root.path.clone())], BTreeMap::from([(ZoneIndex(0), root)]));
        while let Some((outer, base)) = pending.pop() {
            let mut mounts = self.fs().zone_mounts(outer)?;
            mounts.sort_by_key(|mount| mount.node);
            for mount in mounts {
                if let Some(index) = self.zone_index(&mount.target.zone).filter(|index| !sites.contains_key(index)) {
                    let path = join(&base, &mount.path.join(&b'/'));
                    pending.push((index, path.clone()));
                    sites.insert(index, ZoneSite { id: mount.target.zone, mount_point: mount.node, path });
                }
            }
        }
        Ok(sites)
    }

    /// Looks up a name, and crosses into the zone or branch that is shown there.
    pub(crate) fn child(&self, dir: FileId, name: &[u8]) -> Result<Attr> {
        if let Some(tracked) = self.tracking(dir) {
            return Ok(tracked.lookup(dir, name)?);
        }
        let found = self.fs().lookup(dir, name)?;
        if found.node.zone() != dir.zone() {
            return Err(KernelError::NotFound.into());
        }
        let mut file = found.node;
        let live = self.live_mount_point(file);
        let mount_point = live.or(found.inode.flags.has(InodeFlags::MOUNT).then_some(file));
        if let Some(target) = mount_point.map(|dir| self.fs().mounted_at(dir)).transpose()?.flatten() {
            let index = self.zone_index(&target.zone);
            file = FileId::new(index.ok_or(KernelError::Remote)?, Ino::ROOT);
        }
        let file = self.shown(file);
        Ok(match self.tracking(file) {
            Some(tracked) => tracked.lookup(file, b".")?,
            None if file == found.node => found,
            None => self.fs().getattr(file)?,
        })
    }

    /// Whether a directory has an entry, as far as this node knows.
    pub(crate) fn has_entry(&self, dir: FileId, name: &[u8]) -> Result<bool> {
        if let Some(tracked) = self.tracking(dir) {
            return Ok(tracked.has_entry(dir, name));
        }
        Ok(self.zone(dir.zone())?.lookup(dir.ino(), Name::new(name)?)?.is_some())
    }

    /// Whether a file has this name and no other, as far as this node knows.
    pub(crate) fn is_only_name(&self, file: FileId, dir: FileId, name: &[u8]) -> bool {
        if let Some(tracked) = self.tracking(file) {
            return tracked.is_only_name(file, dir, name);
        }
        let (Ok(zone), Ok(name)) = (self.zone(file.zone()), Name::new(name)) else { return false };
        matches!(zone.lookup(dir.ino(), name), Ok(Some((_, entry))) if entry.ino == file.ino())
            && matches!(zone.inode(file.ino()), Ok(Some(inode)) if inode.nlink == 1)
    }

    /// Resolves a path from the volume's root. Symbolic links are not followed.
    pub(crate) fn resolve(&self, path: &Path) -> Result<Attr> {
        names(path).try_fold(self.fs().getattr(self.root())?, |dir, name| self.child(dir.node, name))
    }

    /// Returns a file and the directories above it, each with its name, up to but without the root.
    fn ancestry(&self, mut file: FileId) -> Result<Vec<(FileId, Bytes)>> {
        let mut found = Vec::new();
        while file != self.root() {
            let link =
                self.links(file, false)?.pop().filter(|_| found.len() < MAX_DEPTH).ok_or(KernelError::NotFound)?;
            found.push((file, link.name));
            file = link.dir;
        }
        Ok(found)
    }

    /// Returns one path of a file, from the volume's root.
    pub(crate) fn path(&self, file: FileId) -> Result<PathBuf> {
        Ok(self.ancestry(file)?.iter().rev().fold("/".into(), |path: PathBuf, (_, name)| join(&path, name)))
    }
}
