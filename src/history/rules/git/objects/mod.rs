//! Reads, verifies and copies git's objects.

mod dropped;
mod files;
mod object;
mod pack;
mod reader;
mod store;
mod transfer;

use nexus_errors::{CodedError, ErrorCode};

pub use self::dropped::dropped_objects;
pub use self::object::{HashKind, Link, Object, ObjectError, ObjectId, ObjectKind, Result};
pub use self::store::ObjectStore;
pub use self::transfer::{PackFile, missing_from, missing_objects, pack_in_memory, write_pack};
use super::layout::ALTERNATES;
use crate::rules::Files;

/// Why the commits of one repository cannot be copied.
#[derive(Debug, thiserror::Error)]
pub enum Problem {
    #[error(transparent)]
    Object(#[from] ObjectError),
    #[error(transparent)]
    Refused(CodedError),
}

impl Problem {
    pub fn code(&self) -> ErrorCode {
        match self {
            Problem::Refused(why) => why.code(),
            Problem::Object(ObjectError::Kernel(error)) => error.into(),
            Problem::Object(ObjectError::Missing(_)) => ErrorCode::NotFound,
            Problem::Object(ObjectError::Invalid(..) | ObjectError::Damaged(_)) => ErrorCode::Damaged,
            Problem::Object(ObjectError::Limit(_)) => ErrorCode::LimitExceeded,
        }
    }
}

impl From<nexus_kernel::Error> for Problem {
    fn from(error: nexus_kernel::Error) -> Problem {
        Problem::Object(error.into())
    }
}

/// Says which objects a repository has, as far as that can be known. Ids are in hexadecimal.
pub struct Presence<'a> {
    /// `None` if its packs cannot be read.
    store: Option<ObjectStore<'a>>,
    /// It may have objects elsewhere.
    borrows_objects: bool,
}

impl<'a> Presence<'a> {
    pub fn in_repository(git_dir: &'a dyn Files) -> Presence<'a> {
        let store = HashKind::of(git_dir).and_then(|hash| ObjectStore::open(git_dir, hash)).ok();
        Presence {
            store,
            borrows_objects: git_dir.is_dir(b"objects") != Ok(true) || git_dir.exists(ALTERNATES) != Ok(false),
        }
    }

    fn contains(&self, hex: &[u8]) -> Option<bool> {
        let store = self.store.as_ref()?;
        store.contains(&ObjectId::from_hex(store.hash, hex)?).ok()
    }

    /// Returns whether the object is known to be there.
    pub fn has(&self, hex: &[u8]) -> bool {
        self.contains(hex) == Some(true)
    }

    /// Returns whether the object is known to be missing. Zeros, and text that is no id, name no object.
    pub fn lacks(&self, hex: &[u8]) -> bool {
        !self.borrows_objects && hex.iter().any(|digit| *digit != b'0') && self.contains(hex) == Some(false)
    }
}
