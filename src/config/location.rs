//! [`StoreLocation`]: where an object store is, and how to connect to it.

use nexus_drivers::object_store::{CredentialsFile, StoreUrl};

use super::codec::Codec;
use crate::error::{Error, Result};

/// The mount option that turns fencing off for the volume's first store.
pub const NO_FENCING: &str = "x-nexus.no-fencing";
/// The mount option that turns it on again.
pub const FENCING: &str = "x-nexus.fencing";

/// Where in the cloud a volume's sealed content lies. Credentials are no part of it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoreLocation {
    /// How content is coded there.
    pub coding: Codec,
    /// Bucket and prefix.
    pub url: StoreUrl,
    /// Where the service answers, if not at its usual address.
    pub endpoint: Option<String>,
    /// The bucket's region, where that counts.
    pub region: Option<String>,
    /// Its own credentials, by the file that has them; else those of the daemon.
    pub credentials: Option<CredentialsFile>,
}

impl StoreLocation {
    /// Loads the store's key, if it has one, and records the key's fingerprint. Called when a store is first used.
    pub fn with_key_fingerprint(mut self) -> Result<StoreLocation> {
        let codec = self.coding.with_key_fingerprint();
        self.coding = codec.map_err(|problem| Error::setting(format!("store {}", self.url), problem))?;
        Ok(self)
    }
}

/// Refuses what is no address, or holds a password that would be written down.
pub(crate) fn check_endpoint(endpoint: &str) -> std::result::Result<(), String> {
    let host = endpoint.strip_prefix("http://").or_else(|| endpoint.strip_prefix("https://"));
    match host {
        None | Some("") => Err(format!("{endpoint:?} is no address: write it like https://host:port")),
        Some(host) if host.contains(['@', '\n', ' ']) => {
            Err("an address has no user and no password; credentials come from the environment or files".to_owned())
        }
        Some(_) => Ok(()),
    }
}
