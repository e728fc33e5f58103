//! `nexus-fuse job`: the subcommands that submit, inspect, cancel and repeat jobs.

mod show;
mod spec;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use nexus_client::find::Volume;
use nexus_client::values::ttl;
use nexus_control::calls::{self, Call};
use nexus_errors::error;
use nexus_run::rules::{self, Warnings};
use nexus_services::api::jobs::{JobState, SettingsChange};

use crate::exit::CommandResult;
use crate::output::{Format, check_status, duration, field, report};
use crate::services::MountFlag;

pub(crate) use self::spec::SpecArgs;

/// The exit status of `job wait` when its time is up, as that of timeout(1).
const TIMED_OUT: u8 = 124;
const WAIT_STEP: Duration = Duration::from_secs(5);

const EXAMPLES: &str = "\
Examples:
  nexus-fuse job submit --agent fixer --write /mnt/nexus/app --retries 3 -- ./fix.sh
  nexus-fuse job wait 88
  nexus-fuse job logs 88
  nexus-fuse job rerun 88 --same-context

A job runs confined, on a branch. If its command succeeds, the branch is merged, exactly once.";

const SUBMIT: &str = "\
Examples:
  nexus-fuse job submit --write /mnt/nexus/app -- make docs
  nexus-fuse job submit --agent clerk --context triage.toml --key claim-88 --wait -- ./triage.sh

Without --read, --write or a registered --agent, the job may change the current directory. What it does
outside the volume can happen more than once.";

const WAIT: &str = "\
Examples:
  nexus-fuse job wait 88 --timeout 10m

The exit status is 0 if the job has succeeded, 1 if not, and 124 if the time is up.";

const RERUN: &str = "\
Examples:
  nexus-fuse job rerun 88 --same-context

The copy is a new job, which works on today's files.";

const CONFIG: &str = "\
Examples:
  nexus-fuse job config
  nexus-fuse job config --concurrency 8 --slots 0

Only --slots is a setting of this node. The others apply to all nodes that share the record store.";

/// Submit, inspect, cancel and repeat jobs
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, subcommand_required = true, arg_required_else_help = true)]
pub(crate) struct JobArgs {
    #[command(subcommand)]
    command: JobCommand,
    #[command(flatten)]
    mount: MountFlag,
}

#[derive(Subcommand, Debug, Clone)]
enum JobCommand {
    /// Queue a command
    #[command(after_help = SUBMIT)]
    Submit {
        /// If you have a job with this idempotency key, report that one instead
        #[arg(long)]
        key: Option<String>,
        #[command(flatten)]
        then: Then,
        #[command(flatten)]
        spec: Box<SpecArgs>,
    },
    /// List jobs, newest first
    #[command(after_help = "Examples:\n  nexus-fuse job ls --state dead")]
    Ls {
        /// Only jobs in this state: queued, running, succeeded, dead or cancelled
        #[arg(long)]
        state: Option<JobState>,
        /// The most jobs to list
        #[arg(long, value_name = "N", default_value_t = 50)]
        limit: u64,
        #[command(flatten)]
        format: Format,
    },
    /// Show a job, with its attempts
    #[command(after_help = "Examples:\n  nexus-fuse job show 88")]
    Show(Named),
    /// Print a job's standard output and error
    #[command(after_help = "Examples:\n  nexus-fuse job logs 88 --follow")]
    Logs {
        #[command(flatten)]
        job: Named,
        /// The attempt [default: the latest]
        #[arg(long, value_name = "N")]
        attempt: Option<u64>,
        /// Go on until the attempt ends
        #[arg(long, short, conflicts_with = "json")]
        follow: bool,
    },
    /// Wait for a job to end, and show it
    #[command(after_help = WAIT)]
    Wait {
        #[command(flatten)]
        job: Named,
        /// Give up after this time [default: never]
        #[arg(long, value_name = "DURATION", value_parser = ttl)]
        timeout: Option<u64>,
    },
    /// Take a job out of the queue, or stop it and drop its changes
    #[command(after_help = "Examples:\n  nexus-fuse job cancel 88")]
    Cancel(Named),
    /// Queue a dead or cancelled job again
    #[command(after_help = "Examples:\n  nexus-fuse job retry 88")]
    Retry(Named),
    /// Submit a copy of a job
    #[command(after_help = RERUN)]
    Rerun {
        /// The job's number
        id: u64,
        /// Give the copy the very context and skills of the job's last attempt
        #[arg(long)]
        same_context: bool,
        #[command(flatten)]
        then: Then,
    },
    /// Show or change the scheduler's settings
    #[command(after_help = CONFIG)]
    Config(ConfigArgs),
}

