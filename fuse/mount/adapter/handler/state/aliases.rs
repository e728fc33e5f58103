//! [`Aliases`]: the secret names by which a helper process reaches a file whose path it does not know.

use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;

use nexus_fuse_transport::Header;
use nexus_fuse_transport::abi::ROOT_ID;
use nexus_kernel::FileId;

pub(crate) struct Aliases {
    /// Unguessable, so that only the daemon's own helper can use it.
    prefix: String,
}

impl Aliases {
    pub(crate) fn random() -> Aliases {
        let random = || RandomState::new().hash_one(());
        Aliases { prefix: format!(".nexus-{:016x}{:016x}-", random(), random()) }
    }

    /// The aliases that an earlier handler of the connection has given out.
    pub(crate) fn with_prefix(prefix: &str) -> Aliases {
        Aliases { prefix: prefix.to_owned() }
    }

    pub(crate) fn prefix(&self) -> &str {
        &self.prefix
    }

    /// The alias of a file, as a path from the mount's root.
    pub(crate) fn path_of(&self, file: FileId) -> PathBuf {
        PathBuf::from(format!("{}{file}", self.prefix))
    }

    /// The file that a LOOKUP asks for, if its name is an alias and its caller is the daemon's user.
    pub(crate) fn resolve(&self, header: &Header, name: &[u8]) -> Option<FileId> {
        let id = name.strip_prefix(self.prefix.as_bytes()).filter(|_| header.node == ROOT_ID)?;
        let file = FileId(std::str::from_utf8(id).ok()?.parse().ok()?);
        (header.uid == rustix::process::geteuid().as_raw()).then_some(file)
    }
}
