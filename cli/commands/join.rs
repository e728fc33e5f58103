//! `nexus-fuse join`: joins a zone that another machine shares.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use nexus::zones::{Account, Invite, ZoneMode};
use nexus_client::{find, lookup, rooted};
use nexus_control::{Request, SharedZoneStatus, ZoneRequest, calls};
use nexus_errors::{CodedResult, Context, ErrorCode, OrCode, error};
use nexus_kernel::util::text::printable;
use nexus_kernel::{Clock, SystemClock};

use super::zone::store::JoinStoreFlags;
use super::zone::{Outcome, OwnerMismatch, Target, check_on_mount, on_empty_directory, parse_account, volume_of};
use crate::exit::CommandResult;
use crate::output::{Format, shell_word, size, warn};
use crate::progress::Progress;
use crate::services::{Occasion, warn_of_unshared_rights};
use crate::snapshots::zones::warn_of_schedules_above;

/// How long `join` waits for a member of an eventual zone to be ready to go offline.
const PREPARE_SECS: u64 = 30;

const EXAMPLES: &str = "\
Examples:
  mkdir -p /mnt/nexus/work/project
  nexus-fuse join nexus://10.0.0.1:7420/join/... /mnt/nexus/work/project
  sudo nexus-fuse join nexus://... /mnt/nexus/app --owner $USER    # the files are yours here
  nexus-fuse join /mnt/nexus/work/project/plans               # an open zone inside that one
  nexus-fuse join nexus://10.0.0.1:7420/plans/2026 /mnt/nexus/2026
  nexus-fuse join --witness nexus://10.0.0.1:7420/join/...    # votes, but stores no files

An invitation works once, for one node; `nexus-fuse zone invite` creates another. This node may be
behind NAT, as long as one member accepts connections from all the others.

The command waits for as long as the copying makes progress. If you interrupt it, the daemon goes on
and mounts the zone. Repeat the command, with the same invitation, to wait for that.

nexus://HOST:PORT/PATH needs no invitation if this node and that one are members of the same zone.
PATH starts at that zone's root and leads through open zones (`zone open`), all of which are joined.

If the zone has a store, the daemon uses it with its own credentials, provided that its endpoint is
the provider's default, one that the daemon already uses, or given with --endpoint. Otherwise this
member reads and writes through the others. If store options are given and fail, the node stays a
member, and the exit status is 1.

A witness lets two other members keep a quorum while one of them is down. It stores the zone's log,
but no files, and is not mounted.";

/// Join a zone that another machine shares
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct JoinArgs {
    /// The invitation from `share` or `zone invite` (or nexus://HOST:PORT/PATH), and an empty directory in a mounted
    /// volume, created if missing. For an open zone inside another zone, its directory alone is enough
    #[arg(value_names = ["INVITATION", "DIRECTORY"], num_args = 1.., required = true)]
    places: Vec<PathBuf>,
    /// Join as a witness, which votes but stores no files. Takes only an invitation
    #[arg(long)]
    witness: bool,
    /// The local user who takes the place of the zone's owner (see `zone owner`)
    #[arg(long, value_name = "USER[:GROUP]", value_parser = parse_account, conflicts_with = "witness")]
    owner: Option<Account>,
    /// The volume that joins [default: that of the directory, else the only mount]
    #[arg(long, value_name = "VOLUME")]
    mount: Option<PathBuf>,
    #[command(flatten)]
    format: Format,
    #[command(flatten)]
    store: JoinStoreFlags,
}

impl JoinArgs {
    /// The directory to mount the zone on. The last word is none if it is the invitation, which errors must not repeat.
    pub(super) fn directory(&self) -> Option<&PathBuf> {
        self.places.last().filter(|last| !self.witness && (self.places.len() > 1 || last.exists()))
    }
}

