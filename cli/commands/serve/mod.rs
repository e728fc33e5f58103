//! `nexus-fuse serve`: serves a volume to remote clients, without mounting it.

use std::net::SocketAddr;
use std::process::ExitCode;

use clap::Args;
use nexus::config::input;
use nexus_errors::CodedError;
use nexus_kernel::util::text::printable;
use nexus_mount::daemon::{self, Extras, Ready, logger};

use super::mount::args::parse_advertise;
use super::mount::configure;
use crate::args::hidden_mount_flag;
use crate::exit::CommandResult;
use crate::output::warn;
use crate::server_args::{ServerArgs, listen_address};
use crate::volume_args::VolumeArgs;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse serve --listen 0.0.0.0:7421
  nexus-fuse token create user:bob > bob.token
  nexus-fuse grant bob editor /
  nexus-fuse mount /mnt/team --server hub:7421 --token-file bob.token    # on another machine

Needs neither FUSE nor root. It stays in the foreground, logs to standard error, and ends on SIGTERM
or SIGINT. Connections use TLS, and each token pins the server's own key.

Commands on this machine find the volume as they find a mounted one, or with --mount DATA_DIR, and
name files by their paths from the volume's root. To have a local mount too, use `mount --serve`.";

/// Serve a volume to remote clients, creating it if needed
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES, arg = hidden_mount_flag())]
pub(crate) struct ServeArgs {
    /// Listen for clients on this address, such as 0.0.0.0:7421 or :7421. Port 0 picks a free one
    #[arg(long = "listen", value_name = "ADDRESS", value_parser = listen_address)]
    serve: SocketAddr,
    #[command(flatten)]
    volume: VolumeArgs,
    /// Those options of `mount` that concern the volume: ro, nocreate, noatime, sync, backlog, full, hard, consistency and
    /// the ones for zones
    #[arg(short = 'o', long = "options", value_name = "OPTIONS")]
    options: Vec<String>,
    #[command(flatten)]
    server: ServerArgs,
    /// Serve /metrics, /healthz and /readyz on this address, without authentication. A bare port is on 127.0.0.1
    #[arg(long, value_name = "ADDRESS", value_parser = nexus_dashboard::http::parse_address)]
    http: Option<SocketAddr>,
    /// Listen for other members of this volume's zones on this address, such as 0.0.0.0:7420
    #[arg(long, value_name = "ADDRESS", value_parser = input::listen_address, help_heading = "Zone options")]
    zone_listen: Option<SocketAddr>,
    /// The address at which other members reach this one, if it differs from --zone-listen. May be repeated
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_advertise, help_heading = "Zone options")]
    advertise: Vec<String>,
}

/// Runs the command.
pub(super) fn run(args: &ServeArgs) -> CommandResult {
    let mut options = args.options.clone();
    options.extend(args.zone_listen.map(|address| format!("listen={address}")));
    options.extend(args.http.map(|address| format!("http={address}")));
    options.extend(args.advertise.iter().map(|address| format!("advertise={address}")));
    let options = Some(options.join(",")).filter(|options| !options.is_empty());
    let flags = nexus::Settings { options, ..args.volume.settings()? };
    let (config, extras) = configure(flags, args.volume.config.as_deref(), false)?;
    let extras = Extras { server: Some(args.server.settings(args.serve)?), ..extras };
    logger::init(config.log);
    daemon::serve(config, extras, &mut announce).map(|()| ExitCode::SUCCESS).map_err(CodedError::from)
}

fn announce(ready: &Ready, address: SocketAddr) {
    if ready.made {
        warn(&format!("created a new, empty volume in {}", printable(&ready.data)));
    }
    if ready.throwaway {
        warn("this volume is in memory, and its files are lost when the server exits");
    }
    ready.notes.iter().for_each(|note| warn(note));
    println!("listening on {address}");
}
