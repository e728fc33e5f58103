//! The command line: parses the arguments, runs a command and reports its error.
//!
//! Each command lives in one file under `commands/`. Most only send requests to the daemon over
//! [`nexus_control`]; the daemon itself is in [`nexus_mount::daemon`].

mod args;
mod backup_args;
mod commands;
mod confined;
mod endpoint;
mod exit;
mod help;
mod mount_helper;
mod output;
mod progress;
mod project_disk;
mod review;
mod server_args;
mod services;
mod snapshots;
#[cfg(test)]
mod tests;
mod volume_args;
mod walk;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgAction, CommandFactory, FromArgMatches, Parser};
use nexus_client::connect;
use nexus_errors::{CodedError, CodedResult, ErrorCode, OrCode, error};
use nexus_kernel::util::text::printable;
use nexus_mount::restart::{handover, program};
use nexus_mount::{daemon, remote};

use crate::commands::{Command, mount, umount};
use crate::exit::{BROKEN_PIPE, CommandResult};
use crate::mount_helper::{MountCall, UmountCall};
use crate::output::PROGRAM;

/// The exit status of a mount helper that failed, as mount(8) documents it.
const MOUNT_FAILED: u8 = 32;
/// The exit status of a mount helper that was called incorrectly, as mount(8) documents it.
const BAD_USAGE: u8 = 1;

/// A POSIX file system that keeps its content on local disk or in object storage, and shares directories between
/// machines
#[derive(Parser, Debug)]
#[command(
    name = PROGRAM,
    version,
    propagate_version = true,
    subcommand_required = true,
    arg_required_else_help = true,
    after_help = HELP
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// The volume to act on: a mount point, data directory or volume name. Path arguments must be inside it
    #[arg(long, value_name = "VOLUME", global = true)]
    mount: Option<PathBuf>,
    #[command(flatten)]
    server: connect::ServerFlags,
}

const HELP: &str = "\
Examples:
  nexus-fuse run --preset claude  # run an agent in this directory; then `diff` and `undo`
  nexus-fuse mount /mnt/nexus     # create or open the default volume, and mount it
  nexus-fuse status               # health and space of all mounts
  nexus-fuse umount /mnt/nexus    # unmount, and wait until everything is on disk

`nexus-fuse --help` lists all commands, and `nexus-fuse help COMMAND` explains one.";

/// Runs the program. The first argument is its name, which selects the mount(8) and umount(8) helpers.
pub fn run(args: impl Iterator<Item = OsString>) -> ExitCode {
    exit_quietly_on_broken_pipe();
    let args: Vec<OsString> = args.collect();
    let name = args.first().map(Path::new).and_then(Path::file_name).map(|name| name.to_string_lossy().into_owned());
    let rest = args.iter().skip(1).cloned();
    program::remember();
    if let Some(exit) = nexus_run::run_if_helper(&args) {
        return exit;
    }
    if let Some(result) = run_restart_step(&args) {
        return exit(result, 1);
    }
    nexus_remote::set_warning_listener(output::warn);
    match name.as_deref() {
        Some("mount.fuse.nexus" | "mount.nexus") => match MountCall::parse(rest) {
            Ok(call) => exit(mount::run_helper(&call).map(|()| ExitCode::SUCCESS), MOUNT_FAILED),
            Err(problem) => exit(Err(problem), BAD_USAGE),
        },
        Some("umount.fuse.nexus" | "umount.nexus") => match UmountCall::parse(rest) {
            Ok(call) => exit(umount::run_helper(&call).map(|()| ExitCode::SUCCESS), MOUNT_FAILED),
            Err(problem) => exit(Err(problem), BAD_USAGE),
        },
        Some(nexus_sandbox::transfer::PROCESS_NAME) => nexus_sandbox::transfer::main(&rest.collect::<Vec<_>>()),
        _ => {
            let Cli { command, mount, server } = parse(args);
            let checked = connect::init(server, mount.clone()).and_then(|()| command.check_server_flag());
            match checked.and_then(|()| mount.map_or(Ok(()), |mount| command.check_mount_flag(&mount))) {
                Ok(()) => exit(command.run(definition), command.error_status()),
                Err(problem) => exit(Err(problem), 1),
            }
        }
    }
}

/// The settings of the daemon that follows a restart.
enum NextDaemon {
    Volume(Box<daemon::Plan>),
    Client(Box<remote::Plan>),
}

impl NextDaemon {
    fn take_over(self) -> CodedResult<()> {
        match self {
            NextDaemon::Volume(plan) => {
                daemon::logger::init(plan.config.log);
                Ok(daemon::restart::take_over(*plan)?)
            }
            NextDaemon::Client(plan) => {
                daemon::logger::init(plan.level);
                remote::take_over(*plan)
            }
        }
    }
}

