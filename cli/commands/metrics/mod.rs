//! `nexus-fuse metrics`: prints metrics in the Prometheus text format.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use nexus_client::values::typed_path;
use nexus_dashboard::metrics::{Report, Subject};
use nexus_errors::{Context, error};
use nexus_kernel::util::atomic_file::{AtomicFile, SyncScope};

use super::status::{VolumeState, query_all};
use crate::args::{VolumeSelector, all_mounts_by_default};
use crate::exit::CommandResult;
use crate::output::Format;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse metrics    # all mounts, on standard output
  nexus-fuse metrics /mnt/nexus | grep store_requests
  nexus-fuse metrics --out /var/lib/node_exporter/nexus.prom

Covers health, file operations, space, zones, stores, services and jobs; docs/reference/metrics.md
lists every metric. `mount --http` serves the same text. To do without a port, write the file from a
timer, and let node_exporter's textfile collector read it.";

/// Print metrics in the Prometheus text format
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, mut_arg("target", all_mounts_by_default))]
pub(crate) struct MetricsArgs {
    #[command(flatten)]
    volume: VolumeSelector,
    /// Write to this file, replacing it atomically
    #[arg(short, long, value_name = "FILE", value_parser = typed_path(), conflicts_with = "json")]
    out: Option<PathBuf>,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub(super) fn run(args: &MetricsArgs) -> CommandResult {
    let volumes = query_all(args.volume.name())?;
    match volumes.first().filter(|_| args.volume.name().is_some()) {
        Some(VolumeState::NotMounted { name }) => return Err(error!(NotMounted, "{name} is not mounted")),
        Some(VolumeState::Foreign { name }) => {
            return Err(error!(PermissionDenied, "{name} belongs to another user, and only that user can query it"));
        }
        _ => {}
    }
    let report = Report::of(&volumes.iter().filter_map(subject).collect::<Vec<_>>());
    if args.format.json {
        return args.format.print(&[], &report.to_json());
    }
    let text = report.into_text()?;
    match &args.out {
        Some(path) => {
            let file = AtomicFile::new(path).unique_temporary();
            file.write(text.as_bytes(), SyncScope::Unsynced)
                .with_context(|| format!("cannot write {}", path.display()))?;
        }
        None => print!("{text}"),
    }
    Ok(ExitCode::SUCCESS)
}

fn subject(volume: &VolumeState) -> Option<Subject<'_>> {
    match volume {
        VolumeState::Running { status, zone_stores } => Some(Subject::running(status, zone_stores)),
        VolumeState::Unresponsive { name, health, .. } => Some(Subject::unresponsive(name, health)),
        VolumeState::NotMounted { .. } | VolumeState::Foreign { .. } | VolumeState::Remote { .. } => None,
    }
}
