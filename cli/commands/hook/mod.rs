//! `nexus-fuse hook`: the subcommands that add, list, remove and test hooks.

mod add;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use nexus_client::lookup::absolute;
use nexus_client::values::typed_path;
use nexus_control::calls;
use nexus_kernel::util::text::printable;
use nexus_services::api::hooks::{HandlerInfo, HookInfo, HookRequest, TestEvent, TestResult};
use nexus_services::api::{ItemState, Review, ReviewQuery};

use crate::confined::command_line;
use crate::exit::CommandResult;
use crate::output::{Format, check_status, duration, table, warn};
use crate::review;
use crate::services::{MountFlag, or_dash};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse hook add tests --on pre-merge --path /mnt/nexus/app -- cargo test
  nexus-fuse hook add keep-keys --on pre-delete --path '/mnt/nexus/**/*.key' --deny-if true
  nexus-fuse hook test keep-keys /mnt/nexus/app/tls.key
  nexus-fuse hook ls

A guard (pre-*) runs before an operation, and can veto it. An observer runs afterwards, at least once.";

const ADD: &str = "\
Examples:
  nexus-fuse hook add tests --on pre-merge --path /mnt/nexus/app -- cargo test
  nexus-fuse hook add no-exe --on pre-create --path . --principal agent:fixer \\
      --deny-if 'name.endsWith(\".exe\")'
  nexus-fuse hook add scan --on pre-open --path '/mnt/nexus/inbox/*.pdf' --timeout 30s -- ./scan.sh
  nexus-fuse hook add notify --on closed --path /mnt/nexus/reports --webhook https://example.com/in

A rule can use op, principal, path, name, target, source, branch, detail, kind, size, mode, read, write
and changes. A command gets the event as JSON on standard input, and vetoes with a status other than 0.
It starts in the directory of --path, and may read that.";

const ADOPT: &str = "\
Examples:
  nexus-fuse hook adopt tests

Its command then runs with your rights, and its webhook is called again. Look at `hook ls` first.";

const TEST: &str = "\
Examples:
  nexus-fuse hook test keep-keys /mnt/nexus/app/tls.key --principal agent:fixer

The handler really runs, but the operation does not happen. The exit status is 1 after a veto or failure.";

/// Guard and observe file operations and merges
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, subcommand_required = true, arg_required_else_help = true)]
pub(crate) struct HookArgs {
    #[command(subcommand)]
    command: HookCommand,
    #[command(flatten)]
    mount: MountFlag,
}

#[derive(Subcommand, Debug, Clone)]
enum HookCommand {
    /// Add a hook
    #[command(after_help = ADD)]
    Add(Box<add::AddArgs>),
    /// List hooks, in the order in which they run
    #[command(after_help = "Examples:\n  nexus-fuse hook ls --json")]
    Ls {
        #[command(flatten)]
        format: Format,
    },
    /// Remove a hook
    #[command(after_help = "Examples:\n  nexus-fuse hook rm tests")]
    Rm {
        /// The hook's name
        name: String,
        #[command(flatten)]
        format: Format,
    },
    /// Make a hook yours, so that it runs again after its adder has left. For admins
    #[command(after_help = ADOPT)]
    Adopt {
        /// The hook's name
        name: String,
        #[command(flatten)]
        format: Format,
    },
    /// Run a hook on a made-up event, and show its verdict
    #[command(after_help = TEST)]
    Test(TestArgs),
}

