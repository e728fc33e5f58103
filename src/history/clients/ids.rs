//! [`ClientIds`]: the user and group ids under which other machines have created files in a branch.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use nexus_kernel::Result;
use parking_lot::Mutex;

use super::note::write_note;

/// Has a line `UID GID` for each.
const NOTE: &str = "client-ids";
/// The files of further ones keep their ids.
const MAX_IDS: usize = 1024;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Owner {
    pub uid: u32,
    pub gid: u32,
}

pub struct ClientIds {
    path: PathBuf,
    all: Mutex<BTreeSet<Owner>>,
}

impl ClientIds {
    pub fn load(dir: &Path) -> ClientIds {
        let path = dir.join(NOTE);
        let parse = |line: &str| {
            let (uid, gid) = line.split_once(' ')?;
            Some(Owner { uid: uid.parse().ok()?, gid: gid.parse().ok()? })
        };
        let all = std::fs::read_to_string(&path).unwrap_or_default().lines().filter_map(parse).collect();
        ClientIds { path, all: Mutex::new(all) }
    }

    pub fn all(&self) -> BTreeSet<Owner> {
        self.all.lock().clone()
    }

    pub fn add(&self, owner: Owner) -> Result<()> {
        let mut all = self.all.lock();
        if all.len() < MAX_IDS && all.insert(owner) {
            let lines: Vec<_> = all.iter().map(|Owner { uid, gid }| format!("{uid} {gid}")).collect();
            write_note(&self.path, &lines.join("\n"), true)?;
        }
        Ok(())
    }
}
