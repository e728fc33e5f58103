//! `nexus-fuse completions`: prints a shell completion script.

use clap::Args;
use clap_complete::Shell;

use crate::args::hidden_mount_flag;
use crate::exit::CommandResult;
use crate::output::PROGRAM;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse completions bash > /etc/bash_completion.d/nexus-fuse
  nexus-fuse completions zsh > ~/.zfunc/_nexus-fuse
  nexus-fuse completions fish > ~/.config/fish/completions/nexus-fuse.fish";

/// Print a shell completion script
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, arg = hidden_mount_flag())]
pub(crate) struct CompletionsArgs {
    /// The shell
    shell: Shell,
}

/// Runs the command.
pub(super) fn run(args: &CompletionsArgs, mut command: clap::Command) -> CommandResult {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, PROGRAM, &mut script);
    super::man::print_raw(&script)
}
