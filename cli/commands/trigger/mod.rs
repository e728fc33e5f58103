//! `nexus-fuse trigger`: the subcommands that add, list and remove triggers.

use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};
use nexus_client::lookup::absolute;
use nexus_client::values::{ttl, typed_path};
use nexus_control::calls;
use nexus_errors::error;
use nexus_kernel::util::text::printable;
use nexus_run::rules;
use nexus_services::api::triggers::{CronSpec, FileEvent, Missed, TriggerInfo, TriggerOptions, TriggerRequest, When};

use super::job::SpecArgs;
use crate::confined::command_line;
use crate::exit::CommandResult;
use crate::output::{Format, count, table};
use crate::services::{MountFlag, or_dash, time};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse trigger add triage --on closed --path '/mnt/nexus/inbox/*.pdf' -- ./triage.sh
  nexus-fuse trigger ls
  nexus-fuse trigger rm triage

A trigger submits one job for each matching change, or for each run of its schedule.";

const ADD: &str = "\
Examples:
  nexus-fuse trigger add triage --on closed --path '/mnt/nexus/inbox/*.pdf' \\
      --agent clerk --context triage.toml --retries 3 -- ./triage.sh
  nexus-fuse trigger add report --cron '0 6 * * MON-FRI' --timezone Europe/Berlin \\
      --write /mnt/nexus/reports -- ./report.sh

The job finds its file in $NEXUS_EVENT_PATH, or the time of its run in $NEXUS_EVENT_TIME. Without --read,
--write or a registered --agent, it may change the directory before the pattern's first wildcard, or with
--cron the current directory.";

/// Submit jobs when files change, or on a schedule
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, subcommand_required = true, arg_required_else_help = true)]
pub(crate) struct TriggerArgs {
    #[command(subcommand)]
    command: TriggerCommand,
    #[command(flatten)]
    mount: MountFlag,
}

#[derive(Subcommand, Debug, Clone)]
enum TriggerCommand {
    /// Add a trigger
    #[command(after_help = ADD)]
    Add(Box<AddArgs>),
    /// List triggers, with what they have fired and lost
    #[command(after_help = "Examples:\n  nexus-fuse trigger ls --json")]
    Ls {
        #[command(flatten)]
        format: Format,
    },
    /// Remove a trigger. The jobs that it has submitted stay
    #[command(after_help = "Examples:\n  nexus-fuse trigger rm triage")]
    Rm {
        /// The trigger's name
        name: String,
        #[command(flatten)]
        format: Format,
    },
}

#[derive(Args, Debug, Clone)]
#[command(group(ArgGroup::new("when").args(["on", "cron"]).required(true)))]
struct AddArgs {
    /// The trigger's name
    name: String,
    /// Fire when a file is closed, created, deleted or renamed. Takes several, separated by commas
    #[arg(long, value_name = "EVENT", value_delimiter = ',', requires = "path")]
    on: Vec<FileEvent>,
    /// The files to watch. A directory stands for everything below it
    #[arg(long, value_name = "GLOB", value_parser = typed_path(), conflicts_with = "cron")]
    path: Option<PathBuf>,
    /// Fire on this schedule: minute, hour, day of the month, month and day of the week
    #[arg(long, value_name = "EXPR")]
    cron: Option<String>,
    /// The schedule's time zone, such as Europe/Berlin
    #[arg(long, value_name = "ZONE", default_value = "UTC", conflicts_with = "on")]
    timezone: String,
    /// What to do about runs that are more than a minute late: run-once or skip
    #[arg(long, value_name = "RULE", default_value = "run-once", conflicts_with = "on")]
    missed: Missed,
    /// Pass over this name, or this path from the directory before the pattern's first wildcard. Can be repeated
    #[arg(long, value_name = "GLOB", conflicts_with = "cron")]
    exclude: Vec<String>,
    /// Count a file as closed only if it then keeps its name and content for this long, such as 10s
    #[arg(long, value_name = "DURATION", value_parser = ttl, conflicts_with = "cron")]
    settle: Option<u64>,
    /// Run a job again after a conflict without using up a retry, up to this often [default without a number: 100]
    #[arg(long, value_name = "COUNT", num_args = 0..=1, default_missing_value = "100")]
    retry_conflicts: Option<u64>,
    /// Run at most this many of the trigger's jobs at a time
    #[arg(long, value_name = "COUNT")]
    concurrency: Option<std::num::NonZeroU64>,
    #[command(flatten)]
    format: Format,
    #[command(flatten)]
    spec: SpecArgs,
}

