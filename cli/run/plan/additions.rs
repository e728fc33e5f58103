//! [`Additions`]: what one step of planning adds to a sandbox.

use std::path::PathBuf;

use nexus_sandbox::{Bind, FileCopy};

use crate::creation::Creation;

/// The first four fields are those of [`nexus_sandbox::Sandbox`].
#[derive(Default)]
pub(crate) struct Additions {
    pub read_if_present: Vec<PathBuf>,
    pub hide: Vec<PathBuf>,
    pub binds: Vec<Bind>,
    pub copies: Vec<FileCopy>,
    pub creations: Vec<Creation>,
}

/// Shows a path of the host, writable, at the same path.
pub(super) fn in_place(path: PathBuf) -> Bind {
    Bind { source: path.clone(), target: path }
}
