//! The settings of an attached bucket, as they are saved and sent to the daemon.

use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;

use nexus::config::StoreLimits;
use serde::{Deserialize, Serialize};

/// The saved form of an attachment. It may name a credentials file, but never contains credentials.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Spec {
    /// Names its directory in `staged/`.
    #[serde(default = "Spec::new_number")]
    pub number: u64,
    /// The directory that the bucket covers, relative to the volume's root.
    pub path: PathBuf,
    /// That directory's inode number, which finds it after a rename. `None` if it is in a zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<u64>,
    /// Bucket and prefix.
    pub url: String,
    /// The service's endpoint, if it is not the default.
    pub endpoint: Option<String>,
    /// The bucket's region.
    pub region: Option<String>,
    /// The bucket's credentials file. Without one, the daemon's credentials are used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<PathBuf>,
    /// The profile in that file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub profile: Option<String>,
    /// How long listings and attributes are cached, in seconds.
    pub refresh_sec: u64,
    /// Whether changes are rejected.
    pub read_only: bool,
    /// Request and bandwidth limits.
    #[serde(default, skip_serializing_if = "SpecLimits::is_empty")]
    pub limits: SpecLimits,
}

impl Spec {
    /// The file in the data directory that lists the attachments.
    pub const FILE: &str = "attachments.json";

    /// Returns a random number to identify a new attachment.
    pub fn new_number() -> u64 {
        RandomState::new().hash_one(())
    }
}

/// The saved form of an attached bucket's limits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SpecLimits {
    /// Maximum number of concurrent requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_requests: Option<u32>,
    /// Upload limit in bytes per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upload: Option<u64>,
    /// Download limit in bytes per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub download: Option<u64>,
}

impl SpecLimits {
    /// Whether no limit is set.
    pub fn is_empty(&self) -> bool {
        *self == SpecLimits::default()
    }
}

impl From<StoreLimits> for SpecLimits {
    fn from(limits: StoreLimits) -> SpecLimits {
        SpecLimits { max_requests: limits.max_requests, upload: limits.upload, download: limits.download }
    }
}

impl From<SpecLimits> for StoreLimits {
    fn from(limits: SpecLimits) -> StoreLimits {
        StoreLimits { max_requests: limits.max_requests, upload: limits.upload, download: limits.download }
    }
}