/// Runs as one of the processes of a restart, if the first argument says so.
fn run_restart_step(args: &[OsString]) -> Option<CommandResult> {
    let plan = || match try_parse(args.iter().skip(1)).or_code(ErrorCode::InvalidInput)? {
        Cli { command: Command::Mount(args), server, .. } if !server.server.is_empty() => {
            mount::remote_plan(&args, &server).map(|plan| NextDaemon::Client(Box::new(plan)))
        }
        Cli { command: Command::Mount(args), .. } => mount::plan(&args).map(|plan| NextDaemon::Volume(Box::new(plan))),
        _ => Err(error!(InvalidInput, "expected the arguments of `mount`")),
    };
    Some(match args.get(1)?.to_str()? {
        handover::FLAG => handover::run(args.get(2).map(OsString::as_os_str)).map_err(CodedError::from),
        program::PROBE_FLAG => {
            program::answer_probe(plan().map(drop)).map(|()| ExitCode::SUCCESS).map_err(CodedError::from)
        }
        program::TAKE_OVER_FLAG => plan().and_then(NextDaemon::take_over).map(|()| ExitCode::SUCCESS),
        _ => return None,
    })
}

/// Adds `--json` to the commands that have no JSON result, so that a script can get the code of any error.
fn with_json_errors(command: clap::Command) -> clap::Command {
    if command.has_subcommands() {
        command.mut_subcommands(with_json_errors)
    } else if command.get_arguments().any(|arg| arg.get_long() == Some("json")) {
        command
    } else {
        command.arg(Arg::new("json").long("json").action(ArgAction::SetTrue).help("Print an error as JSON"))
    }
}

/// The definition of the whole command line.
fn definition() -> clap::Command {
    with_json_errors(Cli::command())
}

/// The definition with its help laid out, which only the command lines that print help have to pay for.
fn definition_for_help(args: &[OsString], columns: usize) -> clap::Command {
    let wants_all = args.iter().any(|arg| arg == "--help" || arg == "help");
    let groups = if wants_all { commands::GROUPS } else { commands::FIRST_STEPS };
    let mut definition = help::grouped(help::reflowed(definition()), groups, columns).term_width(columns);
    if !wants_all {
        // clap adds the global flags later, unless the subcommand has them.
        let globals: Vec<_> = definition.get_arguments().filter(|arg| arg.get_id() != "mount").cloned().collect();
        for (name, flags, examples) in [
            ("mount", commands::mount::COMMON_FLAGS, commands::mount::SHORT_HELP),
            ("run", commands::run::COMMON_FLAGS, commands::run::SHORT_HELP),
        ] {
            definition = definition
                .mut_subcommand(name, |command| help::shortened(command.args(&globals), flags).after_help(examples));
        }
    }
    definition.mut_subcommand("zone", |zone| help::grouped(zone, commands::zone::GROUPS, columns))
}

fn try_parse<'a>(args: impl IntoIterator<Item = &'a OsString>) -> Result<Cli, clap::Error> {
    let matches = definition().try_get_matches_from(args)?;
    let innermost = std::iter::successors(Some(&matches), |outer| Some(outer.subcommand()?.1)).last();
    if innermost.is_some_and(|command| matches!(command.try_get_one("json"), Ok(Some(&true)))) {
        output::expect_json();
    }
    Cli::from_arg_matches(&matches)
}

/// Parses the command line, or exits with a usage error in which the user's words are escaped.
fn parse(args: Vec<OsString>) -> Cli {
    try_parse(&args).unwrap_or_else(|mut error| {
        if matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand) {
            error = definition_for_help(&args, help::columns()).try_get_matches_from(&args).err().unwrap_or(error);
        }
        for kind in [ContextKind::InvalidValue, ContextKind::InvalidArg, ContextKind::InvalidSubcommand] {
            if let Some(ContextValue::String(text)) = error.get(kind) {
                let escaped = printable(text).to_string();
                if escaped != *text {
                    error.insert(kind, ContextValue::String(escaped));
                    error.remove(ContextKind::Suggested);
                }
            }
        }
        if error.use_stderr() && args.iter().take_while(|arg| *arg != "--").any(|arg| arg == "--json") {
            output::expect_json();
            output::print_json_error(&usage_error(&error));
        }
        error.exit()
    })
}

/// The first paragraph of a usage error, on one line.
fn usage_error(error: &clap::Error) -> CodedError {
    let text = error.to_string();
    let lines = text.trim_start_matches("error: ").lines().take_while(|line| !line.is_empty());
    CodedError::new(ErrorCode::InvalidInput, lines.map(str::trim).collect::<Vec<_>>().join(" "))
}

/// Makes the program exit silently when the reader of its output, such as `head`, closes the pipe.
fn exit_quietly_on_broken_pipe() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        // The panic message of `println!`.
        let text = info.payload().downcast_ref::<String>().map_or("", String::as_str);
        if text.starts_with("failed printing to stdout: Broken pipe") {
            std::process::exit(BROKEN_PIPE);
        }
        default_hook(info);
    }));
}

/// Prints the error, if there is one, and returns the exit status.
fn exit(result: CommandResult, error_status: u8) -> ExitCode {
    result.unwrap_or_else(|problem| {
        output::report(&problem);
        ExitCode::from(error_status)
    })
}
