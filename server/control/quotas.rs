//! The requests and replies about quotas.

use serde::{Deserialize, Serialize};

use super::{FileRef, RawPath};

/// A request about quotas.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
#[allow(missing_docs, reason = "the fields are the arguments of the commands")]
pub enum QuotaRequest {
    /// Create a quota, or change the limits that are given. `u64::MAX` lifts a limit. Returns the quota.
    Set { dir: FileRef, limit_bytes: Option<u64>, limit_inodes: Option<u64> },
    /// Remove a quota.
    Remove { dir: FileRef },
    /// List all quotas, or those above, at and below a directory.
    List { dir: Option<FileRef> },
}

impl QuotaRequest {
    /// The directory that it names.
    pub fn directory_mut(&mut self) -> Option<&mut FileRef> {
        match self {
            QuotaRequest::Set { dir, .. } | QuotaRequest::Remove { dir } => Some(dir),
            QuotaRequest::List { dir } => dir.as_mut(),
        }
    }
}

/// A quota and its usage.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct QuotaStatus {
    /// Its directory, or `None` for a branch that is not mounted.
    pub directory: Option<RawPath>,
    /// The branch whose growth it limits.
    pub branch: Option<String>,
    /// The bytes in use.
    pub used_bytes: u64,
    /// Their limit.
    pub limit_bytes: Option<u64>,
    /// The inodes in use.
    pub used_inodes: u64,
    /// Their limit.
    pub limit_inodes: Option<u64>,
    /// Whether the existing files are still being counted.
    pub counting: bool,
}
