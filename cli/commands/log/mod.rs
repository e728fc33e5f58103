//! `nexus-fuse log`: prints, follows, summarises, verifies and configures the audit log.

mod changes;
mod line;
mod read;
mod summary;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use clap::builder::PossibleValuesParser;
use clap::{ArgGroup, Args};
use nexus::config::input;
use nexus_client::find::Volume;
use nexus_client::lookup::absolute;
use nexus_client::values::{agent_name, ttl};
use nexus_control::calls;
use nexus_errors::{CodedResult, ErrorCode, OrCode, error};
use nexus_kernel::util::date;
use nexus_kernel::util::text::printable;
use nexus_services::api::{Event, LogFilter};
use read::Reader;

use super::runs::{self, RunName};
use crate::exit::CommandResult;
use crate::output::{Format, check_status, count, duration, field, section, table, warn};
use crate::progress::Progress;
use crate::services::MountFlag;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse log --agent fixer --summary
  nexus-fuse log --path /mnt/nexus/deals --op unlink,rename --since 10m
  nexus-fuse log --user bob --related --op unlink
  nexus-fuse log --run 7 --op connect
  nexus-fuse log --follow --json
  nexus-fuse log --follow --after 1042    # resume after the line that began with 1042
  nexus-fuse log --verify
  nexus-fuse log --retention 90d

Each line has a cursor, the time, the principal, the operation and the path. --json prints one
CloudEvents object per line. `gap` stands for events that were not recorded, and `missed` for events
after the cursor that retention has removed.

The log starts when the event-log service is loaded. Reads through the owner's mounts are not recorded.";

/// Print, follow, summarise or verify the audit log
#[derive(Args, Debug, Clone)]
#[command(
    after_help = EXAMPLES,
    group = ArgGroup::new("reading")
        .args(["agent", "run", "user", "path", "related", "op", "since", "after", "follow", "summary"])
        .multiple(true),
    group = ArgGroup::new("configuring").args(["retention", "spool", "fold_reads", "settings"]).multiple(true).conflicts_with("reading")
)]
pub(crate) struct LogArgs {
    /// Only the events of this agent and its sub-agents
    #[arg(long, value_name = "NAME", value_parser = agent_name)]
    agent: Option<String>,
    /// Only the events of the run with this number, or that of this sandbox
    #[arg(long, value_name = "RUN", conflicts_with_all = ["agent", "user"])]
    run: Option<RunName>,
    /// Only the events of this user, or with `owner`, those of the volume's owner
    #[arg(long, value_name = "NAME", conflicts_with = "agent")]
    user: Option<String>,
    /// Only the events at or below this path, which need not exist any more
    #[arg(long)]
    path: Option<PathBuf>,
    /// With --user, add the events of the user's agents. With --path, add the moves of the directories above it, and the
    /// grants that concern it
    #[arg(long)]
    related: bool,
    /// Only these operations, comma-separated or repeated
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(Event::all_ops()))]
    op: Vec<String>,
    /// Only the events since this long ago, such as 10m, or since a time such as 2026-01-31T09:00:00Z
    #[arg(long, value_name = "TIME", value_parser = |text: &str| parse_since(text, now_sec()))]
    since: Option<i64>,
    /// Start after the event with this cursor
    #[arg(long, value_name = "CURSOR", value_parser = input::count)]
    after: Option<u64>,
    /// Wait for new events. Starts at the end of the log, unless --after or --since is given
    #[arg(short, long)]
    follow: bool,
    /// Count the events, and list the paths that were created, modified, deleted, renamed, read or denied
    #[arg(long, conflicts_with = "follow")]
    summary: bool,
    /// Check the hash chains and print their heads. The exit status is 1 if the log is damaged
    #[arg(long, conflicts_with_all = ["reading", "configuring"])]
    verify: bool,
    /// Set how long events are kept
    #[arg(long, value_name = "DURATION", value_parser = ttl)]
    retention: Option<u64>,
    /// Set how many events of a zone may wait for the record store before views refuse changes
    #[arg(long, value_name = "EVENTS", value_parser = input::count)]
    spool: Option<u64>,
    /// Record one event for all of a view's opens of a file for reading within this time. 0, the default, records each
    #[arg(long, value_name = "DURATION", value_parser = input::seconds)]
    fold_reads: Option<u64>,
    /// Print these settings
    #[arg(long)]
    settings: bool,
    #[command(flatten)]
    mount: MountFlag,
    #[command(flatten)]
    format: Format,
}

