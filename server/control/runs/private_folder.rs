//! [`PrivateFolder`]: where a user's private volume is.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nexus::config::Environment;
use nexus_errors::CodedResult;

/// The folder of a user's private volume, which has the records of tracked directories.
pub struct PrivateFolder(pub PathBuf);

impl PrivateFolder {
    /// No volume can have this name.
    const NAME: &str = ".private";

    /// That of this process's user. It need not exist.
    pub fn of_user() -> CodedResult<PrivateFolder> {
        let volumes = Environment { root: false, ..Environment::of_process() }.volumes()?;
        Ok(PrivateFolder(volumes.join(PrivateFolder::NAME)))
    }

    /// The folder that has a data directory, if that is a private volume's.
    pub fn around(data: &Path) -> Option<PrivateFolder> {
        data.parent().filter(|dir| dir.ends_with(PrivateFolder::NAME)).map(|dir| PrivateFolder(dir.to_owned()))
    }

    /// The volume's data directory.
    pub fn data(&self) -> PathBuf {
        self.0.join("volume")
    }

    /// The directory with the sockets of detached sandboxes.
    pub fn sandboxes(&self) -> PathBuf {
        self.0.join("sandboxes")
    }

    /// The file whose existence says that a directory has been tracked. Commands need no daemon to find that out.
    pub fn marker(&self, project: &Path) -> PathBuf {
        self.0.join("projects").join(PrivateFolder::key(project))
    }

    /// The file whose existence says that `--plain-builds` has been suggested for a directory.
    pub fn suggestion_marker(&self, project: &Path) -> PathBuf {
        self.0.join("suggested").join(PrivateFolder::key(project))
    }

    /// A file name that stands for a directory.
    pub fn key(project: &Path) -> String {
        format!("{:032x}", xxhash_rust::xxh3::xxh3_128(project.as_os_str().as_bytes()))
    }
}