#[derive(Args, Debug, Clone)]
struct TestArgs {
    /// The hook's name
    name: String,
    /// The event's path, which need not exist [default: the hook's, up to its first wildcard]
    #[arg(value_parser = typed_path())]
    path: Option<PathBuf>,
    /// The new path of a rename
    #[arg(long, value_name = "PATH", value_parser = typed_path())]
    target: Option<PathBuf>,
    /// The user or agent that acts [default: you]
    #[arg(long)]
    principal: Option<String>,
    /// The operation, such as mkdir or truncate [default: the phase's most common one]
    #[arg(long)]
    op: Option<String>,
    /// The open is for writing
    #[arg(long)]
    write: bool,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub(super) fn run(args: &HookArgs) -> CommandResult {
    match &args.command {
        HookCommand::Add(add) => add::run(&args.mount, add),
        HookCommand::Ls { format } => {
            let volume = args.mount.volume()?;
            let hooks = volume.call(calls::list_hooks())?;
            let mut lines = list(&hooks);
            let is_active = |name: &str| hooks.iter().any(|hook| hook.name == name && hook.inactive.is_none());
            for item in review::ask::<Review>(&volume, ReviewQuery::Rules)?.items {
                if item.kind == "hook" && item.state != ItemState::InForce && is_active(&item.name) {
                    lines.push(printable(&item.message).to_string());
                }
            }
            format.print(&lines, &hooks)
        }
        HookCommand::Rm { name, format } => {
            args.mount.volume()?.send(HookRequest::Remove { name: name.clone() })?;
            format.print(&[format!("removed hook {name}")], &serde_json::json!({"removed": name}))
        }
        HookCommand::Adopt { name, format } => {
            let volume = args.mount.volume()?;
            volume.send(HookRequest::Adopt { name: name.clone() })?;
            warn_if_inactive(volume.call(calls::list_hooks())?.iter().find(|hook| hook.name == *name));
            format.print(&[format!("adopted hook {name}")], &serde_json::json!({"adopted": name}))
        }
        HookCommand::Test(given) => test(&args.mount, given),
    }
}

fn warn_if_inactive(hook: Option<&HookInfo>) {
    if let Some(HookInfo { name, inactive: Some(reason), .. }) = hook {
        warn(&format!("hook {name} does not run: {reason}"));
    }
}

fn list(hooks: &[HookInfo]) -> Vec<String> {
    let row = |hook: &HookInfo| {
        let handler = match &hook.handler {
            HandlerInfo::Rule { deny_if } => format!("deny if {}", printable(deny_if)),
            HandlerInfo::Command { argv, .. } => command_line(argv),
            HandlerInfo::Webhook { origin } => format!("webhook {origin}"),
        };
        [
            hook.name.clone(),
            hook.phase.to_string(),
            printable(&hook.path).to_string(),
            or_dash(Some(hook.principals.join(","))),
            hook.priority.to_string(),
            duration(hook.timeout_sec),
            hook.added_by.clone(),
            handler,
        ]
    };
    let header = ["NAME", "ON", "PATH", "PRINCIPALS", "PRIORITY", "TIMEOUT", "ADDED BY", "HANDLER"];
    let mut lines = table(header, hooks.iter().map(row));
    for HookInfo { name, inactive, observer, .. } in hooks {
        lines.extend(inactive.iter().map(|reason| format!("{name} is inactive: {reason}")));
        if let Some(status) = observer.as_ref().filter(|status| status.backlog > 0 || status.failures > 0) {
            let last = status.last_error.as_ref().map(|error| format!("; last error: {}", printable(error)));
            let (backlog, failures) = (status.backlog, status.failures);
            lines.push(format!("{name}: backlog {backlog}, failures {failures}{}", last.unwrap_or_default()));
        }
    }
    lines
}

fn test(mount: &MountFlag, args: &TestArgs) -> CommandResult {
    let resolve = |path: &Option<PathBuf>| path.as_deref().map(absolute).transpose();
    let path = resolve(&args.path)?;
    let target = resolve(&args.target)?;
    let volume = mount.volume_of(path.iter().chain(&target))?;
    let event = TestEvent { path, target, principal: args.principal.clone(), op: args.op.clone(), write: args.write };
    let result = volume.call(calls::test_hook(args.name.clone(), Box::new(event)))?;
    let TestResult { phase, allowed, reason, matches } = &result;
    let words = if phase.is_guard() { ("allowed", "denied") } else { ("succeeded", "failed") };
    let mut lines = vec![if *allowed { words.0 } else { words.1 }.to_owned()];
    lines.extend(reason.iter().flat_map(|reason| reason.lines()).map(|line| format!("  {}", printable(line))));
    lines.extend(
        (!matches).then(|| "the hook's path or principals do not match this event, so it would not run".into()),
    );
    args.format.print(&lines, &result).map(|_| check_status(*allowed))
}