/// Runs the command.
pub(super) fn run(args: &JoinArgs) -> CommandResult {
    // The shell splits an unquoted invitation where it was wrapped.
    let joined = |words: &[PathBuf]| words.iter().map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ");
    if args.witness {
        if args.store.are_given() {
            return Err(
                error!(InvalidInput, "a witness does not use the zone's store").hint("leave out the store options")
            );
        }
        if args
            .places
            .last()
            .is_some_and(|last| args.places.len() > 1 && last.as_os_str().as_encoded_bytes().contains(&b'/'))
        {
            return Err(error!(InvalidInput, "a witness is not mounted")
                .hint("give only the invitation, and select the volume with --mount"));
        }
        let call = calls::join_as_witness(invitation(&joined(&args.places))?);
        let volume = volume_of(args.mount.as_deref())?;
        let name = Progress::during_or_logged("joining the zone as a witness", || volume.call(call))?;
        return Outcome::message(&name, format!("this node is a witness of zone {name}")).print(args.format);
    }
    let Some((directory, words)) = args.places.split_last() else {
        return Err(error!(InvalidInput, "give an invitation and a directory, or the directory of a zone"));
    };
    if words.is_empty() && !rooted::exists(directory) {
        // An invitation is a secret, so it is not repeated in the error.
        return Err(match Invite::parse_any_age(&directory.to_string_lossy()) {
            Ok(_) => error!(InvalidInput, "give a directory after the invitation")
                .hint("`nexus-fuse join INVITATION DIRECTORY`"),
            Err(_) => {
                error!(NotFound, "{} does not exist", directory.display()).hint("give an invitation and a directory")
            }
        });
    }
    check_on_mount(directory)?;
    let text = joined(words);
    if let Some(outcome) = finished_join(&text, directory) {
        return finish(args, directory, outcome);
    }
    let source = match invitation(&text) {
        _ if words.is_empty() => Source::Invitation(None),
        Ok(invite) => Source::Invitation(Some(invite)),
        Err(error) => path_from_node(text.trim().trim_matches(['"', '\'', '`', '<', '>']))
            .map(|(address, names)| Source::Node { address, names })
            .ok_or(error)?,
    };
    let outcome = on_empty_directory(directory, |volume, path, inode| {
        if let Source::Invitation(Some(invite)) = &source {
            warn_of_lacking_room(volume, invite);
        }
        let call = match source {
            Source::Invitation(invite) => calls::join(invite, inode),
            Source::Node { address, names } => calls::join_by_path(address, names, inode),
        };
        let name = Progress::during_or_logged("joining the zone and copying its metadata", || volume.call(call))?;
        if let Err(error) = prepare_for_offline_work(volume, path) {
            warn(&format!(
                "this node may not be able to work offline yet ({error}): run `nexus-fuse zone sync --wait`"
            ));
        }
        warn_of_schedules_above(volume, path);
        warn_of_unshared_rights(volume, Occasion::Join, path);
        if !args.format.json
            && let Ok(Some(zone)) = zone_at(volume, path)
        {
            advise_zone_of_two(&zone);
            advise_pin(&zone, path);
        }
        Ok(Outcome::mounted(&name, path))
    })?;
    finish(args, directory, outcome)
}

/// Applies this member's own settings, and prints the outcome.
fn finish(args: &JoinArgs, directory: &Path, outcome: Outcome) -> CommandResult {
    if args.owner.is_some() {
        Target::at(directory, None)
            .and_then(|target| target.send(|name| ZoneRequest::SetOwner { name, owner: args.owner }))
            .context("this node has joined, but cannot apply --owner (see `nexus-fuse zone owner`)")?;
    } else if rooted::locate(directory).is_none()
        && let Some(OwnerMismatch { problem, fix }) = OwnerMismatch::at(directory)
    {
        warn(&format!("{problem}; {fix}"));
    }
    args.store.apply(directory, outcome)?.print(args.format)
}

fn warn_of_lacking_room(volume: &find::Volume, invite: &str) {
    // The join itself reports a bad invitation, or a zone that cannot be reached.
    let Ok(space) = volume.call(calls::join_space(invite.to_owned())) else { return };
    if space.needed_bytes > space.room_bytes {
        warn(&format!(
            "the zone's replicas will not fit: this node would get {}, and has room for {}. The rest will have too few \
             copies, and can be read here only while another member is up. Free disk space, add a member, or give the \
             zone a store (`nexus-fuse zone store`)",
            size(space.needed_bytes),
            size(space.room_bytes)
        ));
    }
}

