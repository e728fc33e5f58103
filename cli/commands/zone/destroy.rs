//! `nexus-fuse zone destroy`: deletes a zone permanently, on all members or only on this node.

use std::path::{Path, PathBuf};

use clap::Args;
use nexus::zones::KEEP_TIME;
use nexus_control::calls;
use nexus_errors::error;

use super::backup::time;
use super::common::{CommonArgs, Outcome};
use super::store::show::{address, stores_of};
use crate::exit::CommandResult;
use crate::output::shell_word;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone destroy notes --yes           # on all members; needs a quorum
  nexus-fuse zone destroy notes --here --yes    # only this node's copy

This deletes all files in the zone. Only a backup can bring them back: each member that backs the zone
up keeps its last backup for 7 days (see `zone backup`). A zone's own store remains, with its backups.

--here also works for a zone that cannot be opened or has lost its quorum. The other members then keep
their copies, and see this node as unreachable. It says if it may have deleted the last copy of any
content. `zone audit` shows who destroyed what, and when.";

/// Delete a zone permanently, on all members or only on this node
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct DestroyArgs {
    /// The zone: its name, an id prefix, or its mount point. Required with --yes
    zone: Option<PathBuf>,
    /// Delete only this node's copy
    #[arg(long)]
    here: bool,
    /// Confirm the deletion
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs the command.
pub(super) fn run(args: &DestroyArgs) -> CommandResult {
    args.common.run(args.zone.as_deref(), "deleting the zone", |target, zone| {
        // A path below the zone's root looks like a request to delete only that, and a missing name may be an empty
        // shell variable.
        let is_root = |word: &Path, place: &PathBuf| word.canonicalize().is_ok_and(|path| path == *place);
        let is_explicit =
            args.zone.as_ref().is_some_and(|word| target.place.as_ref().is_none_or(|at| is_root(word, at)));
        let here = args.here;
        if !args.yes || !is_explicit {
            let (scope, flag) = if here { ("this node", " --here") } else { ("all its members", "") };
            let confirm = if is_explicit {
                "add --yes".to_owned()
            } else {
                format!("give the zone's name: `nexus-fuse zone destroy {}{flag} --yes`", target.key)
            };
            let last_copies = if here { " Unlike `zone leave`, it also deletes the last copy of a file." } else { "" };
            return Err(error!(
                InvalidInput,
                "this would permanently delete all files of zone {zone} on {scope}, also those in its snapshots and \
                 branches.{last_copies} To confirm, {confirm}"
            ));
        }
        let user = rustix::process::getuid().as_raw();
        let store = stores_of(&target.volume)?.remove(&target.zone.id);
        let result = target.call(|name| calls::destroy_zone(name, here, user))?;
        let mut message = format!("zone {zone}: {result}");
        // The zone is destroyed, so a failure must not hide that.
        let kept = target.volume.call(calls::kept_backups()).unwrap_or_default();
        let expires = kept.iter().rfind(|kept| kept.id == target.zone.id).map(|kept| kept.expires);
        if let Some(expires) = expires {
            message.push_str(&format!(
                ". Its last backup, if one was made, is kept for {} days, until {}: `nexus-fuse zone restore {} PATH \
                 --from-backup` restores it, without the changes since that backup",
                KEEP_TIME.as_secs() / (24 * 3600),
                time(expires),
                shell_word(zone)
            ));
        }
        if let Some(store) = &store {
            message.push_str(&format!(". Its store {} remains", address(store)));
            if !here {
                message.push_str(" until you delete it: `nexus-fuse zone restore URL --list` shows its backups");
            }
        }
        let mut outcome = Outcome::message(zone, message);
        if let Some(store) = store {
            outcome = outcome.with("store", serde_json::json!(store));
        }
        Ok(match expires {
            Some(expires) => outcome.with("backup_expires", expires),
            None => outcome,
        })
    })
}
