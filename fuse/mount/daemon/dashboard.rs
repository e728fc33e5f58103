//! Connects the dashboard to the daemon. Its requests are handled like those of a server's client.

use nexus_services::Caller;

use super::handler::DaemonHandler;
use crate::control::{Parts, Peer, Reply, Request};
use crate::dashboard::Backend;

impl Backend for DaemonHandler {
    fn identify(&self, peer: &Peer) -> Result<Caller, String> {
        super::access::authenticate(&self.volume, peer)
    }

    fn answer(&self, caller: &Caller, request: Request, parts: &mut Parts<'_>) -> Result<Reply, String> {
        self.serve_client(caller, request, parts)
    }

    fn is_loaded(&self, service: &str) -> bool {
        self.volume.services().list().iter().any(|name| name == service)
    }
}
