//! Connecting to a server.

use std::io;
use std::sync::Arc;

use nexus_kernel::FileId;
use nexus_remote::{ConnectOptions, Endpoint, RemoteFs};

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
        let fs = RemoteFs::connect(endpoint, options).map_err(Into::<io::Error>::into)?;
        let server = ServerHistory { endpoint: endpoint.clone(), options: options.clone() };
        let origin = Origin { server: Some(Arc::new(server)), ..Origin::default() };
        Ok(Fs::of(Tree::new(Arc::new(fs), FileId::ROOT, origin)))
    }
}
