//! `nexus-fuse zone restore`: brings a zone back from the trash, from a kept backup, or from its store.

use std::path::PathBuf;

use clap::Args;
use nexus_control::StorePlace;
use nexus_control::calls::{self, Call, RestoredZone};
use nexus_errors::{CodedResult, error};
use serde_json::json;

use super::{ZoneAndPath, on_empty_directory};
use crate::backup_args::{AT_HELP, parse_time_ms};
use crate::commands::restore::takeover_notice;
use crate::commands::zone::backup::time;
use crate::commands::zone::common::{Outcome, Target, volume_of};
use crate::commands::zone::damage::lost;
use crate::commands::zone::store::show::stores_of;
use crate::commands::zone::store::{StoreFlags, url_in};
use crate::exit::CommandResult;
use crate::output::{check_status, warn};
use crate::progress::Progress;
use crate::snapshots::zones::warn_of_schedules_above;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone ls --trash
  nexus-fuse zone restore notes /mnt/nexus/notes
  nexus-fuse zone backup --kept
  nexus-fuse zone restore notes /mnt/nexus/notes --from-backup    # after `zone destroy`
  nexus-fuse zone restore s3://team/data --list                   # the backups in a zone's store
  nexus-fuse zone restore s3://team/data /mnt/nexus/data --at 2h

With the URL of a zone's store, it makes a new zone whose only member is this node. That zone takes
the store over: if the old one still runs, it is fenced, and can no longer upload or back up, until
`zone store ZONE --claim` there. To only read a backup, use `nexus-fuse mount DIR --from URL`.
The exit status is 1 if the zone is restored but some of its content cannot be read.";

const USAGE: &str = "nexus-fuse zone restore [OPTIONS] [ZONE] <PATH>
       nexus-fuse zone restore [OPTIONS] <URL> <PATH|--list>";

/// Bring a zone back from the trash, a backup or its store
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, override_usage = USAGE)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    placement: ZoneAndPath,
    /// Make a new zone, with this node as its only member, from the kept backup of ZONE
    #[arg(long, requires = "second")]
    from_backup: bool,
    /// List the backups in the store at URL, and change nothing
    #[arg(long, conflicts_with_all = ["second", "at", "from_backup"])]
    list: bool,
    #[arg(long, help = AT_HELP, value_name = "TIME", value_parser = parse_time, conflicts_with = "from_backup")]
    at: Option<i64>,
    /// The volume whose daemon reads the store [default: that of PATH, else the nearest mount]
    #[arg(long, value_name = "VOLUME")]
    mount: Option<PathBuf>,
    #[command(flatten)]
    flags: StoreFlags,
}

impl RestoreArgs {
    /// The directory to mount the zone on.
    pub(crate) fn directory(&self) -> Option<&PathBuf> {
        if self.list { None } else { Some(self.placement.directory()) }
    }
}

/// Runs the command.
pub(crate) fn run(args: &RestoreArgs) -> CommandResult {
    const URL_HINT: &str = "give the store's URL, such as s3://BUCKET/PREFIX or file:///PATH, in place of the zone";
    let first = &args.placement.first;
    if args.from_backup {
        args.flags.check_unused("leave out --from-backup, and give the store's URL in place of the zone")?;
        return restore(args, |inode| calls::restore_zone_backup(first.to_string_lossy().into_owned(), inode));
    }
    let Some(url) = url_in(first)? else {
        if args.list || args.at.is_some() {
            return Err(error!(InvalidInput, "--list and --at need a store").hint(URL_HINT));
        }
        args.flags.check_unused(URL_HINT)?;
        return args.placement.mount(true);
    };
    let place = args.flags.to_place(&url)?;
    if args.list {
        return list(args, place);
    }
    if args.placement.second.is_none() {
        return Err(error!(InvalidInput, "give an empty directory after the store's URL, or --list"));
    }
    let _ = restore(args, |inode| calls::restore_from_store(place, args.at, inode))?;
    warn(&takeover_notice("zone", &url, "zone store ZONE --claim"));
    let target = Target::find(Some(args.placement.directory()), None)?;
    let problem = stores_of(&target.volume)?.remove(&target.zone.id).and_then(|store| store.problem);
    if let Some(problem) = &problem {
        warn(problem);
    }
    Ok(check_status(problem.is_none() && lost::fetch(&target)?.is_empty()))
}

/// Sends the request that `call` makes from the directory's inode number, and prints the outcome.
fn restore(args: &RestoreArgs, call: impl FnOnce(u64) -> Call<RestoredZone>) -> CommandResult {
    let outcome = on_empty_directory(args.placement.directory(), |volume, path, inode| {
        let before = crate::review::Before::note(volume);
        let RestoredZone { name, id, taken, notes } =
            Progress::during("restoring the zone", || volume.call(call(inode)))?;
        for note in &notes {
            warn(note);
        }
        before.report();
        warn_of_schedules_above(volume, path);
        let as_of = taken.map(|taken| format!(" as of {}", time(taken))).unwrap_or_default();
        let outcome =
            Outcome::message(&name, format!("zone {name} is restored{as_of}, and mounted at {}", path.display()));
        Ok(outcome.with("path", path.to_string_lossy()).with("id", id).with("taken", taken).with("notes", notes))
    })?;
    outcome.print(args.placement.format)
}

fn list(args: &RestoreArgs, place: StorePlace) -> CommandResult {
    let volume = volume_of(args.mount.as_deref())?;
    let backups = Progress::during("listing the backups", || volume.call(calls::store_backups(place)))?;
    // Scripts take each line for a time.
    for flaw in &backups.flaws {
        crate::output::warn(&format!("the backup of {} is not complete: {}", time(flaw.time), flaw.state));
    }
    let lines: Vec<String> = backups.times.iter().copied().map(time).collect();
    args.placement.format.print(&lines, &json!({ "backups": backups.times, "flaws": backups.flaws }))
}

/// Parses a time or an age into Unix seconds.
fn parse_time(text: &str) -> CodedResult<i64> {
    Ok(parse_time_ms(text)?.div_euclid(1000))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listed_time_selects_its_backup_as_text_and_as_json() {
        assert_eq!(parse_time(&time(1_800_000_000)), Ok(1_800_000_000));
        assert_eq!(parse_time("@1800000000"), Ok(1_800_000_000));
        for wrong in ["", "@", "@x", "1800000000", "2026-01-31"] {
            assert!(parse_time(wrong).is_err(), "{wrong}");
        }
    }
}