impl LogArgs {
    fn filter(&self) -> CodedResult<LogFilter> {
        let user = self.user.as_deref().map(|name| match name {
            "owner" => name.to_owned(),
            _ => format!("user:{}", name.strip_prefix("user:").unwrap_or(name)),
        });
        Ok(LogFilter {
            principal: self.agent.as_ref().map(|name| format!("agent:{name}")).or(user),
            path: self.path.as_deref().map(absolute).transpose()?,
            ops: self.op.clone(),
            since_sec: self.since,
            related: self.related,
        })
    }

    /// Says what the filters leave out, although their reader may well be looking for it.
    fn warn_of_omissions(&self) {
        if self.related || self.format.json {
            return;
        }
        if self.user.is_some() {
            warn("--user leaves out what the user's agents did: --related includes that");
        }
        if self.path.is_some() && self.run.is_none() {
            warn("--path leaves out grants, and renames of the directories above it: --related includes them");
        }
    }
}

/// Runs the command.
pub(super) fn run(args: &LogArgs) -> CommandResult {
    let filter = args.filter()?;
    let located =
        args.run.as_ref().map(|run| run.locate(filter.path.as_ref().map(|path| path.0.as_path()))).transpose()?;
    let run = located.as_ref().map(runs::status).transpose()?;
    let volume = located.map_or_else(|| args.mount.volume_of(&filter.path), |located| Ok(located.volume))?;
    if args.verify {
        return verify(&volume, args.format);
    }
    if args.settings || args.retention.or(args.spool).or(args.fold_reads).is_some() {
        return configure(&volume, args);
    }
    let mut reader = Reader { volume, filter, after: args.after, generation: None };
    if let Some(run) = run {
        reader.filter.principal = Some(format!("agent:{}", run.agent));
        reader.after = args.after.or(run.points.first().map(|start| start.after_event));
        reader.generation = Some(run.generation);
        if run.agent.is_empty() {
            return Err(error!(InvalidInput, "{} is an undo or merge, which has no log of its own", run.number)
                .hint(format!("`nexus-fuse diff --run {}` shows it", run.number)));
        }
    }
    args.warn_of_omissions();
    if args.summary {
        return reader.summarise(args.format);
    }
    if args.follow && reader.after.is_none() && args.since.is_none() {
        reader.skip_to_end()?;
    }
    reader.print(args.follow, args.format)
}

fn verify(volume: &Volume, format: Format) -> CommandResult {
    let result = Progress::during("verifying the log", || volume.call(calls::verify_log()))?;
    let (events, mut lines) = (count(result.events, "event"), result.problems.clone());
    lines.push(match result.problems.len() {
        0 => format!("verified {events}: the log is intact"),
        problems => format!("checked {events}: the log is damaged, with {}", count(problems as u64, "problem")),
    });
    let heads = result.heads.iter().map(|head| [head.node.clone(), head.hash.clone()]);
    lines.extend(section(table(["NODE", "HEAD"], heads)));
    format.print(&lines, &result).map(|_| check_status(result.problems.is_empty()))
}

fn configure(volume: &Volume, args: &LogArgs) -> CommandResult {
    let fold_reads_sec = volume.call(calls::fold_reads(args.fold_reads))?;
    let log = volume.call(calls::configure_log(args.retention, args.spool))?;
    let mut lines =
        vec![field("Retention", duration(log.retention_sec)), field("Spool", count(log.spool_events, "event"))];
    lines.extend((fold_reads_sec > 0).then(|| field("Fold reads", duration(fold_reads_sec))));
    args.format.print(&lines, &Settings { log, fold_reads_sec })
}

#[derive(serde::Serialize)]
struct Settings {
    #[serde(flatten)]
    log: nexus_services::api::LogSettings,
    fold_reads_sec: u64,
}

/// Parses a time, or a duration before `now_sec`, into seconds since 1970.
fn parse_since(text: &str, now_sec: i64) -> CodedResult<i64> {
    let text = input::clean(text);
    // No duration has a hyphen, and every date has.
    if !text.contains('-') {
        return Ok(now_sec
            .saturating_sub_unsigned(input::duration_with_unit(text).or_code(ErrorCode::InvalidInput)?.as_secs()));
    }
    date::parse(text).map(|time| time.sec).ok_or_else(|| {
        error!(
            InvalidInput,
            "invalid time {}: expected a date, time and offset, such as 2026-01-31T09:00:00Z",
            printable(text)
        )
    })
}

fn now_sec() -> i64 {
    std::time::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs().cast_signed())
}
