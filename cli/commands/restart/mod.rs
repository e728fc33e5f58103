//! `nexus-fuse restart`: replaces a volume's daemon without unmounting.

use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use clap::Args;
use nexus::config::input;
use nexus_client::find;
use nexus_client::values::typed_path;
use nexus_control::{ControlError, RawPath, Request};
use nexus_errors::{CodedResult, ErrorCode, OrCode, error};
use nexus_mount::restart::{Outcome, Restarted};
use serde_json::json;

use crate::args::VolumeSelector;
use crate::exit::CommandResult;
use crate::output::{Format, warn};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse restart /mnt/nexus    # after installing a new version
  nexus-fuse restart /mnt/nexus --binary /opt/nexus/bin/nexus-fuse

Programs see a short pause, and keep their open files, mappings and locks. If the new binary fails
to start, the old one goes on. The mounts must use the transport `device`.";

/// Replace the daemon of a volume or remote mount without unmounting
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RestartArgs {
    #[command(flatten)]
    volume: VolumeSelector,
    /// The new binary; only for root and the daemon's user [default: the file that is now at the daemon's own path]
    #[arg(long, value_name = "PATH", value_parser = typed_path())]
    binary: Option<PathBuf>,
    /// How long to wait for the requests in flight, and for the new binary
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = timeout)]
    timeout: u32,
    /// Restart even if hooks or jobs are running, or a client has yet to learn of a failed write
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    format: Format,
}

fn timeout(text: &str) -> CodedResult<u32> {
    let seconds = u32::try_from(input::seconds(text).or_code(ErrorCode::InvalidInput)?)
        .ok()
        .filter(|seconds| (1..=3600).contains(seconds));
    seconds.ok_or_else(|| error!(InvalidInput, "must be between 1s and 1h"))
}

/// Runs the command.
pub(super) fn run(args: &RestartArgs) -> CommandResult {
    let volume = find::by_name(args.volume.name(), None)?;
    if volume.is_on_server() {
        return Err(error!(Unsupported, "cannot restart a server from another machine"));
    }

    let binary = args.binary.as_ref().map(std::path::absolute).transpose()?.map(RawPath);
    let request = Request::Restart { binary, timeout_sec: args.timeout, force: args.force };
    let (outcome, theirs) = UnixStream::pair()?;
    match volume.client().and_then(|client| client.ask_with_fd(&request, theirs.as_fd(), find::STEP_TIMEOUT)) {
        // The daemon may be gone before its reply is out.
        Ok(_) | Err(ControlError::Io { .. }) => drop(theirs),
        Err(error) => return Err(volume.explain(error)),
    }
    let outcome: Outcome = serde_json::from_reader(outcome).map_err(|_| {
        error!(Unavailable, "the daemon has exited, or another restart came first").hint("see `nexus-fuse status`")
    })?;
    let Restarted { pid, version, pause_ms, warnings } = outcome.or_code(ErrorCode::InvalidState)?;
    warnings.iter().for_each(|warning| warn(warning));
    let own_version = env!("CARGO_PKG_VERSION");
    if args.binary.is_none() && version != own_version {
        warn(&format!(
            "the program at the daemon's path is version {version}, and this command is {own_version}: to change programs, use --binary PATH"
        ));
    }
    let line = format!("restarted: version {version}, process {pid}, after a pause of {pause_ms} ms");
    args.format.print(&[line], &json!({ "pid": pid, "version": version, "pause_ms": pause_ms }))
}
