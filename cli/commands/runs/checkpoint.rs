//! `nexus-fuse checkpoint`, outside a run and inside one.

use clap::Args;
use nexus_control::calls;
use nexus_errors::{CodedResult, error};
use nexus_run::{AddedCheckpoint, Located};

use super::{RunName, inside};
use crate::exit::CommandResult;
use crate::output::Format;

/// Add a point to which a running sandbox can be undone, and print its number
#[derive(Args, Debug, Clone)]
#[command(after_help = "\
Examples:
  nexus-fuse checkpoint box                # prints 1
  nexus-fuse diff --run box --since 1
  nexus-fuse undo --run box --to 1
  nexus-fuse checkpoint -m 'upgrade'       # inside a run")]
pub(crate) struct CheckpointArgs {
    /// The name of a detached sandbox, or the number of a run. Inside a run, leave it out
    #[arg(required = !nexus_run::is_inside())]
    run: Option<RunName>,
    /// Name the step that begins here, for `timeline`
    #[arg(long, short = 'm', value_name = "TEXT", allow_hyphen_values = true)]
    label: Option<String>,
    #[command(flatten)]
    format: Format,
}

/// Runs `checkpoint`.
pub(crate) fn checkpoint(args: &CheckpointArgs) -> CommandResult {
    let label = args.label.as_deref();
    let added = match &args.run {
        None => nexus_run::add_own_checkpoint(label.unwrap_or_default())?,
        Some(_) if inside::is_cut_off() => {
            return Err(error!(PermissionDenied, "inside a run, `checkpoint` acts only on that run")
                .hint("name no run, and give a label with --label"));
        }
        Some(run) => add(&run.locate([])?, label)?,
    };
    args.format.print(&[added.checkpoint.to_string()], &added)
}

fn add(run: &Located, label: Option<&str>) -> CodedResult<AddedCheckpoint> {
    if let Some(label) = label {
        return nexus_run::add_labelled_checkpoint(&run.volume, run.number, label, false);
    }
    let checkpoint = run.volume.call(calls::add_checkpoint(run.number))?;
    Ok(AddedCheckpoint { run: run.number, checkpoint })
}
