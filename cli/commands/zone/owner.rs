//! `nexus-fuse zone owner`: chooses the local user who owns a zone's files, and notices when that is needed.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use clap::Args;
use nexus::config::input;
use nexus::zones::Account;
use nexus_client::connect;
use nexus_control::{ZoneRequest, calls};
use nexus_errors::{CodedResult, ErrorCode, OrCode, error};
use nexus_mount::mounting::{Liveness, probe};
use nix::unistd::{Group, User, geteuid};
use serde_json::json;

use super::common::{Outcome, ZoneSelector};
use crate::exit::CommandResult;
use crate::output::shell_word;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone owner project               # print this member's choice
  nexus-fuse zone owner project --set bob     # bob, and his primary group
  nexus-fuse zone owner project --set 1001:100
  nexus-fuse zone owner project --reset

On this machine, the user takes the place of whoever owns the zone's top directory. That owner's
files are the user's here, and the user's new files are that owner's on the other members. No file
is changed, and no quorum is needed. Setuid and setgid programs, file capabilities and device nodes
in the zone then have no effect here.";

/// Show or choose the user who owns the files on this machine
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct OwnerArgs {
    #[command(flatten)]
    selector: ZoneSelector,
    /// The local user who takes the place of the zone's owner
    #[arg(long, value_name = "USER[:GROUP]", value_parser = parse_account)]
    set: Option<Account>,
    /// Follow only the zone's --ids again
    #[arg(long, conflicts_with = "set")]
    reset: bool,
}

/// Runs the command.
pub(super) fn run(args: &OwnerArgs) -> CommandResult {
    args.selector.run("asking the daemon", |target, zone| {
        if args.set.is_some() || args.reset {
            target.send(|name| ZoneRequest::SetOwner { name, owner: args.set })?;
        }
        let owner = target.call(calls::zone_owner)?;
        let message = match owner {
            Some(owner) => format!("zone {zone}: {}", describe_owner(owner)),
            None => format!("zone {zone}: no owner is chosen on this machine, so the zone's --ids apply"),
        };
        Ok(Outcome::message(zone, message).with("owner", json!(owner)))
    })
}

/// A member's choice, in words.
pub(super) fn describe_owner(Account { uid, gid }: Account) -> String {
    format!("on this machine, user {uid} and group {gid} take the owner's place")
}

/// Parses `USER[:GROUP]`. The default group is the user's primary one, or has the number of a user without an account.
pub(crate) fn parse_account(text: &str) -> CodedResult<Account> {
    let (user, group) = match text.split_once(':') {
        Some((user, group)) => (user, Some(group)),
        None => (text, None),
    };
    let uid = match User::from_name(user) {
        Ok(Some(found)) => found.uid.as_raw(),
        _ => input::user_id(user).map_err(|_| error!(InvalidInput, "this machine has no such user"))?,
    };
    let gid = match group {
        Some(group) => match Group::from_name(group) {
            Ok(Some(found)) => found.gid.as_raw(),
            _ => input::group_id(group).map_err(|_| error!(InvalidInput, "this machine has no such group"))?,
        },
        None => User::from_uid(uid.into()).or_code(ErrorCode::Unavailable)?.map_or(uid, |found| found.gid.as_raw()),
    };
    Ok(Account { uid, gid })
}

/// A zone's files belong to somebody other than the person at this machine.
pub(crate) struct OwnerMismatch {
    pub problem: String,
    pub fix: String,
}

impl OwnerMismatch {
    /// Compares the owner of the zone at `path` with the user who runs this command, also through sudo.
    pub(crate) fn at(path: &Path) -> Option<OwnerMismatch> {
        if connect::has_server() || !matches!(probe(path), Liveness::Alive) {
            return None;
        }
        let owner = path.metadata().ok()?.uid();
        let caller = match std::env::var("SUDO_UID") {
            Ok(uid) if geteuid().is_root() => uid.parse().ok()?,
            _ => geteuid().as_raw(),
        };
        // Root may act for any user of this machine.
        if caller == owner || caller == 0 && name_of(owner).is_some() {
            return None;
        }
        let (who, user) = match caller {
            0 => ("who has no account here".to_owned(), "USER".to_owned()),
            _ => (format!("but you are {caller}"), name_of(caller).unwrap_or_else(|| caller.to_string())),
        };
        Some(OwnerMismatch {
            problem: format!(
                "{} belongs to user id {owner}, {who}: writes may be denied, and git reports dubious ownership",
                path.display()
            ),
            fix: format!(
                "to take that owner's place on this machine, run `nexus-fuse zone owner {} --set {}` as the user who \
                 mounted the volume",
                shell_word(&*path.to_string_lossy()),
                shell_word(&*user)
            ),
        })
    }
}

fn name_of(uid: u32) -> Option<String> {
    Some(User::from_uid(uid.into()).ok()??.name)
}
