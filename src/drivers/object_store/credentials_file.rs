//! [`CredentialsFile`]: a file with the credentials of one store.

use std::path::PathBuf;

/// A file with the credentials of a store: for S3 in the format of AWS's shared credentials file, for
/// Google the JSON of a service account, for Azure a line `NAME=VALUE` for each variable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CredentialsFile {
    /// Where it is.
    pub file: PathBuf,
    /// The profile in it, for S3; `default` if none is named.
    pub profile: Option<String>,
}
