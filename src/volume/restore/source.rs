//! [`Source`]: a store whose backups are read, of a volume or a zone. It needs no right to write.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_drivers::object_store::CloudStore;
use nexus_errors::{CodedError, ErrorCode, OrCode, error};
use nexus_kernel::ObjectStore;
use nexus_kernel::util::text::printable;

use crate::config::{Config, StoreLocation};
use crate::error::{Error, Result};
use crate::volume::backup::listing::{JudgedBackup, Listing};
use crate::volume::backup::repository::{BackupRepository, is_damage};
use crate::volume::data_dir::{FORMAT, id_text};
use crate::volume::stores::cloud;

/// Lists the backups in the store `config.cloud`, oldest first.
pub fn list_backups(config: &Config) -> Result<Vec<JudgedBackup>> {
    let source = Source::open(config, &std::env::temp_dir())?;
    source.listing("")?.judge(&source.repository).map_err(|error| source.failed(error))
}

pub(super) struct Source {
    pub location: StoreLocation,
    /// The volume or zone that its claim names.
    pub owner: String,
    pub store: CloudStore,
    pub repository: BackupRepository,
    /// The data directory that errors name.
    data: PathBuf,
}

impl Source {
    pub(super) fn open(config: &Config, scratch: &Path) -> Result<Source> {
        let Some(location) = &config.cloud else {
            return Err(Error::setting("restore", "give the volume's store, such as s3://BUCKET/PREFIX"));
        };
        let location = location.clone().with_key_fingerprint()?;
        let store = cloud::store_to_read(&config.data, &location)?;
        let failed = |error| cloud::failed_at(&config.data, &location, error);
        let owner = store.owner().map_err(failed)?;
        // An unencrypted store compresses backups in the same format as the repository itself does.
        let objects = decrypted(&store, &location, scratch)?;
        let repository = BackupRepository::new(objects, location.coding.key.is_none(), scratch);
        let repository = repository.map_err(|why| refused(&location, why))?;
        // The backups are enough if the claim has been lost.
        let owner = match owner {
            Some(owner) => owner,
            None => match Listing::read(&repository).map_err(failed)? {
                Some(Listing { header, .. }) if header.files.iter().any(|(name, _)| name == FORMAT) => {
                    id_text(&header.volume)
                }
                Some(listing) => format!("zone-{}", id_text(&listing.header.volume)),
                None => return Err(refused(&location, error!(NotFound, "no volume has its content there"))),
            },
        };
        Ok(Source { location, store, owner, repository, data: config.data.clone() })
    }

    /// Fails if there is no backup. `advice` is for the case that all are damaged.
    pub(super) fn listing(&self, advice: &str) -> Result<Listing> {
        Listing::read(&self.repository).map_err(|error| self.unreadable(error, advice))?.ok_or_else(|| {
            let key = match self.location.coding.key {
                Some(_) => " that this key opens: the last key in the key source must be its own",
                None => "; if its content is encrypted, give --store-key",
            };
            self.refused(error!(NotFound, "{} has no backup of its metadata there{key}", printable(&self.owner)))
        })
    }

    pub(super) fn refused(&self, why: CodedError) -> Error {
        refused(&self.location, why)
    }

    pub(super) fn failed(&self, error: nexus_kernel::Error) -> Error {
        match error {
            // Not `Error::Damaged`, which would suggest running fsck on a volume that does not exist yet.
            nexus_kernel::Error::Corrupt(problem) => self.refused(CodedError::new(ErrorCode::Damaged, problem)),
            other => cloud::failed_at(&self.data, &self.location, other),
        }
    }

    /// Wraps the error of reading a backup, with `advice` if that is damaged.
    pub(super) fn unreadable(&self, error: nexus_kernel::Error, advice: &str) -> Error {
        let problem = match &error {
            _ if advice.is_empty() || !is_damage(&error) => return self.failed(error),
            nexus_kernel::Error::Corrupt(problem) => problem,
            nexus_kernel::Error::NotFound => "a backup of the metadata is missing",
            _ => return self.failed(error),
        };
        self.refused(error!(Damaged, "{problem}").hint(advice))
    }
}

/// The store under the real names of its objects, with or without a claim. It works as long as `store` exists.
pub(super) fn decrypted(store: &CloudStore, location: &StoreLocation, scratch: &Path) -> Result<Arc<dyn ObjectStore>> {
    let store = Arc::new(store.ignoring_claim());
    let wrapped = location.coding.keys().or_code(ErrorCode::InvalidInput).and_then(|keys| match keys {
        Some(keys) => location.coding.wrap(store, Some(keys), scratch).or_code(ErrorCode::Io),
        None => Ok(store),
    });
    wrapped.map_err(|why| refused(location, why))
}

fn refused(location: &StoreLocation, why: CodedError) -> Error {
    Error::refused(format!("store {}", location.url), why)
}
