//! `nexus-fuse mcp`: serves a principal's view to agents over the Model Context Protocol.

mod control;
mod in_run;

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use control::Daemon;
use nexus::Fs;
use nexus_client::{connect, lookup};
use nexus_control::Token;
use nexus_errors::{CodedError, CodedResult, Context, ErrorCode, error};
use nexus_mcp::{Options, Refusal, Workspace};
use nexus_mount::mounting::MountOptions;
use nexus_remote::{ConnectOptions, Endpoint};

use crate::args::WorkspaceFlags;
use crate::endpoint;
use crate::exit::CommandResult;
use crate::output::{print_line, warn};

const STATUS_TIMEOUT: Duration = Duration::from_secs(60);

const HELP: &str = "\
Examples:
  nexus-fuse mcp --as agent:fixer /app                     # from the local daemon
  nexus-fuse mcp --server hub --token-file fixer.token     # from a server
  nexus-fuse mcp --http 7422                               # at http://127.0.0.1:7422/mcp";

/// Serve a view to agents over the Model Context Protocol
///
/// It has the tools of the reference filesystem server, and tools for snapshots and the agent's own log. The client
/// talks on standard input and output, and gets the view of --as or of the token. The volume's owner is never served.
/// Inside `run`, it serves that run's files.
#[derive(clap::Args, Debug)]
#[command(after_help = HELP)]
pub(crate) struct McpArgs {
    /// Serve only these directories, given from the volume's root or on its mount [default: the whole view]
    #[arg(value_name = "DIR", value_parser = directory)]
    dirs: Vec<PathBuf>,
    /// Serve the view of this user or agent. It is for admins of a local daemon
    #[arg(long = "as", value_name = "PRINCIPAL", conflicts_with = "http")]
    principal: Option<String>,
    /// Serve streamable HTTP on this port of 127.0.0.1, or on IP:PORT. Each request's bearer token selects the view
    #[arg(long, value_name = "ADDRESS", value_parser = address)]
    http: Option<SocketAddr>,
    /// Also accept this name or IP address in the Host and Origin headers
    #[arg(long, value_name = "HOST", requires = "http", value_parser = host)]
    allow_host: Vec<String>,
    /// Leave out the tools that change anything
    #[arg(long)]
    read_only: bool,
    #[command(flatten)]
    workspace: WorkspaceFlags,
}

fn directory(text: &str) -> CodedResult<PathBuf> {
    if text.starts_with('/') { Ok(text.into()) } else { Err(error!(InvalidInput, "expected an absolute path")) }
}

fn address(text: &str) -> CodedResult<SocketAddr> {
    let on_loopback = text.parse().map(|port: u16| (Ipv4Addr::LOCALHOST, port).into());
    on_loopback.or_else(|_| text.parse()).map_err(|_| error!(InvalidInput, "expected PORT or IP:PORT"))
}

fn host(text: &str) -> CodedResult<String> {
    let is_name =
        !text.is_empty() && text.chars().all(|letter| letter.is_ascii_alphanumeric() || "-._".contains(letter));
    match is_name || text.parse::<std::net::IpAddr>().is_ok() {
        true => Ok(text.to_owned()),
        false => Err(error!(InvalidInput, "expected a host name or an IP address, without a port")),
    }
}

pub(super) fn run(args: &McpArgs) -> CommandResult {
    if let Some(view) = in_run::view().filter(|_| !connect::has_server() && args.workspace.get().is_none()) {
        return in_run::serve(args, view);
    }
    let (volume, mounts) = if connect::has_server() { (None, Vec::new()) } else { local_volume(&args.dirs)? };
    let workspace = args.workspace.get();
    let read_only = args.read_only || matches!(workspace, Some(nexus_remote::Workspace::Snapshot(_)));
    let mounts = if workspace.is_some() { Vec::new() } else { mounts };
    let options = Options { dirs: args.dirs.clone(), read_only, mounts };
    let wanted = ConnectOptions { read_only, workspace, ..ConnectOptions::default() };
    let served = match args.http {
        None => {
            let endpoint = endpoint::of_principal(volume.as_deref(), args.principal.as_deref())?;
            let wanted = ConnectOptions { token_file: Token::file(), ..wanted };
            nexus_mcp::serve_stdio(open(endpoint, &wanted, &options).map_err(coded)?)
        }
        Some(address) => {
            let login = move |token: &str| {
                open(
                    endpoint::of_token(volume.as_deref(), token).map_err(|error| Refusal::Denied(error.to_string()))?,
                    &wanted,
                    &options,
                )
            };
            nexus_mcp::serve_http(listen(address)?, &args.allow_host, Arc::new(login))
        }
    };
    served.map(|()| ExitCode::SUCCESS).context("cannot serve MCP")
}

/// Mount points, each with the directory of the volume that it shows.
type Mounts = Vec<(PathBuf, PathBuf)>;

/// Selects the volume once, so that later mounts cannot change the choice. Returns its name and its mounts.
fn local_volume(dirs: &[PathBuf]) -> CodedResult<(Option<PathBuf>, Mounts)> {
    let volume = lookup::by_paths(connect::mount_flag(), dirs.iter().map(PathBuf::as_path))?;
    // The holder of a token may lack the level for this request, and would leave a refusal in the log.
    let status = Token::find()?.is_none().then(|| volume.status(STATUS_TIMEOUT).ok()).flatten();
    let mounts = status.into_iter().flat_map(|status| status.mounts).filter_map(|mount| {
        let subdir = MountOptions::parse(&mount.options).ok()?.subdir.unwrap_or_default();
        Some((mount.target, Path::new("/").join(subdir)))
    });
    Ok((volume.mount.map(|mount| mount.target).or(volume.data), mounts.collect()))
}

fn listen(address: SocketAddr) -> CodedResult<TcpListener> {
    let failed = |error: std::io::Error| CodedError::from(error).context(format!("cannot listen on {address}"));
    let listener = TcpListener::bind(address).map_err(failed)?;
    if !address.ip().is_loopback() {
        warn("HTTP is not encrypted, so tokens and files are exposed to the network: put a TLS proxy in front");
    }
    let _ = print_line(&format!("listening on http://{}/mcp", listener.local_addr().map_err(failed)?))?;
    Ok(listener)
}

fn open(endpoint: Endpoint, wanted: &ConnectOptions, options: &Options) -> Result<Workspace, Refusal> {
    let mut daemon = Daemon::new(endpoint.clone())?;
    let fs = Fs::connect_to(&endpoint, wanted).map_err(|error| match error.kind() {
        std::io::ErrorKind::PermissionDenied => Refusal::Forbidden(error.to_string()),
        _ => Refusal::Unavailable(error.to_string()),
    })?;
    daemon.workspace = fs.connection().and_then(nexus_remote::RemoteFs::workspace);
    Workspace::new(fs, Box::new(daemon), options).map_err(Refusal::Forbidden)
}

fn coded(refusal: Refusal) -> CodedError {
    match refusal {
        Refusal::Denied(text) | Refusal::Forbidden(text) => CodedError::new(ErrorCode::PermissionDenied, text),
        Refusal::Unavailable(text) => CodedError::new(ErrorCode::Unavailable, text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_alone_is_on_loopback() {
        assert_eq!(address("80").unwrap().to_string(), "127.0.0.1:80");
        assert_eq!(address("[::]:80").unwrap().to_string(), "[::]:80");
        assert!(address(":80").is_err() && address("").is_err());
    }
}
