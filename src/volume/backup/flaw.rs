//! [`Flaw`]: what a failed read says about an object.

use std::fmt;

use nexus_drivers::object_store::TransformStore;
use nexus_kernel::ports::object_store::is_archived;
use nexus_kernel::{Error, Result};
use serde::{Deserialize, Serialize};

/// Why an object cannot be used.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Flaw {
    /// The store does not have it.
    Missing,
    /// It fails its checksums.
    Damaged,
    /// The provider has moved it to an archive tier.
    Archived,
    /// Its key has been removed from the key source.
    LacksKey,
}

impl Flaw {
    /// Interprets the error of a read. One that says nothing about the object is returned.
    pub(crate) fn of(error: Error) -> Result<Flaw> {
        match error {
            Error::NotFound => Ok(Flaw::Missing),
            _ if is_archived(&error) => Ok(Flaw::Archived),
            _ if TransformStore::is_missing_key(&error) => Ok(Flaw::LacksKey),
            // A range of a truncated object is invalid.
            _ if is_damage(&error) || error == Error::Invalid => Ok(Flaw::Damaged),
            _ => Err(error),
        }
    }
}

impl fmt::Display for Flaw {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Flaw::Missing => "is missing from the store",
            Flaw::Damaged => "is damaged",
            Flaw::Archived => "is archived",
            Flaw::LacksKey => "needs a key that the key source lacks",
        })
    }
}

/// Returns whether reading an object has failed because it is damaged or missing, and not because the store is
/// unreachable or a key was not given.
pub(crate) fn is_damage(error: &Error) -> bool {
    matches!(error, Error::NotFound | Error::Corrupt(_) | Error::UnknownVersion(_) | Error::Io(_))
        && !TransformStore::is_missing_key(error)
}