#[derive(Args, Debug, Clone)]
struct Named {
    /// The job's number
    id: u64,
    #[command(flatten)]
    format: Format,
}

/// What follows a submission.
#[derive(Args, Debug, Clone)]
struct Then {
    /// Wait for the job as `job wait` does
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    format: Format,
}

#[derive(Args, Debug, Clone)]
struct ConfigArgs {
    /// How many jobs may run at once, on all nodes and workers. 0 pauses the queue
    #[arg(long, value_name = "N")]
    concurrency: Option<u64>,
    /// How many of them this node's daemon runs itself
    #[arg(long, value_name = "N")]
    slots: Option<u64>,
    /// How long a silent worker keeps its job
    #[arg(long, value_name = "DURATION", value_parser = ttl)]
    lease: Option<u64>,
    /// How many jobs may be queued
    #[arg(long, value_name = "N")]
    max_queued: Option<u64>,
    /// How long a job is kept after it has ended, with its output and context
    #[arg(long, value_name = "DURATION", value_parser = ttl)]
    retention: Option<u64>,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub(super) fn run(args: &JobArgs) -> CommandResult {
    let volume = || args.mount.volume();
    match &args.command {
        JobCommand::Submit { key, then, spec } => {
            let spec = Box::new(spec.spec()?);
            let volume = args.mount.volume_of(spec.rights.scope.write.iter().chain(&spec.rights.scope.read))?;
            let warnings = rules::check(&volume, &spec.rights, true);
            submit(&volume, calls::submit_job(spec, key.clone()), &warnings, then)
        }
        JobCommand::Ls { state, limit, format } => show::list(&volume()?, *state, *limit, *format),
        JobCommand::Show(Named { id, format }) => {
            let job = volume()?.call(calls::show_job(*id, 0))?;
            format.print(&show::describe(&job), &job)
        }
        JobCommand::Logs { job, attempt, follow } => show::logs(&volume()?, job.id, *attempt, *follow, job.format),
        JobCommand::Wait { job, timeout } => wait(&volume()?, job.id, timeout.map(Duration::from_secs), job.format),
        JobCommand::Cancel(Named { id, format }) => {
            let job = volume()?.call(calls::cancel_job(*id))?;
            let done = if job.is_cancelling { "stopping" } else { "cancelled" };
            format.print(&[format!("{done} job {id}")], &job)
        }
        JobCommand::Retry(Named { id, format }) => {
            format.print(&[format!("queued job {id} again")], &volume()?.call(calls::retry_job(*id))?)
        }
        JobCommand::Rerun { id, same_context, then } => {
            submit(&volume()?, calls::rerun_job(*id, *same_context), &Warnings::default(), then)
        }
        JobCommand::Config(config) => configure(&volume()?, config),
    }
}

fn submit(volume: &Volume, call: Call<calls::Submitted>, warnings: &Warnings, then: &Then) -> CommandResult {
    let calls::Submitted { id, is_new } = volume.call(call)?;
    warnings.print();
    if then.wait {
        return wait(volume, id, None, then.format);
    }
    let line = if is_new { format!("queued job {id}") } else { format!("job {id} already has that key") };
    then.format.print(&[line], &serde_json::json!({"id": id, "new": is_new}))
}

fn wait(volume: &Volume, id: u64, timeout: Option<Duration>, format: Format) -> CommandResult {
    let started = Instant::now();
    loop {
        let left = timeout.unwrap_or(Duration::MAX).saturating_sub(started.elapsed());
        let job = volume.call(calls::show_job(id, left.min(WAIT_STEP).as_millis() as u64))?;
        if job.state.has_ended() {
            return format.print(&show::describe(&job), &job).map(|_| check_status(job.state == JobState::Succeeded));
        }
        if left.is_zero() {
            report(&error!(TimedOut, "job {id} is still {}", job.state));
            return Ok(ExitCode::from(TIMED_OUT));
        }
    }
}

fn configure(volume: &Volume, args: &ConfigArgs) -> CommandResult {
    let ConfigArgs { concurrency, slots, lease, max_queued, retention, format } = *args;
    let change = SettingsChange { concurrency, slots, lease_sec: lease, max_queued, retention_sec: retention };
    let settings = volume.call(calls::configure_jobs(change))?;
    let lines = [
        field("concurrency", settings.concurrency),
        field("slots", settings.slots),
        field("lease", duration(settings.lease_sec)),
        field("max queued", settings.max_queued),
        field("retention", duration(settings.retention_sec)),
    ];
    format.print(&lines, &settings)
}
