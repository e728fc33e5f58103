//! `nexus-fuse rebac model`: prints or replaces the authorization model.

use std::io::Read;
use std::path::{Path, PathBuf};

use clap::Args;
use nexus::config::input;
use nexus_kernel::util::text::printable;
use nexus_rebac::Model;
use nexus_rebac::limits::MAX_MODEL_BYTES;
use nexus_services::api::{Request, Response};

use crate::CommandResult;
use crate::output::print_lines;
use crate::services::{MountFlag, ask, change, unexpected};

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
pub struct ModelArgs {
    /// Replace the model with the one in this file
    #[arg(long, value_name = "FILE")]
    set: Option<PathBuf>,
    /// Go back to the built-in model
    #[arg(long, conflicts_with = "set")]
    reset: bool,
}

/// Runs the command.
pub fn run(args: &ModelArgs, mount: &MountFlag) -> CommandResult {
    let load = |file| read(file).map_err(|problem| format!("cannot use the model {}: {problem}", printable(file)));
    let text = args.set.as_deref().map(load).transpose()?;
    let volume = mount.volume()?;
    if text.is_some() || args.reset {
        let done = if args.reset { "restored the built-in model" } else { "replaced the model" };
        return change(&volume, Request::SetModel { text }, done);
    }
    match ask(&volume, Request::GetModel)? {
        // An escaped tab would not parse again.
        Response::Text(text) => print_lines(&text.lines().map(|line| line.replace('\t', "  ")).collect::<Vec<_>>()),
        other => Err(unexpected(other)),
    }
}

/// Reads and validates a model.
fn read(file: &Path) -> Result<String, String> {
    let mut bytes = Vec::new();
    let read = std::fs::File::open(file).and_then(|file| file.take(MAX_MODEL_BYTES as u64 + 1).read_to_end(&mut bytes));
    if read.map_err(|error| error.to_string())? > MAX_MODEL_BYTES {
        return Err(format!("it is larger than {MAX_MODEL_BYTES} bytes"));
    }
    let text = input::decode(&bytes).map_err(|line| format!("line {line} is not text"))?;
    Model::parse(&text).map_err(|error| error.to_string())?;
    Ok(text)
}
