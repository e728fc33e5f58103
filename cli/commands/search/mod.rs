//! `nexus-fuse search`: finds indexed files by their words or their meaning.

use std::path::PathBuf;

use clap::Args;
use nexus_control::calls;
use nexus_kernel::util::text::printable;
use nexus_services::api::search::HitInfo;

use super::index::locate;
use crate::exit::CommandResult;
use crate::output::{Format, check_status};
use crate::services::MountFlag;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse search notice period
  nexus-fuse search --semantic --in /mnt/nexus/contracts 'how do we get out of this?'

It finds the files that `index add` has indexed and that you may read, best first. The exit status is 1
if there are none.";

/// Find indexed files by their words or their meaning
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct SearchArgs {
    /// The words to look for. A file needs only one of them
    #[arg(required = true)]
    query: Vec<String>,
    /// Search by meaning, with the model that `index embeddings` has set
    #[arg(long)]
    semantic: bool,
    /// Only files below this directory [default: the whole volume]
    #[arg(long = "in", value_name = "DIR")]
    dir: Option<PathBuf>,
    /// The most files to list
    #[arg(long, value_name = "N", default_value_t = 10)]
    limit: u64,
    #[command(flatten)]
    format: Format,
    #[command(flatten)]
    mount: MountFlag,
}

/// Runs the command.
pub(super) fn run(args: &SearchArgs) -> CommandResult {
    let (volume, dir) = locate(&args.mount, args.dir.as_deref())?;
    let hits = volume.call(calls::search(args.query.join(" "), args.semantic, dir, args.limit))?;
    let line = |hit: &HitInfo| {
        let text = hit.excerpt.lines().next().unwrap_or_default().trim().replace('\t', " ");
        format!("{}:{}: {text}", printable(&hit.path.0), hit.line)
    };
    args.format.print(&hits.iter().map(line).collect::<Vec<_>>(), &hits).map(|_| check_status(!hits.is_empty()))
}