/// Says so if replicas no longer give every member of an eventual zone all content.
fn advise_pin(zone: &SharedZoneStatus, path: &Path) {
    let members = zone.members.iter().filter(|member| !member.witness).count();
    if zone.mode == ZoneMode::Eventual.name() && members > zone.replicas as usize {
        let path = path.to_string_lossy();
        eprintln!(
            "Each file is on {} of the {members} members, and offline a member reads only what it has.",
            zone.replicas
        );
        eprintln!("On each one that must work offline, run `nexus-fuse zone pin {}`", printable(&*shell_word(&*path)));
    }
}

/// Says so if the zone now stops when either of its members does.
fn advise_zone_of_two(zone: &SharedZoneStatus) {
    if zone.members.len() != 2 || zone.mode == ZoneMode::Eventual.name() {
        return;
    }
    let word = shell_word(&*zone.name);
    let name = printable(&*word);
    eprintln!("Zone {name} has two members, and both must be up to change it. To work while one is off, either");
    eprintln!(
        "  add a witness: `nexus-fuse zone invite {name} --witness`, then `nexus-fuse join --witness INVITATION` on a third machine"
    );
    eprintln!("  or let members work offline and merge later: `nexus-fuse zone mode {name} eventual`");
}

fn zone_at(volume: &find::Volume, path: &Path) -> CodedResult<Option<SharedZoneStatus>> {
    Ok(volume.call(calls::list_zones())?.zones.into_iter().find(|zone| zone.places.iter().any(|at| at == path)))
}

/// The result of an earlier join, if the invitation's zone is mounted at `directory` already.
fn finished_join(invitation: &str, directory: &Path) -> Option<Outcome> {
    let id = Invite::parse_any_age(invitation).ok()?.zone.to_string();
    let (volume, path) = lookup::containing_zones(directory).ok()?;
    let zone = volume.call(calls::list_zones()).ok()?.zones.into_iter().find(|zone| zone.id == id)?;
    let votes = zone.members.iter().any(|member| member.here && member.votes);
    (votes && !zone.removed && zone.mounts.contains(&path)).then(|| Outcome::mounted(&zone.name, &path))
}

/// Waits until this node can go offline in the zone at `path`, if that is eventual.
fn prepare_for_offline_work(volume: &find::Volume, path: &Path) -> CodedResult<()> {
    let Some(zone) = zone_at(volume, path)?.filter(|zone| zone.mode == ZoneMode::Eventual.name()) else {
        return Ok(());
    };
    let request = Request::Zone { ask: ZoneRequest::Sync { name: zone.id, wait_ms: PREPARE_SECS * 1000 } };
    let timeout = Duration::from_secs(PREPARE_SECS * 2);
    Progress::during("preparing for offline work", || volume.request(&request, timeout)).map(drop)
}

/// How a zone is joined.
enum Source {
    /// With an invitation, or without one if the directory is the mount point of an open zone.
    Invitation(Option<String>),
    /// By a node's address and a path.
    Node { address: String, names: Vec<String> },
}

/// Validates a pasted invitation, and returns it as it was printed.
fn invitation(pasted: &str) -> CodedResult<String> {
    Invite::parse(pasted, SystemClock.now()).and_then(|invite| invite.to_text()).or_code(ErrorCode::InvalidInput)
}

/// Parses `nexus://HOST:PORT/PATH` into an address and path components, unless it is an invitation.
fn path_from_node(text: &str) -> Option<(String, Vec<String>)> {
    let (address, path) = text.strip_prefix("nexus://")?.split_once('/')?;
    let names: Vec<String> = path.split('/').filter(|name| !name.is_empty()).map(str::to_owned).collect();
    let is_invitation = names.first().is_some_and(|name| name == "join");
    let has_port = address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    let address = if has_port { address.to_owned() } else { format!("{address}:{}", nexus::zones::DEFAULT_PORT) };
    (!is_invitation && !names.is_empty()).then_some((address, names))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_path_is_distinguished_from_an_invitation() {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        assert_eq!(path_from_node("nexus://a:1/x/y/"), Some(("a:1".into(), names(&["x", "y"]))));
        assert_eq!(path_from_node("nexus://a/x"), Some(("a:7420".into(), names(&["x"]))));
        assert_eq!(path_from_node("nexus://[::1]:9//x"), Some(("[::1]:9".into(), names(&["x"]))));
        for other in ["nexus://a:1/join/AAAA", "nexus://a:1/", "nexus://a:1", "/x/y"] {
            assert_eq!(path_from_node(other), None, "{other}");
        }
    }
}
