//! [`BranchClients`]: what a node knows about the clients of one branch. It is kept among the branch's notes.
//!
//! ```text
//! record        how far a client's delegated changes have come
//! fence         keeps its late changes from overwriting those of others
//! open_files    the files that may be half written
//! ids           the user and group ids of other machines
//! ```

pub(crate) mod fence;
pub(crate) mod ids;
pub(crate) mod note;
pub(crate) mod open_files;
pub(crate) mod record;

use std::path::Path;
use std::sync::Arc;

pub(crate) struct BranchClients {
    pub records: Arc<fence::Records>,
    pub open_files: open_files::OpenFiles,
    pub ids: ids::ClientIds,
}

impl BranchClients {
    /// Reads what an earlier process has left in the folder of a branch's notes.
    pub(crate) fn load(dir: &Path) -> BranchClients {
        BranchClients {
            records: Arc::new(fence::Records::load(dir)),
            open_files: open_files::OpenFiles::load(dir),
            ids: ids::ClientIds::new(dir),
        }
    }
}
