//! The arguments and results of opening a store, which do not depend on the `cloud` feature.

use std::sync::Arc;

use nexus_kernel::ObjectStore;

use crate::config::Config;
use crate::error::{Error, Result};
use crate::volume::backup::remote::UncachedStore;

/// What a store is opened for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// Only to be read.
    Look,
    /// To be written to; for a `new` volume it has to answer at once.
    Change {
        /// Whether the volume is being made.
        new: bool,
    },
}

/// A store that was opened.
pub struct OpenedStore {
    /// It.
    pub objects: Arc<dyn ObjectStore>,
    /// It without its cache.
    pub below: UncachedStore,
    /// What is to be told if it does not answer now.
    pub away: Option<String>,
}

/// Refuses a key for a volume whose content stays on this disk, where nothing is encrypted.
pub fn check_local(config: &Config) -> Result<()> {
    let Some(source) = &config.store_key else { return Ok(()) };
    Err(Error::Setting {
        place: "store_key".to_owned(),
        problem: format!(
            "this volume's content stays on this disk, where {source} would encrypt nothing: give --store with it, or \
             leave it out"
        ),
    })
}
