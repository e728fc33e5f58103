//! [`LocalOwner`]: one member's choice of the local user who stands for the zone's owner.
//!
//! Say the zone's root belongs to 1000, and this member chooses its user 1001. The two ids then swap places here: files
//! of 1000 show as those of 1001, and what 1001 creates is stored as 1000. No other member needs to know of it. A swap
//! keeps the mapping one-to-one, so the files of another machine's user 1001 do not become this user's.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_kernel::ports::owners::{IdKind, IdMap, Owners};
use nexus_kernel::util::atomic_file::{AtomicFile, SyncScope};
use nexus_kernel::{Error, Result, model};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

/// The file in the zone's directory.
const FILE: &str = "owner";

/// A user and a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Account {
    /// The user's id.
    pub uid: u32,
    /// The group's id.
    pub gid: u32,
}

impl Account {
    fn id(self, kind: IdKind) -> u32 {
        match kind {
            IdKind::User => self.uid,
            IdKind::Group => self.gid,
        }
    }
}

/// The zone's owner, and who that is on this machine.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Choice {
    pub stored: Account,
    pub local: Account,
}

pub(crate) struct LocalOwner {
    path: Option<PathBuf>,
    choice: RwLock<Option<Choice>>,
}

impl LocalOwner {
    /// Reads the choice from the zone's directory, if there is one.
    pub(crate) fn load(dir: Option<&Path>) -> Result<LocalOwner> {
        let path = dir.map(|dir| dir.join(FILE));
        let choice = path.as_deref().map_or(Ok(None), read)?;
        Ok(LocalOwner { path, choice: RwLock::new(choice) })
    }

    pub(super) fn get(&self) -> Option<Choice> {
        *self.choice.read()
    }

    pub(super) fn set(&self, choice: Option<Choice>) -> Result<()> {
        let mut current = self.choice.write();
        if let Some(path) = &self.path {
            AtomicFile::new(path)
                .write(&model::encode(&choice)?, SyncScope::Full)
                .map_err(|error| Error::from_io(format_args!("write {}", path.display()), &error))?;
        }
        *current = choice;
        Ok(())
    }

    /// Adds the choice to the mapping that all members share.
    pub(crate) fn apply(&self, shared: Option<Owners>) -> Option<Owners> {
        let Some(choice) = self.get() else { return shared };
        Some(match shared {
            Some(Owners::Sole { .. }) => Owners::Sole { uid: choice.local.uid, gid: choice.local.gid },
            Some(Owners::Mapped(names)) => Owners::Mapped(Arc::new(Swap { choice, names: Some(names) })),
            None => Owners::Mapped(Arc::new(Swap { choice, names: None })),
        })
    }
}

fn read(path: &Path) -> Result<Option<Choice>> {
    match std::fs::read(path) {
        Ok(bytes) => model::decode("owner", &bytes).map_err(|_| {
            Error::Corrupt(format!(
                "{} is damaged: delete it, mount again, and repeat `nexus-fuse zone owner`",
                path.display()
            ))
        }),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Error::from_io(format_args!("read {}", path.display()), &error)),
    }
}

/// Swaps the ids of a [`Choice`]. Other ids keep their numbers, or follow `names`.
struct Swap {
    choice: Choice,
    names: Option<Arc<dyn IdMap>>,
}

impl IdMap for Swap {
    fn to_local(&self, kind: IdKind, stored: u32) -> Option<u32> {
        let usual = |id| self.names.as_ref().map_or(Some(id), |names| names.to_local(kind, id));
        let owner = self.choice.stored.id(kind);
        let user = self.choice.local.id(kind);
        if stored == owner {
            return Some(user);
        }
        let local = usual(stored)?;
        if local == user { usual(owner) } else { Some(local) }
    }

    fn to_stored(&self, kind: IdKind, local: u32) -> Result<u32> {
        let usual = |id| self.names.as_ref().map_or(Ok(id), |names| names.to_stored(kind, id));
        let owner = self.choice.stored.id(kind);
        let user = self.choice.local.id(kind);
        if local == user {
            return Ok(owner);
        }
        let stored = usual(local)?;
        if stored == owner { usual(user) } else { Ok(stored) }
    }
}
