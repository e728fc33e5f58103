//! What a daemon answers about the build directories of `run --plain-builds`.

use serde::{Deserialize, Serialize};

use crate::RawPath;

/// A daemon's decisions on some directories with the names of build directories.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PlainDirectories {
    /// Those that the command may use directly.
    pub admitted: Vec<PlainDirectory>,
    /// Why the others stay in the view.
    pub notices: Vec<String>,
}

/// A directory of the host.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PlainDirectory {
    pub path: RawPath,
    /// With the inode number, it tells whether the path still leads to this directory.
    pub device: u64,
    pub inode: u64,
}
