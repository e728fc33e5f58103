//! [`ClientIds`]: the user and group ids under which other machines have created files in a branch.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use nexus_kernel::util::state_file;
use nexus_kernel::{Error, Result};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use super::note::write_note;

/// Has a line `UID GID` for each.
const NOTE: &str = "client-ids";
/// The files of further ones keep their ids.
const MAX_IDS: usize = 1024;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Owner {
    pub uid: u32,
    pub gid: u32,
}

pub(crate) struct ClientIds {
    path: PathBuf,
    /// `None` until the note has been read.
    all: Mutex<Option<BTreeSet<Owner>>>,
}

impl ClientIds {
    pub(super) fn new(dir: &Path) -> ClientIds {
        ClientIds { path: dir.join(NOTE), all: Mutex::default() }
    }

    fn lock(&self) -> Result<MappedMutexGuard<'_, BTreeSet<Owner>>> {
        let parse = |line: &str| {
            let (uid, gid) = line.split_once(' ')?;
            Some(Owner { uid: uid.parse().ok()?, gid: gid.parse().ok()? })
        };
        let mut all = self.all.lock();
        if all.is_none() {
            let read = state_file::read_text(&self.path, |text| text.lines().map(parse).collect());
            *all = read.map_err(|error| Error::Io(error.to_string()))?;
        }
        Ok(MutexGuard::map(all, Option::get_or_insert_default))
    }

    pub(crate) fn all(&self) -> Result<BTreeSet<Owner>> {
        Ok(self.lock()?.clone())
    }

    pub(crate) fn add(&self, owner: Owner) -> Result<()> {
        let mut all = self.lock()?;
        if all.len() < MAX_IDS && all.insert(owner) {
            let lines: Vec<_> = all.iter().map(|Owner { uid, gid }| format!("{uid} {gid}")).collect();
            write_note(&self.path, &lines.join("\n"), true)?;
        }
        Ok(())
    }
}
