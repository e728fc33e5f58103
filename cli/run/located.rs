//! Names a run together with its volume, also to another process.

use nexus_client::find::{self, Volume};
use nexus_control::RawPath;
use nexus_errors::CodedResult;
use serde::{Deserialize, Serialize};

/// A run with its volume.
#[derive(Debug)]
pub struct Located {
    pub volume: Volume,
    pub number: u64,
}

/// The stored form of a run on this machine.
#[derive(Serialize, Deserialize)]
pub(crate) struct RunAddress {
    pub run: u64,
    /// The volume's mount point or data directory. A tracked directory has none.
    mount: Option<RawPath>,
}

impl RunAddress {
    pub(crate) fn new(volume: &Volume, run: u64) -> RunAddress {
        let mount = match &volume.mount {
            _ if volume.private_folder().is_some() => None,
            Some(mount) => Some(mount.target.clone()),
            None => volume.data.clone(),
        };
        RunAddress { run, mount: mount.map(RawPath) }
    }

    pub(crate) fn locate(&self) -> CodedResult<Located> {
        let volume = match &self.mount {
            Some(RawPath(mount)) => find::by_name(Some(mount), None)?,
            None => find::private::volume()?,
        };
        Ok(Located { volume, number: self.run })
    }
}
