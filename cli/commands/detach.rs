//! `nexus-fuse detach`: detaches a bucket, leaving its objects unchanged.

use std::path::PathBuf;

use clap::Args;
use nexus_control::Request;
use nexus_kernel::util::text::printable;

use super::attach;
use crate::exit::CommandResult;
use crate::output::print_line;
use crate::progress::Progress;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse detach /mnt/nexus/data

`nexus-fuse status` lists the attached buckets.";

/// Detach a bucket, leaving its objects unchanged
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct DetachArgs {
    /// The directory that the bucket is attached at
    pub target: PathBuf,
    /// Discard changes that have not been uploaded
    #[arg(long)]
    discard: bool,
}

/// Runs the command.
pub(super) fn run(args: &DetachArgs) -> CommandResult {
    let target = attach::resolve(&args.target)?;
    let request = Request::Detach { target: target.clone(), discard: args.discard };
    Progress::during("detaching", || attach::volume_at(&target)?.request(&request, attach::TIMEOUT))?;
    print_line(&format!("{} is detached; its objects stay in the bucket", printable(&target)))
}
