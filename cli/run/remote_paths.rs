//! The paths that stand for a server's files on this machine.

use std::path::{Component, Path, PathBuf};

/// Where the command sees the files of a server, unless `--at` says otherwise.
pub(crate) const DEFAULT_TOP: &str = "/work";

/// Returns a path that stands for a server's directory on this machine, which has no such path. It is the same wherever
/// the command sees that directory, and in all its branches.
pub(crate) fn remote_identity(servers: &str, dir: &Path) -> PathBuf {
    let mut identity = Path::new("/nonexistent").join(servers);
    for part in [Path::new(DEFAULT_TOP), dir] {
        identity.extend(part.components().filter(|name| matches!(name, Component::Normal(_))));
    }
    identity
}
