//! `nexus-fuse man`: prints the manual page, or write one for each command.

use std::fs;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use clap_mangen::Man;
use nexus_client::values::typed_path;
use nexus_errors::Context;

use crate::args::hidden_mount_flag;
use crate::exit::CommandResult;
use crate::output::PROGRAM;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse man | man -l -
  nexus-fuse man --out /usr/local/share/man/man1";

/// Print the manual page, or write one for each command
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, arg = hidden_mount_flag())]
pub(crate) struct ManArgs {
    /// Write nexus-fuse.1 and a page for each command into this directory
    #[arg(long, value_name = "DIR", value_parser = typed_path())]
    out: Option<PathBuf>,
}

/// Runs the command.
pub(super) fn run(args: &ManArgs, mut command: clap::Command) -> CommandResult {
    command.build();
    let Some(out) = &args.out else {
        return print_raw(&page(&command)?);
    };
    let write = || -> io::Result<()> {
        fs::create_dir_all(out)?;
        fs::write(out.join(format!("{PROGRAM}.1")), page(&command)?)?;
        for sub in command.get_subcommands().filter(|sub| sub.get_name() != "help") {
            let name = format!("{PROGRAM}-{}", sub.get_name());
            fs::write(out.join(format!("{name}.1")), page(&sub.clone().display_name(name.clone()))?)?;
            for part in sub.get_subcommands().filter(|part| part.get_name() != "help") {
                let name = format!("{name}-{}", part.get_name());
                fs::write(out.join(format!("{name}.1")), page(&part.clone().display_name(name.clone()))?)?;
            }
        }
        Ok(())
    };
    write().with_context(|| format!("cannot write manual pages into {}", out.display()))?;
    Ok(ExitCode::SUCCESS)
}

fn page(command: &clap::Command) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    Man::new(command.clone()).render(&mut text)?;
    Ok(text)
}

/// Writes generated text to standard output. A closed pipe is not an error.
pub(super) fn print_raw(bytes: &[u8]) -> CommandResult {
    match io::stdout().write_all(bytes) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(ExitCode::SUCCESS),
    }
}
