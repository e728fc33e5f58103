//! `nexus-fuse rebac model`: prints or replaces the authorization model.

use std::io::Read;
use std::path::{Path, PathBuf};

use clap::Args;
use nexus::config::input;
use nexus_control::calls;
use nexus_errors::{CodedResult, Context, ErrorCode, OrCode, error};
use nexus_kernel::util::text::printable;
use nexus_rebac::Model;
use nexus_rebac::limits::MAX_MODEL_BYTES;
use nexus_services::api::Request;

use crate::exit::CommandResult;
use crate::output::print_lines;
use crate::services::{MountFlag, change};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse rebac model > model.fga
  nexus-fuse rebac model --set model.fga
  nexus-fuse rebac model --reset

The type `file` must keep the relations `parent`, `can_read`, `can_write` and `can_share`, and `group`
must keep `member`.";

/// Print or replace the authorization model
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ModelArgs {
    /// Replace the model with the one in this file
    #[arg(long, value_name = "FILE")]
    set: Option<PathBuf>,
    /// Go back to the built-in model
    #[arg(long, conflicts_with = "set")]
    reset: bool,
}

/// Runs the command.
pub(super) fn run(args: &ModelArgs, mount: &MountFlag) -> CommandResult {
    let load = |file| read(file).with_context(|| format!("cannot use the model {}", printable(file)));
    let text = args.set.as_deref().map(load).transpose()?;
    let volume = mount.volume()?;
    if text.is_some() || args.reset {
        let done = if args.reset { "restored the built-in model" } else { "replaced the model" };
        return change(&volume, Request::SetModel { text }, done);
    }
    // An escaped tab would not parse again.
    print_lines(&volume.call(calls::model())?.lines().map(|line| line.replace('\t', "  ")).collect::<Vec<_>>())
}

/// Reads and validates a model.
fn read(file: &Path) -> CodedResult<String> {
    let mut bytes = Vec::new();
    let read = std::fs::File::open(file).and_then(|file| file.take(MAX_MODEL_BYTES as u64 + 1).read_to_end(&mut bytes));
    if read? > MAX_MODEL_BYTES {
        return Err(error!(LimitExceeded, "it is larger than {MAX_MODEL_BYTES} bytes"));
    }
    let text = input::decode(&bytes).map_err(|line| error!(InvalidInput, "line {line} is not text"))?;
    Model::parse(&text).or_code(ErrorCode::InvalidInput)?;
    Ok(text)
}
