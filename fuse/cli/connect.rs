//! Reaches a server or a local daemon as its client: the global flags, and the [`Endpoint`] that they lead to.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use clap::Args;
use nexus::config::input::HostPort;
use nexus_remote::{DEFAULT_PORT, Endpoint};

use super::args::typed_path;
use super::find;
use nexus_control::{Request, Token};

const HEADING: &str = "Client options";
/// How long a local daemon may take to accept a client. It may have to load its services first.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(600);

/// The global flags of this process: those for a server, and `--mount`.
static FLAGS: OnceLock<(ServerFlags, Option<PathBuf>)> = OnceLock::new();

// The flags that name a server. A doc comment would replace the program's summary.
#[derive(Args, Debug, Clone, Default)]
pub struct ServerFlags {
    /// Use this server instead of a local volume. Paths then start at the volume's root. Several addresses are tried in
    /// turn [default: `NEXUS_SERVER`]
    #[arg(long, value_name = "HOST:PORT", global = true, value_delimiter = ',', value_parser = address, help_heading = HEADING)]
    pub server: Vec<String>,
    /// Present the token in this file [default: `NEXUS_TOKEN`, else `NEXUS_TOKEN_FILE`]
    #[arg(long, value_name = "FILE", global = true, value_parser = typed_path(), help_heading = HEADING)]
    pub token_file: Option<PathBuf>,
    /// Verify the server's certificate with the authorities in this PEM file, if the token has no pin [default:
    /// `NEXUS_TLS_CA`, else those of the system]
    #[arg(long, value_name = "FILE", global = true, value_parser = typed_path(), help_heading = HEADING)]
    pub tls_ca: Option<PathBuf>,
}

impl ServerFlags {
    /// The servers that these flags name. The environment supplies what they leave out.
    pub fn endpoint(&self) -> Result<Endpoint, String> {
        let token = match &self.token_file {
            Some(file) if Some(file) != server_flags().token_file.as_ref() => Some(Token::read(file, "--token-file")?),
            _ => Token::of_process()?,
        };
        let missing =
            "a server needs a token: give --token-file, or set NEXUS_TOKEN. `nexus-fuse token create` makes one";
        self.endpoint_with(&token.ok_or(missing)?)
    }

    fn endpoint_with(&self, token: &Token) -> Result<Endpoint, String> {
        let addresses = self.addresses()?;
        if addresses.is_empty() {
            return Err("no server is named: give --server, or set NEXUS_SERVER".to_owned());
        }
        // A daemon leaves its working directory.
        let ca_file = self.tls_ca.clone().or_else(|| variable("NEXUS_TLS_CA").map(PathBuf::from));
        let ca_file =
            ca_file.map(std::path::absolute).transpose().map_err(|error| format!("invalid --tls-ca: {error}"))?;
        Ok(Endpoint::Servers { addresses, token: token.expose().to_owned(), ca_file })
    }

    /// The addresses of `--server`, else those in `NEXUS_SERVER`.
    pub fn addresses(&self) -> Result<Vec<String>, String> {
        match variable("NEXUS_SERVER").filter(|_| self.server.is_empty()) {
            Some(list) => (list.to_string_lossy().split(',').map(address).collect::<Result<_, _>>())
                .map_err(|problem| format!("NEXUS_SERVER: {problem}")),
            None => Ok(self.server.clone()),
        }
    }
}

fn variable(name: &str) -> Option<std::ffi::OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

/// Parses the address of a server, and adds the default port if it has none.
pub fn address(text: &str) -> Result<String, String> {
    HostPort::of_peer(text).map(|address| address.or_port(DEFAULT_PORT).to_string())
}

/// Keeps the global flags for the rest of the process.
pub(super) fn init(flags: ServerFlags, mount: Option<PathBuf>) -> Result<(), String> {
    if mount.is_some() && !flags.server.is_empty() {
        return Err("--mount selects a local volume, and --server a remote one: leave one out".to_owned());
    }
    let (flags, _) = FLAGS.get_or_init(|| (flags, mount));
    flags.token_file.as_deref().map_or(Ok(()), Token::use_file)
}

/// The flags that were given, without the environment.
pub fn server_flags() -> &'static ServerFlags {
    &FLAGS.get_or_init(Default::default).0
}

/// The value of `--mount`.
pub(super) fn mount_flag() -> Option<&'static Path> {
    FLAGS.get_or_init(Default::default).1.as_deref()
}

/// Whether the command is for a server. `--mount` takes precedence over `NEXUS_SERVER`.
pub fn has_server() -> bool {
    !server_flags().server.is_empty() || mount_flag().is_none() && variable("NEXUS_SERVER").is_some()
}

/// The server that the command is for, or else the daemon of the volume `mount` or of the nearest one. An admin of a
/// local daemon may act as another `principal`.
pub fn endpoint(mount: Option<&Path>, principal: Option<&str>) -> Result<Endpoint, String> {
    match (has_server(), principal) {
        (true, Some(_)) => Err("on a server, the token says who you are: use a token of that principal".to_owned()),
        (true, None) => server_flags().endpoint(),
        (false, _) => local(mount, principal, None),
    }
}

/// Like [`endpoint`], but for the holder of `token`. The process's own token and user id count for nothing.
pub fn endpoint_with_token(mount: Option<&Path>, token: &str) -> Result<Endpoint, String> {
    let token = Token::presented(token)?;
    if has_server() { server_flags().endpoint_with(&token) } else { local(mount, None, Some(token)) }
}

fn local(mount: Option<&Path>, principal: Option<&str>, token: Option<Token>) -> Result<Endpoint, String> {
    let volume = find::by_paths(mount, [])?;
    if volume.remote().is_some() {
        return Err(format!("{} is a remote mount: use its files directly, or give --server", volume.name()));
    }
    let client = volume.client_with(token).map_err(|error| volume.explain(error))?;
    let request = Request::Connect { principal: principal.map(str::to_owned) };
    Ok(Endpoint::Local(Arc::new(move || {
        let (ours, theirs) = UnixStream::pair()?;
        client.ask_with_fd(&request, theirs.as_fd(), CONNECT_TIMEOUT).map(|_| ours).map_err(|error| {
            let kind = if error.is_denial() { io::ErrorKind::PermissionDenied } else { io::ErrorKind::Other };
            io::Error::new(kind, volume.explain(error))
        })
    })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_gets_the_default_port() {
        for (typed, full) in [("hub", "hub:7421"), ("hub:1", "hub:1"), ("::1", "[::1]:7421")] {
            assert_eq!(address(typed).as_deref(), Ok(full));
        }
        for bad in ["", ":7421", "hub:0", "hub:x"] {
            assert!(address(bad).is_err(), "{bad}");
        }
    }
}
