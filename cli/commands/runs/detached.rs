//! `nexus-fuse exec`, `stop` and `runs --sandbox`: the commands for a detached sandbox.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use nexus_client::values::ttl;
use nexus_control::RawPath;
use nexus_errors::error;
use nexus_kernel::util::text::printable;
use nexus_run::detached::{self, EndedRun, Stopped, connect, sandbox_name};
use nexus_run::rules::Variable;
use nexus_run::start::summary;
use nexus_sandbox::{Error, Exec};
use serde::Serialize;
use serde_json::json;

use crate::commands::run::exit_code;
use crate::exit::CommandResult;
use crate::output::{Format, field, warn};

/// Run a command in a detached sandbox
#[derive(Args, Debug, Clone)]
#[command(after_help = "\
Examples:
  nexus-fuse run --preset shell --detach box
  nexus-fuse exec box -- make test
  nexus-fuse exec box --dir src --timeout 5m -- ./refactor.sh

The commands of a sandbox can run at once, and share its rules, its /tmp and its undo point. If `exec` is
killed, so is its command. The exit status is the command's, 124 after --timeout, or 125 if it could not start.")]
pub(crate) struct ExecArgs {
    /// The sandbox
    #[arg(value_parser = sandbox_name)]
    name: String,
    /// Start in this directory. A relative path starts where the sandbox did
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Pass this environment variable on, or set it. Can be repeated
    #[arg(long, value_name = "NAME[=VALUE]")]
    env: Vec<Variable>,
    /// Like --env, with NAME=VALUE taken from this variable, where other users cannot see it. Can be repeated
    #[arg(long, value_name = "VARIABLE", value_parser = Variable::held_in)]
    env_from: Vec<Variable>,
    /// Kill the command, with all that it has started, after this time, such as 90s
    #[arg(long, value_name = "DURATION", value_parser = ttl)]
    timeout: Option<u64>,
    /// Filter the Agent Client Protocol, as `run --acp` does [default: if the preset's agent is started that way]
    #[arg(long)]
    acp: bool,
    /// Do not filter the Agent Client Protocol
    #[arg(long, conflicts_with = "acp")]
    no_acp: bool,
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true)]
    command: Vec<OsString>,
}

/// Runs `exec`.
pub(crate) fn exec(args: &ExecArgs) -> CommandResult {
    let value = |Variable { name, value }: &Variable| {
        Some((name.into(), value.as_ref().map(OsString::from).or_else(|| std::env::var_os(name))?))
    };
    let env = args.env.iter().chain(&args.env_from).filter_map(value).collect();
    let exec = Exec { command: args.command.clone(), env, dir: args.dir.clone().map(OsString::from) };
    let connection = connect(&args.name)?;
    let timeout = args.timeout.map(Duration::from_secs);
    let flag = (args.acp || args.no_acp).then_some(args.acp);
    let result = if detached::needs_acp_filter(&args.name, &args.command, flag)? {
        nexus_run::with_acp_filter(|pipes| connection.exec(&exec, timeout, Some(pipes)))?
    } else {
        connection.exec(&exec, timeout, None)
    };
    match result {
        Err(error @ Error::Path { .. }) => Err(error!(NotFound, "{error}")),
        Err(error @ (Error::Serve(_) | Error::Confine(_))) => Err(error!(CommandFailed, "{error}")),
        result => Ok(exit_code(result.map_err(Into::into))),
    }
}

/// End a detached sandbox, with all its commands
#[derive(Args, Debug, Clone)]
#[command(after_help = "\
Examples:
  nexus-fuse stop box

Its changes stay, and `diff` and `undo` go on taking --run NAME. A sandbox that has ended already is no error.
One with the files of a server first sends its changes, and `stop` fails if some of them are lost.")]
pub(crate) struct StopArgs {
    /// The sandbox
    #[arg(value_parser = sandbox_name)]
    name: String,
    #[command(flatten)]
    format: Format,
}

/// Runs `stop`.
pub(crate) fn stop(args: &StopArgs) -> CommandResult {
    let Stopped { local, limits_hit, notices } = detached::stop(&args.name)?;
    if let Some(EndedRun { volume, run }) = &local {
        summary::print(volume, run, !args.format.json, summary::Advice::default());
        summary::print_logged_denials(volume, run);
    }
    for notice in notices {
        warn(&notice);
    }
    for limit in limits_hit {
        warn(&format!("the command hit {limit}"));
    }
    match local {
        Some(ended) => args.format.print(&[], &ended.run),
        None => args.format.print(&[], &json!({ "name": args.name, "state": "finished", "changes": null })),
    }
}

#[derive(Serialize)]
struct Described {
    #[serde(flatten)]
    sandbox: detached::Description,
    /// Such as that its branch is about to expire.
    warning: Option<String>,
    /// For a program that polls the warning.
    warning_file: RawPath,
}

/// Runs `runs --sandbox`.
pub(super) fn describe(name: &str, format: Format) -> CommandResult {
    let found = detached::describe(name)?;
    let place = &found.place;
    let mut lines = vec![name.to_owned(), field("State", if found.running { "running" } else { "ended" })];
    lines.extend(found.run.map(|number| field("Run", number.to_string())));
    lines.extend(place.project.iter().map(|path| field("Project", printable(&path.0).to_string())));
    lines.extend(place.server.iter().map(|server| field("Server", server)));
    lines.extend(place.branch.iter().map(|branch| field("Branch", branch)));
    let file = detached::warning_file(name)?;
    let warning = if found.running { std::fs::read_to_string(&file).ok() } else { None };
    lines.extend(warning.iter().map(|warning| field("Warning", warning)));
    format.print(&lines, &Described { sandbox: found, warning, warning_file: RawPath(file) })
}
