//! The arguments and results of opening a store, which do not depend on the `cloud` feature.

use std::sync::Arc;

use nexus_kernel::ObjectStore;

use crate::config::Config;
use crate::error::{Error, Result};

/// The mode in which a store is opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Access {
    /// Read-only: the store is neither claimed nor cached.
    Look,
    /// Read-write: the store is claimed.
    Change {
        /// Whether the store is being used for the first time, in which case it must be reachable.
        new: bool,
    },
}

/// An open store.
pub(crate) struct OpenedStore {
    /// The store, behind its cache.
    pub objects: Arc<dyn ObjectStore>,
    /// A warning for the user if the store is unreachable.
    pub away: Option<String>,
}

/// Rejects an encryption key for a volume whose content stays in the data directory, which is never encrypted.
pub(super) fn check_local(config: &Config) -> Result<()> {
    let Some(source) = &config.store_key else { return Ok(()) };
    Err(Error::Setting {
        place: "store_key".to_owned(),
        problem: format!(
            "this volume's content stays on this disk, where {source} would encrypt nothing: give --store with it, or \
             leave it out"
        ),
    })
}
