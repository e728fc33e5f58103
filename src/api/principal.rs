//! Acting as a user or agent.

use std::io;
use std::path::Path;

use nexus_kernel::FileId;
use nexus_services::Error;

use super::Fs;
use crate::error::io_error;

impl Fs {
    /// Returns the volume as `user:NAME` or `agent:NAME` sees it: what the principal may not read does not exist,
    /// and what it opens and changes is audited. Loads the services that views need.
    ///
    /// The view has no access to the volume, its snapshots or its branches. A connection cannot change its principal,
    /// which is that of its token.
    pub fn as_principal(&self, principal: &str) -> io::Result<Fs> {
        let volume = self.volume().filter(|_| self.tree.root == FileId::ROOT).ok_or_else(|| {
            io::Error::new(io::ErrorKind::Unsupported, "only a whole volume in this process can act as a principal")
        })?;
        let view = volume.service_manager().open_view(principal, None).map_err(convert)?;
        let stack = view.stack(Path::new("/")).map_err(convert)?.checking_modes();
        let mut tree = self.tree.at(stack.root(), ());
        tree.fs = stack.build(view.base(volume.fs()));
        tree.caller.principal = Some(view.author().principal);
        tree.origin.is_confined = true;
        Ok(Fs::of(tree))
    }
}

pub(super) fn convert(error: Error) -> io::Error {
    match error {
        Error::Volume(error) => io_error(error),
        Error::Refused(error) => error.into(),
        Error::Store(_) => io::Error::other(error),
        Error::Denied(_) => io::Error::new(io::ErrorKind::PermissionDenied, error),
        error => io::Error::new(io::ErrorKind::InvalidInput, error),
    }
}
