//! [`CredentialsFile`]: a file with the credentials of one store.

use std::path::PathBuf;

/// A file with the credentials of a store: an AWS shared credentials file for S3, a service account's JSON for Google,
/// or `NAME=VALUE` lines for Azure.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CredentialsFile {
    /// The path of the file.
    pub file: PathBuf,
    /// The profile in it, for S3; `default` if none is named.
    pub profile: Option<String>,
}
