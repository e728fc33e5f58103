//! What a server needs from the services: its key, and the identities and views of its clients.

use std::path::Path;

use nexus_kernel::fs::Attr;

use super::Services;
use crate::auth::{Auth, Credential, Login, refuse_branch_token};
use crate::error::Result;
use crate::host::MountMap;
use crate::namespaces::{Namespaces, View};
use crate::principal::Caller;

impl Services {
    /// Loads the services that admit clients and give them their views.
    pub fn load_for_clients(&self) -> Result<()> {
        [Auth::NAME, Namespaces::NAME].into_iter().try_for_each(|name| self.load(name).map(drop))
    }

    /// Returns the server's own TLS key, which `generate` makes at the first call.
    pub fn server_key(&self, generate: &dyn Fn() -> std::io::Result<Vec<u8>>) -> Result<Vec<u8>> {
        self.auth.server_key(generate)
    }

    /// Admits a client: the holder of `credential`, or without one the volume's owner. An admin may act as another
    /// principal. `source`, such as an IP address, is what failed attempts are logged by.
    pub fn log_in(&self, credential: Option<Credential<'_>>, acts_as: Option<&str>, source: &str) -> Result<Login> {
        match credential {
            None => self.load_for_clients()?,
            Some(_) => self.require_auth()?,
        }
        let log_in =
            |acts_as| Login::new(self.auth.clone(), self.registry.watch(Auth::NAME), credential, acts_as, source);
        match acts_as {
            None => log_in(None),
            // Resolving a name tells whether it exists, so the credential comes first.
            Some(name) => log_in(None).and_then(|_| log_in(Some(self.principal(name)?))),
        }
        .and_then(|login| refuse_branch_token(login.branch()).map(|()| login))
    }

    /// Admits the holder of a token, which may be a branch's. The caller must then keep it to [`Login::branch`].
    pub fn log_in_with_any_token(&self, token: &str, source: &str) -> Result<Login> {
        self.require_auth()?;
        Login::new(self.auth.clone(), self.registry.watch(Auth::NAME), Some(Credential::Token(token)), None, source)
    }

    /// Returns a number that changes whenever anybody's rights may have changed.
    pub fn rights_revision(&self) -> Result<u64> {
        self.parts.revision.current()
    }

    /// Opens the caller's own view.
    pub fn open_own_view(&self, caller: &Caller) -> Result<View> {
        self.load_for(caller, Namespaces::NAME)?;
        self.namespaces.open(caller.identity()?, None, &self.registry)
    }

    /// Resolves a path from the volume's root. What is hidden from the caller is reported like what does not exist.
    pub fn resolve(&self, caller: &Caller, path: &Path) -> Result<Attr> {
        self.load_for(caller, Namespaces::NAME)?;
        let mounts = MountMap::identity();
        self.viewpoint(caller)?.resolve(&mounts.to_volume(path)?, &mounts)
    }
}
