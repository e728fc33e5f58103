//! [`StoreLocation`]: where an object store is, and how to connect to it.

use nexus_drivers::object_store::{CredentialsFile, StoreUrl};
use nexus_errors::{CodedResult, error};

use super::codec::Codec;
use crate::error::{Error, Result};

/// The mount option that turns fencing off for the default store.
pub(crate) const NO_FENCING: &str = "x-nexus.no-fencing";
/// The mount option that turns fencing on for the default store.
pub(crate) const FENCING: &str = "x-nexus.fencing";

/// The start of the mount option that sets for how many seconds earlier backups are kept.
pub const KEEP_BACKUPS: &str = "x-nexus.keep-backups=";

/// The location of a store and the settings for using it. It holds no secrets.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoreLocation {
    /// The store's compression and encryption.
    pub coding: Codec,
    /// The bucket and prefix, or the directory.
    pub url: StoreUrl,
    /// The address of the service, if it is not the provider's default.
    pub endpoint: Option<String>,
    /// The bucket's region, for services that need one.
    pub region: Option<String>,
    /// The file with the store's own credentials; `None` uses those of the process.
    pub credentials: Option<CredentialsFile>,
}

impl StoreLocation {
    /// Loads the store's key, if it has one, and records the key's fingerprint. Called when a store is first used.
    pub(crate) fn with_key_fingerprint(mut self) -> Result<StoreLocation> {
        let codec = self.coding.with_key_fingerprint();
        self.coding = codec.map_err(|problem| Error::setting(format!("store {}", self.url), problem))?;
        Ok(self)
    }
}

/// Rejects an endpoint that is not an HTTP URL, or that contains a password, which would be saved to disk.
pub(crate) fn check_endpoint(endpoint: &str) -> CodedResult<()> {
    let host = endpoint.strip_prefix("http://").or_else(|| endpoint.strip_prefix("https://"));
    match host {
        None | Some("") => {
            Err(error!(InvalidInput, "invalid endpoint {endpoint:?}: expected an address such as https://host:port"))
        }
        Some(host) if host.contains(['@', '\n', ' ']) => Err(error!(
            InvalidInput,
            "an endpoint must have no user and no password; credentials come from the environment or files"
        )),
        Some(_) => Ok(()),
    }
}
