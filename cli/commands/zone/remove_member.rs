//! `nexus-fuse zone remove-member`: removes a member, even if it is down.

mod nested;

use clap::Args;
use nexus_control::ZoneRequest;
use nexus_errors::{CodedResult, ErrorCode};

use self::nested::Node;
use super::common::{MemberSelector, Outcome, Target};
use super::damage::lost::after_removal;
use crate::exit::CommandResult;
use crate::output::{check_status, warn};
use crate::progress::Progress;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone remove-member project bob
  nexus-fuse zone remove-member project bob --nested

The member's certificate is rejected from then on, and unused invitations are revoked. A quorum of
the remaining members must be reachable.

A zone that is mounted inside this one has members of its own. The command names those that the node is
still in, and those that it cannot check. With --nested, it fails if any such zone is left.";

/// Remove a member, even if it is down
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, override_usage = "nexus-fuse zone remove-member [OPTIONS] [ZONE] <MEMBER>")]
pub(crate) struct RemoveMemberArgs {
    #[command(flatten)]
    selector: MemberSelector,
    /// Also remove the node from the zones that are mounted inside this one, at any depth
    #[arg(long)]
    nested: bool,
}

/// Runs the command.
pub(super) fn run(args: &RemoveMemberArgs) -> CommandResult {
    let (target, member) = args.selector.find()?;
    // Once it is removed, the zone no longer knows which node it was.
    let node = Node::identify(&target, &member)?;
    // The outer zone goes first, since its members can join the open zones inside it.
    let removed = Progress::during("removing the member", || remove(&target, &member));
    if removed.as_ref().is_err_and(|error| error.code() == ErrorCode::Unavailable) {
        // The removal may still complete, and then this command cannot be repeated.
        node.nested_zones().warn();
    }
    let removal = removed?;
    let mut nested = Progress::during("checking the nested zones", || node.nested_zones());
    if args.nested {
        Progress::during("removing it from the nested zones", || nested.remove_all(remove));
    }
    let mut lines = Vec::new();
    let mut is_whole = true;
    for done in std::iter::once(&removal).chain(nested.removals()) {
        lines.push(done.outcome.line.clone());
        lines.extend_from_slice(&done.notes);
        is_whole &= done.is_whole;
    }
    let json = removal.outcome.with("nested", nested.to_json()).json;
    let _ = args.selector.common.format.print(&lines, &json)?;
    nested.warn();
    if args.nested {
        nested.check_none_left()?;
    }
    Ok(check_status(is_whole))
}

/// A member's removal from one zone.
struct Removal {
    outcome: Outcome,
    /// The files that are left without a copy, and how to save them.
    notes: Vec<String>,
    /// `false` if the zone has lost content, or that could not be checked.
    is_whole: bool,
}

/// Removes a member from one zone.
fn remove(target: &Target, member: &str) -> CodedResult<Removal> {
    target.send(|name| ZoneRequest::RemoveMember { name, member: member.to_owned() })?;
    super::store::warn_if_inaccessible(target);
    let zone = &target.zone.name;
    let message = format!("removed {member} from zone {zone}; unused invitations are revoked");
    let outcome = Outcome::message(zone, message).with("member", member).with("id", target.zone.id.as_str());
    Ok(match after_removal(target, member) {
        Ok(lost) => Removal { outcome: outcome.with("files", lost.files), notes: lost.lines, is_whole: !lost.has_lost },
        // The member is removed all the same.
        Err(error) => {
            warn(&format!("cannot check whether {member} had the last copy of a file in zone {zone}: {error}"));
            Removal { outcome, notes: Vec::new(), is_whole: false }
        }
    })
}
