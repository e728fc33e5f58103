//! [`ZonePath`]: a path that a command names, as a zone and a path from its root.

use std::path::{Path, PathBuf};

use nexus_client::rooted;
use nexus_control::RawPath;
use nexus_errors::{CodedResult, Context, error};

use super::target::Target;

/// A path in a zone. It need not exist.
pub(crate) struct ZonePath {
    /// The zone.
    pub target: Target,
    /// The path from its root.
    pub path: RawPath,
}

impl ZonePath {
    /// Finds the zone of `path`. `follows` says whether a symbolic link at its end stands for its target.
    pub(crate) fn find(path: &Path, follows: bool, mount: Option<&Path>) -> CodedResult<ZonePath> {
        let (target, full) = match rooted::locate(path) {
            Some((_, full)) => (Target::at(path, mount)?, full),
            None => {
                let absolute = std::path::absolute(path).with_context(|| path.display())?;
                let mut ancestors = absolute.ancestors().skip(usize::from(!follows));
                let found =
                    ancestors.find_map(|dir| Some((dir.canonicalize().ok()?, absolute.strip_prefix(dir).ok()?)));
                let (existing, rest) = found.ok_or_else(|| error!(NotFound, "{} is in no zone", path.display()))?;
                (Target::at(&existing, mount)?, existing.join(rest))
            }
        };
        // The zone's directory is known only as text, which may differ from its bytes.
        let depth = target.place.as_ref().map_or(0, |place| place.components().count());
        Ok(ZonePath { path: RawPath(full.components().skip(depth).collect::<PathBuf>()), target })
    }
}
