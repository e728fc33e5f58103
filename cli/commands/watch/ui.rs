//! `nexus-fuse ui`: prints a link to the dashboard.

use std::io::IsTerminal;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::Args;
use nexus_client::find::{self, STEP_TIMEOUT};
use nexus_client::values::typed_path;
use nexus_control::{Request, TlsIdentity, calls};
use nexus_dashboard::LINK_LIFETIME;
use nexus_dashboard::http::parse_address;
use nexus_errors::{CodedResult, Context, error};
use nexus_kernel::util::text::printable;
use serde_json::json;

use crate::args::VolumeSelector;
use crate::exit::CommandResult;
use crate::output::{Format, print_line, warn};

const MAX_PEM_BYTES: usize = 64 << 10;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse ui
  nexus-fuse ui /mnt/nexus --read-only
  nexus-fuse ui --listen 9743    # a fixed port, such as for an SSH tunnel
  nexus-fuse ui --listen 0.0.0.0:9743 --host files.example.com --tls-cert cert.pem --tls-key key.pem
  nexus-fuse ui --stop

The link logs one browser tab in as you, with your level and view. Only an admin can use --listen and
--stop, and both end all logins.";

/// Print a link to the dashboard, with a one-time login
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct UiArgs {
    #[command(flatten)]
    volume: VolumeSelector,
    /// Make a login that cannot merge, discard, restore or undo
    #[arg(long)]
    read_only: bool,
    /// Listen on PORT of loopback, or on HOST:PORT. Beyond loopback, it needs TLS [default: a free port of loopback]
    #[arg(long, value_name = "ADDRESS", value_parser = parse_address)]
    listen: Option<SocketAddr>,
    /// The name in the certificate by which browsers reach this machine [default: the address]
    #[arg(long, value_name = "NAME", requires = "tls_cert")]
    host: Option<String>,
    /// Serve HTTPS with this certificate chain (PEM)
    #[arg(long, value_name = "FILE", requires_all = ["listen", "tls_key"], value_parser = typed_path())]
    tls_cert: Option<PathBuf>,
    /// The private key (PEM) of --tls-cert
    #[arg(long, value_name = "FILE", requires = "tls_cert", value_parser = typed_path())]
    tls_key: Option<PathBuf>,
    /// Close the dashboard's port
    #[arg(long, conflicts_with_all = ["listen", "read_only", "json", "host", "tls_cert", "tls_key"])]
    stop: bool,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub(crate) fn run(args: &UiArgs) -> CommandResult {
    let volume = find::by_name(args.volume.name(), None)?;
    // The server would refuse too, but only after it has received the private key.
    if volume.is_on_server() || volume.remote().is_some() {
        return Err(error!(InvalidInput, "the dashboard is served by the volume's own daemon")
            .hint("run `nexus-fuse ui` on the server"));
    }
    if args.stop {
        volume.request(&Request::UiStop, STEP_TIMEOUT)?;
        return print_line("the dashboard is stopped");
    }
    if let Some(address) = args.listen {
        let tls = match (&args.tls_cert, &args.tls_key) {
            (Some(chain), Some(key)) => Some(TlsIdentity { chain: read_pem(chain)?, key: read_pem(key)? }),
            _ => None,
        };
        volume.request(&Request::UiListen { address, host: args.host.clone(), tls }, STEP_TIMEOUT)?;
    }
    let read_only = args.read_only || volume.check_writable().is_err();
    let url = volume.call(calls::dashboard_link(read_only))?;
    if std::io::stdout().is_terminal() && !args.format.json {
        warn(&format!("open this link within {} minutes; it works once", LINK_LIFETIME.as_secs() / 60));
    }
    let json = json!({ "url": url, "expires_in_sec": LINK_LIFETIME.as_secs() });
    args.format.print(&[url], &json)
}

fn read_pem(path: &Path) -> CodedResult<String> {
    match nexus_kernel::util::text::read_small(path) {
        Ok(text) if text.len() > MAX_PEM_BYTES => {
            Err(error!(LimitExceeded, "{} is too large for a PEM file", printable(path)))
        }
        read => read.with_context(|| format!("cannot read the PEM file {}", printable(path))),
    }
}