/// Runs the command.
pub(super) fn run(args: &TriggerArgs) -> CommandResult {
    match &args.command {
        TriggerCommand::Add(add_args) => add(add_args, &args.mount),
        TriggerCommand::Ls { format } => {
            let triggers = args.mount.volume()?.call(calls::list_triggers())?;
            format.print(&list(&triggers), &triggers)
        }
        TriggerCommand::Rm { name, format } => {
            args.mount.volume()?.send(TriggerRequest::Remove { name: name.clone() })?;
            format.print(&[format!("removed trigger {name}")], &serde_json::json!({"removed": name}))
        }
    }
}

fn add(args: &AddArgs, mount: &MountFlag) -> CommandResult {
    let spec = Box::new(args.spec.spec()?);
    let path = args.path.as_deref().map(absolute).transpose()?;
    let volume = mount.volume_of(path.iter().chain(&spec.rights.scope.write).chain(&spec.rights.scope.read))?;
    let when = match path {
        Some(path) => {
            let text = path
                .0
                .to_str()
                .ok_or_else(|| error!(InvalidInput, "the pattern {} is not UTF-8", printable(&path.0)))?;
            When::Files { on: args.on.clone(), path: text.to_owned() }
        }
        None => {
            let (cron, timezone) = (args.cron.clone().unwrap_or_default(), args.timezone.clone());
            When::Cron(CronSpec { cron, timezone, missed: args.missed })
        }
    };
    let warnings = rules::check(&volume, &spec.rights, true);
    let options = TriggerOptions {
        exclude: args.exclude.clone(),
        settle_sec: args.settle.unwrap_or(0),
        conflict_retries: args.retry_conflicts.unwrap_or(0),
        concurrency: args.concurrency,
    };
    // The audit log shows options only for the request that has them.
    let added = match options == TriggerOptions::default() {
        true => volume.call(calls::add_trigger(args.name.clone(), when, spec))?,
        false => volume.call(calls::add_trigger_with(args.name.clone(), when, spec, options))?,
    };
    warnings.print();
    let next = added.status.next_sec.map(|sec| format!("; its first run is at {}", time(sec)));
    args.format.print(&[format!("added trigger {}{}", added.name, next.unwrap_or_default())], &added)
}

fn list(triggers: &[TriggerInfo]) -> Vec<String> {
    if triggers.is_empty() {
        return vec!["no triggers".to_owned()];
    }
    let row = |trigger: &TriggerInfo| {
        [
            trigger.name.clone(),
            printable(&trigger.when.to_string()).to_string(),
            trigger.runs_as.clone(),
            trigger.status.fired.to_string(),
            or_dash(matches!(trigger.when, When::Files { .. }).then_some(trigger.backlog)),
            or_dash(trigger.status.next_sec.map(time)),
            command_line(&trigger.command),
        ]
    };
    let mut lines = table(["NAME", "WHEN", "RUNS AS", "JOBS", "BACKLOG", "NEXT", "COMMAND"], triggers.iter().map(row));
    for TriggerInfo { name, status, .. } in triggers {
        let losses = [
            (status.gaps, "gap", "in the audit log may have hidden changes"),
            (status.expired, "event", "expired unread"),
            (status.too_deep, "change", "came from too long a chain of triggers"),
        ];
        let losses = losses.into_iter().filter(|(number, ..)| *number > 0);
        lines.extend(losses.map(|(number, noun, what)| format!("{name}: {} {what}", count(number, noun))));
        lines.extend(status.error.as_ref().map(|error| format!("{name} is waiting: {}", printable(error))));
    }
    lines
}
