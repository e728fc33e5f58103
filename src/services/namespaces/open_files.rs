//! [`OpenFile`]: what a view remembers of a file that is open through it.

use std::sync::Arc;

use nexus_kernel::util::id_map::IdMap;
use nexus_kernel::vfs::Handle;
use serde::{Deserialize, Serialize};

use super::place::Place;

/// A file that is open through a view.
pub(crate) struct OpenFile {
    /// Where it was last opened. That place decides its rights once it has no name.
    pub place: Arc<Place>,
    pub handles: IdMap<Handle, OpenHandle>,
}

/// One of its handles. The next release reads this, after a restart.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct OpenHandle {
    /// The policy's fence at the open.
    pub fence: u64,
    pub has_written: bool,
    pub has_written_offline: bool,
}
