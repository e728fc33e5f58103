//! Connecting to a server.

use std::io;
use std::sync::Arc;

use nexus_kernel::FileId;
use nexus_remote::{ConnectOptions, Endpoint, RemoteFs, Workspace};

use super::Fs;
use super::history::ServerHistory;
use super::tree::{Origin, Tree};

impl Fs {
    /// Connects to a server over TLS, and returns the view of the token's principal. `address` is `HOST:PORT`, or
    /// several of them with commas.
    ///
    /// The server decides access by its grants. Modes and ACLs are not checked.
    pub fn connect(address: &str, token: &str) -> io::Result<Fs> {
        let addresses = address.split(',').map(|address| address.trim().to_owned()).collect();
        let endpoint = Endpoint::Servers { addresses, token: token.trim().to_owned(), ca_file: None };
        Fs::connect_to(&endpoint, &ConnectOptions::default())
    }

    /// Connects as [`Fs::connect`] does, with all settings.
    pub fn connect_to(endpoint: &Endpoint, options: &ConnectOptions) -> io::Result<Fs> {
        let fs = Arc::new(RemoteFs::connect(endpoint, options).map_err(Into::<io::Error>::into)?);
        let server = ServerHistory { endpoint: endpoint.clone(), options: options.clone(), session: fs.clone() };
        let origin = Origin { server: Some(Arc::new(server)), ..Origin::default() };
        Ok(Fs::of(Tree::new(fs, FileId::ROOT, origin)))
    }

    /// The connection below this tree, if there is one. It tells which branch or snapshot the server has opened.
    pub fn connection(&self) -> Option<&RemoteFs> {
        self.tree.origin.server.as_deref().filter(|_| !self.tree.origin.is_confined).map(|server| &*server.session)
    }

    /// Opens a branch or snapshot in a further session, if this is a connection.
    pub(super) fn open_on_server(&self, workspace: Workspace) -> Option<io::Result<Fs>> {
        let server = self.tree.origin.server.as_deref().filter(|_| !self.tree.origin.is_confined)?;
        let options = ConnectOptions {
            subdir: "/".into(),
            delegate: server.options.delegate && matches!(workspace, Workspace::Branch(_)),
            workspace: Some(workspace),
            ..server.options.clone()
        };
        Some(Fs::connect_to(&server.session.endpoint(), &options))
    }
}
