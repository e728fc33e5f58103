//! `nexus-fuse snapshot auto`: schedules automatic snapshots, or lists the schedules.

use std::path::PathBuf;

use clap::Args;
use nexus::snapshots::Retention;
use nexus_client::values::seconds;
use nexus_control::{ScheduleStatus, ScheduleTimes, SnapshotRequest, calls};
use nexus_run::rules::limit::SizeLimit;

use crate::exit::CommandResult;
use crate::output::{duration, size, table};
use crate::services::or_dash;
use crate::snapshots::zones::warn_of_unscheduled;
use crate::snapshots::{CommonArgs, describe, directory};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse snapshot auto /mnt/nexus/project --every 15m --keep 7d
  nexus-fuse snapshot auto /mnt/nexus/project --every 15m --keep 7d --max-size 10G --keep-at-least 4
  nexus-fuse snapshot auto /mnt/nexus/project --every 1d --keep 90d --add
  nexus-fuse snapshot auto                            # list the schedules
  nexus-fuse snapshot auto /mnt/nexus/project --off

Automatic snapshots serve as a trash: after a mistaken `rm -rf`, find the latest one with
`nexus-fuse snapshot ls`, and bring the files back with `nexus-fuse snapshot restore NAME PATH`.";

/// Take snapshots of a directory at an interval, or list the schedules
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct AutoArgs {
    /// The directory
    dir: Option<PathBuf>,
    /// The interval between snapshots, such as 15m or 1h
    #[arg(long, value_name = "DURATION", value_parser = seconds, requires_all = ["dir", "keep"])]
    every: Option<u64>,
    /// How long each snapshot is kept, such as 12h or 7d
    #[arg(long, value_name = "DURATION", value_parser = seconds, requires = "every")]
    keep: Option<u64>,
    /// Remove the oldest early while together they hold more than this, such as 500M or 10G. The newest always stays
    #[arg(long, value_name = "SIZE", requires = "every")]
    max_size: Option<SizeLimit>,
    /// Keep this many of the newest, whatever --keep and --max-size say
    #[arg(long, value_name = "N", requires = "every")]
    keep_at_least: Option<u32>,
    /// Keep the directory's other schedules, instead of replacing them. Its limits cover the snapshots of all
    #[arg(long, requires = "every", conflicts_with_all = ["max_size", "keep_at_least", "off"])]
    add: bool,
    /// Take no more snapshots. The existing ones still expire
    #[arg(long, requires = "dir", conflicts_with_all = ["every", "keep", "max_size", "keep_at_least"])]
    off: bool,
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs the command. It prints the schedules that are in effect afterwards.
pub(super) fn run(args: &AutoArgs) -> CommandResult {
    let dir = args.dir.as_deref().map(directory).transpose()?;
    let volume = args.common.volume(dir.iter().map(|dir| dir.path.0.as_path()))?;
    let schedule = args.every.zip(args.keep).map(|(every_sec, keep_sec)| ScheduleTimes { every_sec, keep_sec });
    if let Some(dir) = dir.clone().filter(|_| args.off || schedule.is_some()) {
        volume.check_writable()?;
        let retention = Retention {
            max_bytes: args.max_size.and_then(SizeLimit::finite),
            keep_at_least: args.keep_at_least.unwrap_or(0),
        };
        if let Some(schedule) = schedule
            && args.add
        {
            volume.send(SnapshotRequest::AddSchedule { dir, schedule })?;
        } else if let Some(schedule) = schedule
            && retention != Retention::default()
        {
            volume.send(SnapshotRequest::SetScheduleWithRetention { dir, schedule, retention })?;
        } else {
            volume.send(SnapshotRequest::SetSchedule { dir, schedule })?;
        }
    }
    let schedules = volume.call(calls::list_schedules(dir))?;
    warn_of_unscheduled(&volume, &schedules);
    let row = |ScheduleStatus { of, times, max_size_bytes, keep_at_least }: &ScheduleStatus| {
        [
            describe(of),
            duration(times.every_sec),
            duration(times.keep_sec),
            or_dash(max_size_bytes.map(size)),
            or_dash(Some(keep_at_least).filter(|count| **count > 0)),
        ]
    };
    let lines = match schedules.is_empty() {
        true => vec!["no automatic snapshots are scheduled".to_owned()],
        false => table(["DIRECTORY", "EVERY", "KEEP", "MAX SIZE", "AT LEAST"], schedules.iter().map(row)),
    };
    args.common.format.print(&lines, &schedules)
}
