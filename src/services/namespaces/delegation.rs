//! What a client has to know of a view's rights to apply them by itself.
//!
//! It is told for each file whether it may be read and changed. For the files that it creates, it needs no copy of the
//! rules: it is told which names a rule could concern, and leaves those to the server. Any other name has the rights of
//! its directory.

use std::sync::Arc;

use bytes::Bytes;
use nexus_kernel::FileId;

use super::viewpoint::Viewpoint;
use crate::error::{Error, Result};
use crate::rebac::Rights;
use crate::tree::MAX_DEPTH;

/// How many levels of new directories are tried, to find the patterns that consist of wildcards.
const PROBED_LEVELS: usize = 8;
/// A client creates fewer levels than this without asking again.
const PREDICTED_LEVELS: usize = 64;

impl Viewpoint {
    /// Returns texts of which each name that the rules treat specially has one. Fails if rights depend on more than names.
    pub(crate) fn ruled_names(&self) -> Result<Vec<Vec<u8>>> {
        if self.policy.has_conditions() {
            return Err(Error::Denied("its grants have conditions, which the server has to evaluate".into()));
        }
        let anchors = self.policy.scopes.iter().flat_map(|scope| scope.values().flatten());
        let mut names: Vec<_> = anchors.filter_map(|anchor| anchor.name.clone()).collect();
        names.extend(self.policy.rules.ruled_names());
        names.sort();
        names.dedup();
        Ok(names)
    }

    /// Returns the rights on a file. A directory counts as writable only if all new names below it would be.
    pub(crate) fn delegated_rights(&self, file: FileId) -> Result<Rights> {
        let mut place = self.locate(file)?;
        let mut rights = place.standing.rights;
        if self.tree().peek(file).is_some_and(|inode| inode.is_dir()) {
            rights.write &= place.upward().count() + PREDICTED_LEVELS < MAX_DEPTH;
            for _ in 0..PROBED_LEVELS {
                if rights.write {
                    place = Arc::new(self.entry(&place, Bytes::new(), None)?);
                    rights.write = place.standing.rights.write;
                }
            }
        }
        Ok(rights)
    }
}
