//! Chooses where a command's file operations go: to a server, or to the local daemon.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nexus_client::connect::{has_server, server_flags};
use nexus_client::lookup;
use nexus_control::{Request, Token};
use nexus_errors::{CodedResult, error};
use nexus_remote::Endpoint;

/// How long a local daemon may take to accept a client. It may have to load its services first.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(600);

/// The server that the command is for, or else the daemon of the volume `mount` or of the nearest one. An admin of a
/// local daemon may act as another `principal`.
pub(crate) fn of_principal(mount: Option<&Path>, principal: Option<&str>) -> CodedResult<Endpoint> {
    match (has_server(), principal) {
        (true, Some(_)) => {
            Err(error!(InvalidInput, "on a server, the token says who you are").hint("use a token of that principal"))
        }
        (true, None) => server_flags().endpoint(),
        (false, _) => local(mount, principal, None),
    }
}

/// Like [`endpoint`], but for the holder of `token`. The process's own token and user id count for nothing.
pub(crate) fn of_token(mount: Option<&Path>, token: &str) -> CodedResult<Endpoint> {
    let token = Token::presented(token)?;
    if has_server() { server_flags().endpoint_with(&token) } else { local(mount, None, Some(token)) }
}

fn local(mount: Option<&Path>, principal: Option<&str>, token: Option<Token>) -> CodedResult<Endpoint> {
    let volume = lookup::by_paths(mount, [])?;
    if volume.remote().is_some() {
        return Err(error!(InvalidInput, "{} is a remote mount", volume.name())
            .hint("use its files directly, or give --server"));
    }
    let client = volume.local_client(token).map_err(|error| volume.explain(error))?;
    let request = Request::Connect { principal: principal.map(str::to_owned) };
    Ok(Endpoint::Local(Arc::new(move || {
        let (ours, theirs) = UnixStream::pair()?;
        client.ask_with_fd(&request, theirs.as_fd(), CONNECT_TIMEOUT).map(|_| ours).map_err(|error| {
            let kind = if error.is_denial() { io::ErrorKind::PermissionDenied } else { io::ErrorKind::Other };
            io::Error::new(kind, volume.explain(error))
        })
    })))
}
