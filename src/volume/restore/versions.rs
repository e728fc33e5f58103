//! Finds the versions that one path has in the backups of a volume or a zone.
//!
//! Each chain is replayed once into a temporary metastore, and the path is looked up after each kept backup.

use std::collections::BTreeMap;
use std::io::BufReader;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path};
use std::sync::Arc;

use nexus_drivers::metastore::RedbMetastore;
use nexus_errors::error;
use nexus_kernel::model::{Extent, FileKind, Inode, InodeFlags, MountTarget, decode, keys};
use nexus_kernel::ports::metastore::MetaSnapshot;
use nexus_kernel::util::text::printable;
use nexus_kernel::{Ino, Metastore, Table, Timestamp, machine};
use nexus_zone::backup::apply;

use super::source::Source;
use crate::config::Config;
use crate::error::{Error, Result};
use crate::volume::atomic_file::create_private_dir;
use crate::volume::backup::flaw::Flaw;
use crate::volume::backup::listing::ListedBackup;
use crate::volume::backup::remote::sections::{Section, next_section};
use crate::volume::backup::repository::{BackupRepository, temporary_metastore};
use crate::volume::data_dir::random_u64;

/// How many of a file's extents are compared.
const MAX_EXTENTS: usize = 1024;

/// A state of a file that one or more backups in a row have.
#[derive(Clone, Debug)]
pub struct FileVersion {
    /// Its type.
    pub kind: FileKind,
    /// Its size in bytes.
    pub size: u64,
    /// Its modification time.
    pub modified: Timestamp,
    /// The first backup that has it.
    pub first: ListedBackup,
    /// The last one.
    pub last: ListedBackup,
}

/// The result of [`list_versions`].
#[derive(Default)]
pub struct FileVersions {
    /// Oldest first.
    pub versions: Vec<FileVersion>,
    /// The number of backups that could not be searched, because they are damaged.
    pub unreadable: u64,
}

/// A file in one backup.
struct Found {
    ino: Ino,
    inode: Inode,
    extents: Vec<(u64, Extent)>,
}

impl Found {
    /// A program can keep the size and the time, but not the ctime. That also changes with the mode, and extents change with
    /// compaction, so only both together count.
    fn is_same(&self, other: &Found) -> bool {
        let (one, two) = (&self.inode, &other.inode);
        (self.ino, one.size, one.mtime) == (other.ino, two.size, two.mtime)
            && (one.ctime == two.ctime || self.extents == other.extents)
    }
}

/// Lists the versions of `path`, which begins at the root of the volume or zone whose store is `config.cloud`.
pub fn list_versions(config: &Config, path: &Path) -> Result<FileVersions> {
    let mut names = Vec::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => names.push(name.as_bytes()),
            Component::RootDir | Component::CurDir => {}
            _ => return Err(Error::refused("--path", error!(InvalidInput, "{} contains `..`", printable(path)))),
        }
    }
    let random = random_u64().map_err(|error| Error::io("read random numbers", error))?;
    let scratch = std::env::temp_dir().join(format!("nexus-versions-{random:016x}"));
    create_private_dir(&scratch).map_err(|error| Error::io(format!("create {}", scratch.display()), error))?;
    let found = Source::open(config, &scratch).and_then(|source| search(&source, &names, &scratch.join("state")));
    let _ = std::fs::remove_dir_all(&scratch);
    found
}

fn search(source: &Source, names: &[&[u8]], scratch: &Path) -> Result<FileVersions> {
    let failed = |error| source.failed(error);
    let listing = source.listing("")?;
    let links = listing.links(&source.repository).map_err(failed)?;
    let repository = source.repository.preloading(links.all());
    let mut result = FileVersions::default();
    let mut replay = Replay::new(scratch).map_err(failed)?;
    let mut previous: Option<Found> = None;
    for &backup in &listing.backups {
        let chain = links.chain(backup.number);
        if !chain.starts_with(&replay.applied) {
            replay = Replay::new(scratch).map_err(failed)?;
        }
        if let Err(error) = replay.advance(&repository, &chain, scratch) {
            Flaw::of(error).map_err(failed)?;
            result.unreadable += 1;
            continue;
        }
        let found = replay.look_up(names).map_err(failed)?;
        match (&found, &previous, result.versions.last_mut()) {
            (Some(found), Some(previous), Some(version)) if found.is_same(previous) => version.last = backup,
            (Some(Found { inode, .. }), ..) => result.versions.push(FileVersion {
                kind: inode.kind,
                size: inode.size,
                modified: inode.mtime,
                first: backup,
                last: backup,
            }),
            (None, ..) => {}
        }
        previous = found;
    }
    Ok(result)
}

/// The state after some backups of one chain.
struct Replay {
    applied: Vec<u64>,
    /// Why the last of them could be applied only in part.
    failure: Option<nexus_kernel::Error>,
    root: RedbMetastore,
    /// The zones in a volume's backup, by their ids.
    zones: BTreeMap<[u8; 16], RedbMetastore>,
}

impl Replay {
    fn new(scratch: &Path) -> nexus_kernel::Result<Replay> {
        Ok(Replay { applied: Vec::new(), failure: None, root: temporary_metastore(scratch)?, zones: BTreeMap::new() })
    }

    /// Applies the rest of a chain that begins with the backups so far.
    fn advance(&mut self, repository: &BackupRepository, chain: &[u64], scratch: &Path) -> nexus_kernel::Result<()> {
        for &number in chain.iter().skip(self.applied.len()) {
            if self.failure.is_none() {
                self.applied.push(number);
                self.failure = self.apply(repository, number, scratch).err();
            }
        }
        self.failure.clone().map_or(Ok(()), Err)
    }

    fn apply(&mut self, repository: &BackupRepository, number: u64, scratch: &Path) -> nexus_kernel::Result<()> {
        repository.read(number, |object| {
            let mut object = BufReader::new(object);
            apply(&mut object, &self.root)?;
            let mut earlier = std::mem::take(&mut self.zones);
            while let Some(section) = next_section(&mut object)? {
                match section {
                    Section::Zone { id, mut bytes } => {
                        let zone = earlier.remove(&id).map_or_else(|| temporary_metastore(scratch), Ok)?;
                        apply(&mut bytes, &zone)?;
                        self.zones.insert(id, zone);
                    }
                    other => other.skip()?,
                }
            }
            Ok(())
        })
    }

    /// Follows mount points of zones, but no symbolic link.
    fn look_up(&self, names: &[&[u8]]) -> nexus_kernel::Result<Option<Found>> {
        let mut state: Arc<dyn MetaSnapshot> = self.root.snapshot()?;
        let mut ino = Ino::ROOT;
        for name in names {
            let Some(info) = state.zone_info()? else { return Ok(None) };
            let Some((_, dentry)) = machine::find_dentry(&*state, info.hash_seed, ino, name)? else { return Ok(None) };
            ino = dentry.ino;
            if state.inode(ino)?.is_some_and(|inode| inode.flags.has(InodeFlags::MOUNT))
                && let Some(target) = state.get(Table::Symlink, &keys::ino(ino))?
            {
                let target: MountTarget = decode("mount target", &target)?;
                let Some(zone) = self.zones.get(&target.zone) else { return Ok(None) };
                state = zone.snapshot()?;
                ino = Ino::ROOT;
            }
        }
        let Some(inode) = state.inode(ino)? else { return Ok(None) };
        Ok(Some(Found { ino, inode, extents: machine::extents(&*state, ino, 0, u64::MAX, MAX_EXTENTS)? }))
    }
}
