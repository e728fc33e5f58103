//! `nexus-fuse run`: runs a command in a sandbox, in which an agent's view replaces a tracked directory or a volume.

mod explain;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use nexus_client::values::{ttl, typed_path};
use nexus_run::rules::{Rules, Variable};
use nexus_run::start::{self, Audience, NotStarted};
use nexus_run::{Options, detached};

use crate::exit::CommandResult;
use crate::output::{print_line, print_lines, warn};

const DEFAULT_EXPIRE_SEC: u64 = 8 * 3600;

/// The flags that `-h` lists.
pub(crate) const COMMON_FLAGS: &[&str] = &[
    "preset",
    "project",
    "branch",
    "read",
    "write",
    "hide",
    "env",
    "allow-host",
    "allow-local",
    "publish",
    "secret",
    "explain",
];
pub(crate) const SHORT_HELP: &str = "\
Examples:
  nexus-fuse run --preset claude                 # in this directory; then `diff` and `undo`
  nexus-fuse run --preset shell --read ../shared -- make test

`nexus-fuse run --help` lists all flags.";

const EXAMPLES: &str = "\
Examples:
  nexus-fuse run --preset claude                 # in this directory; then `diff` and `undo`
  nexus-fuse run --preset codex --branch try-2   # the directory stays as it is until `merge try-2`
  nexus-fuse run --project . --no-network --memory 4G --timeout 30m -- make test
  nexus-fuse run --preset shell --detach box     # then `exec box -- make`, and `stop box`
  nexus-fuse run --agent fixer --write /mnt/nexus/app --hide '**/.env' --protect-git -- bash
  nexus-fuse run --profile fixer.toml -- cargo test
  nexus-fuse run --server hub --token-file branch.token -o delegate,cache -- make    # in /work
  nexus-fuse run --server hub --token-file my.token --project /work/app -- make

The command can change only its project and the given paths. The rest of the machine is read-only, and the
home directory is hidden except for toolchains and what a preset shows. The network is open, unless a flag
or preset gives rules. Patterns, the log and undo apply only in the project or volume, and `run` warns
about that, and about any other rule that will not apply as it seems to be meant.

The exit status is the command's, 124 after --timeout, or 125 if it could not be confined, or if it
succeeded but had lost its files.";

/// Run a command as an agent, confined to a directory or to a view of a volume
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RunArgs {
    /// Use the command and rules of this preset, in the current directory. `nexus-fuse preset ls` lists them
    #[arg(long, value_name = "NAME")]
    preset: Option<String>,
    #[command(flatten)]
    rules: Rules,
    /// Read more rules from this TOML file, whose keys are the flags from --project to --without-landlock, except --mount
    #[arg(long, value_name = "FILE", value_parser = typed_path())]
    profile: Option<PathBuf>,
    /// Like --env, with NAME=VALUE taken from this variable, where other users cannot see it. Can be repeated
    #[arg(long, value_name = "VARIABLE", value_parser = Variable::held_in)]
    env_from: Vec<Variable>,
    /// Print what the command would see, and run nothing
    #[arg(long)]
    explain: bool,
    /// Filter the Agent Client Protocol on standard input and output, so that the agent cannot have the editor change
    /// files or run commands, and begin a step at each prompt [default: if the preset's agent is started that way]
    #[arg(long, conflicts_with = "detach")]
    acp: bool,
    /// Do not filter the Agent Client Protocol. What the editor does for the agent is neither confined nor undone
    #[arg(long, conflicts_with = "acp")]
    no_acp: bool,
    /// Leave a sandbox with this name running, for `exec`, `checkpoint` and `stop`
    #[arg(long, value_name = "NAME", conflicts_with_all = ["command", "explain"], value_parser = detached::sandbox_name, help_heading = "Detached sandbox")]
    detach: Option<String>,
    /// End a detached sandbox once it has had no command for this long [default: 8h]
    #[arg(long, value_name = "DURATION", requires = "detach", conflicts_with = "command", value_parser = ttl, help_heading = "Detached sandbox")]
    expire: Option<u64>,
    /// A mount point, data directory or volume name [default: the volume of the paths, else that of the current
    /// directory, else the only mount]
    #[arg(long, value_name = "VOLUME", help_heading = "Project and undo")]
    mount: Option<PathBuf>,
    /// With --server: where the command sees the server's files, or the branch. Paths below it are the server's, and all
    /// others this machine's [default: /work]
    #[arg(long, value_name = "DIR", help_heading = "Client options")]
    at: Option<PathBuf>,
    /// With --server: the mount options delegate, cache, cache_dir=, cache_size=, snapshot= and server_timeout=
    #[arg(short = 'o', long = "options", value_name = "OPTIONS", help_heading = "Client options")]
    options: Vec<String>,
    /// The program and its arguments [default: the preset's]
    #[arg(required_unless_present_any = ["preset", "detach", "explain"], trailing_var_arg = true)]
    command: Vec<OsString>,
}

/// Runs the command.
pub(super) fn run(args: &RunArgs) -> CommandResult {
    let RunArgs {
        preset,
        mut rules,
        profile,
        env_from,
        explain,
        acp,
        no_acp,
        detach,
        expire,
        mount,
        at,
        options,
        command,
    } = args.clone();
    rules.env.extend(env_from);
    let acp = (acp || no_acp).then_some(acp);
    let options = Options { command, rules, preset, profile, acp, detach, mount, at, mount_options: options };
    if explain {
        let explanation = nexus_run::explain(&options)?;
        explanation.plan.warnings.print();
        return print_lines(&explain::lines(explanation));
    }
    if let Some(name) = &options.detach {
        if !detached::is_keeper() {
            return print_line(&match detached::start_keeper(name)?.run {
                Some(number) => format!("sandbox {name} is run {number}"),
                None => format!("sandbox {name} is running"),
            });
        }
        return Ok(detached::keep(name, expire.unwrap_or(DEFAULT_EXPIRE_SEC), |keeper| {
            start::run(&options, Audience::Keeper(keeper))?.status.map_err(|failure| failure.error)
        }));
    }
    let is_watched = options.preset.is_some() || rustix::termios::isatty(std::io::stderr());
    let outcome = start::run(&options, if is_watched { Audience::Person } else { Audience::Program })?;
    Ok(exit_code(outcome.status))
}

/// The exit status for a command's result. An error is reported.
pub(super) fn exit_code(result: Result<u8, NotStarted>) -> ExitCode {
    match result {
        Ok(status) => ExitCode::from(status),
        Err(NotStarted { error, status }) => {
            warn(&error.to_string());
            ExitCode::from(status)
        }
    }
}
