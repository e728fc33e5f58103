//! Saves this node's side of a zone whose members' states differ, before it is replaced.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};

use nexus_kernel::machine::{extents, find_dentry};
use nexus_kernel::model::{Extent, FileKind, Inode, keys};
use nexus_kernel::query::tree::{Next, walk};
use nexus_kernel::{BlobId, ContentStore, Error, Ino, MetaRead, Name, Result, Table};

/// Bytes copied at a time.
const COPY_BYTES: u64 = 1 << 20;

/// This node's versions of the files that another member has differently, or not at all.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SavedFiles {
    /// The directory that has them under their paths in the zone. It exists only if there are any.
    pub directory: PathBuf,
    /// How many were saved.
    pub count: u64,
    /// Those that could not be read, from the zone's root.
    pub unreadable: Vec<PathBuf>,
}

/// A directory of this node's side.
struct Directory {
    path: PathBuf,
    /// The directory at that path on the other side.
    other: Option<Ino>,
}

/// Durably copies the files and symbolic links of `own` that `other` does not have alike into `directory`.
pub(super) fn save_differing_files(
    own: &dyn MetaRead,
    other: &dyn MetaRead,
    content: &dyn ContentStore,
    directory: PathBuf,
) -> Result<SavedFiles> {
    let hash_seed = other.zone_info()?.ok_or(Error::Stale)?.hash_seed;
    let mut saved = SavedFiles { directory, ..SavedFiles::default() };
    let mut directories = HashMap::from([(Ino::ROOT, Directory { path: PathBuf::new(), other: Some(Ino::ROOT) })]);
    let mut links = Vec::new();
    walk(own, Ino::ROOT, |entry| {
        // A name from another member must not lead out of the directory.
        let name = Name::new(&entry.dentry.name)?;
        let parent = directories.get(&entry.parent).ok_or(Error::Stale)?;
        let path = parent.path.join(OsStr::from_bytes(name.as_bytes()));
        let found = parent.other.map(|dir| find_dentry(other, hash_seed, dir, name.as_bytes())).transpose()?.flatten();
        let counterpart = found.filter(|(_, found)| found.kind == entry.dentry.kind).map(|(_, found)| found.ino);
        let ino = entry.dentry.ino;
        match entry.dentry.kind {
            FileKind::Directory => drop(directories.insert(ino, Directory { path, other: counterpart })),
            FileKind::Regular => {
                let theirs = counterpart.map(|ino| Version::of(other, ino)).transpose()?.flatten();
                match Version::of(own, ino)? {
                    Some(ours) if theirs.is_some_and(|theirs| theirs.has_content_of(&ours)) => {}
                    Some(ours) => saved.add_file(path, &ours, content)?,
                    None => saved.unreadable.push(path),
                }
            }
            FileKind::Symlink => {
                let theirs = counterpart.map(|ino| other.get(Table::Symlink, &keys::ino(ino))).transpose()?.flatten();
                let ours = own.get(Table::Symlink, &keys::ino(ino))?;
                links.extend(ours.filter(|ours| Some(ours) != theirs.as_ref()).map(|target| (path, target)));
            }
            _ => {}
        }
        Ok(Next::Continue)
    })?;
    // Links come last, so that no file is written through one.
    for (path, target) in links {
        let path = saved.make_parent(&path)?;
        symlink(OsStr::from_bytes(&target), &path).map_err(failed(&path))?;
        saved.count += 1;
    }
    if saved.count > 0 {
        let directory = File::open(&saved.directory).map_err(failed(&saved.directory))?;
        rustix::fs::syncfs(&directory).map_err(|errno| failed(&saved.directory)(errno.into()))?;
    }
    Ok(saved)
}

/// A regular file on one side.
struct Version {
    inode: Inode,
    extents: Vec<(u64, Extent)>,
}

impl Version {
    fn of(state: &dyn MetaRead, ino: Ino) -> Result<Option<Version>> {
        let Some(inode) = state.inode(ino)? else { return Ok(None) };
        Ok(Some(Version { inode, extents: extents(state, ino, 0, u64::MAX, usize::MAX)? }))
    }

    fn has_content_of(&self, other: &Version) -> bool {
        self.inode.size == other.inode.size && self.extents == other.extents
    }
}

impl SavedFiles {
    /// Creates the directories above a path of the zone, and returns its place among the saved files.
    fn make_parent(&self, path: &Path) -> Result<PathBuf> {
        let path = self.directory.join(path);
        let parent = path.parent().unwrap_or(&self.directory);
        DirBuilder::new().recursive(true).mode(0o700).create(parent).map_err(failed(parent))?;
        Ok(path)
    }

    fn add_file(&mut self, path: PathBuf, version: &Version, content: &dyn ContentStore) -> Result<()> {
        let target = self.make_parent(&path)?;
        let file =
            OpenOptions::new().write(true).create_new(true).mode(version.inode.mode & 0o700 | 0o400).open(&target);
        let file = file.map_err(failed(&target))?;
        for (at, extent) in version.extents.iter().filter(|(_, extent)| extent.blob != BlobId::NONE) {
            for skip in (0..extent.len).step_by(COPY_BYTES as usize) {
                let mut bytes = vec![0; COPY_BYTES.min(extent.len - skip) as usize];
                let read = match extent.blob {
                    BlobId::LOST => Err(Error::NotFound),
                    blob => content.read_verified(blob, extent.blob_offset + skip, &mut bytes),
                };
                match read {
                    Ok(()) => file.write_all_at(&bytes, at + skip).map_err(failed(&target))?,
                    Err(Error::NotFound | Error::Corrupt(_)) => {
                        // A copy with a hole would pass for the file.
                        self.unreadable.push(path);
                        return fs::remove_file(&target).map_err(failed(&target));
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        file.set_len(version.inode.size).map_err(failed(&target))?;
        self.count += 1;
        Ok(())
    }
}

fn failed(path: &Path) -> impl FnOnce(std::io::Error) -> Error {
    move |error| Error::from_io(format_args!("write {}", path.display()), &error)
}
