//! Arguments of `nexus-fuse share`, `join` and `zone`, and what their help says.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use nexus::input;

/// Most nodes that content is kept on.
pub(super) const MOST_REPLICAS: u32 = 16;

pub(in crate::cli) const SHARE_HELP: &str = "\
Examples:
  nexus-fuse share /mnt/nexus/project          make it a zone, and print an invitation
  nexus-fuse share /mnt/nexus/project --name p --ttl 7d
  nexus-fuse share /mnt/nexus/project --replicas 3
  nexus-fuse share /mnt/nexus/work/plans --open

The directory stays as it is for everybody on this machine; other nodes have it once they join.
When fsync or close returns, what was written is on the disks of --replicas nodes, so losing one
disk loses none of it; the others fetch content as they read it. Every change needs a majority of
the nodes: with two, both must be up, with three, one may be down. The daemon listens for the
others at the address that `mount --listen` gave, or else at port 7420. No file in the directory
should be open meanwhile.";

pub(in crate::cli) const JOIN_HELP: &str = "\
Examples:
  mkdir -p /mnt/nexus/work/project
  nexus-fuse join nexus://10.0.0.1:7420/join/... /mnt/nexus/work/project
  nexus-fuse join /mnt/nexus/work/project/plans    a zone within that one, if it is open
  nexus-fuse join nexus://10.0.0.1:7420/plans/2026 /mnt/nexus/2026
  nexus-fuse join --witness nexus://10.0.0.1:7420/join/...    votes, but keeps no files

An invitation works once, for one node; `nexus-fuse zone invite` makes another. The members must
be able to reach each other, in both directions, at the ports where they listen.

nexus://HOST:PORT/PATH needs no invitation, if this node and that one are members of the same
zone. PATH begins at that zone's root and leads through open zones (`zone open`), all of which are
joined.

A witness lets two others go on when one of them is down: it keeps the zone's log, and is mounted
nowhere.";

pub(in crate::cli) const ZONE_HELP: &str = "\
Examples:
  nexus-fuse zone ls                           the zones of all mounts
  nexus-fuse zone status project               its members, their roles, how far behind each is
  nexus-fuse zone invite project               an invitation for one more node
  nexus-fuse zone remove-member project bob    bob's certificate is refused from then on
  nexus-fuse zone transfer-leader project bob
  nexus-fuse zone replicas project 3           keep content on three nodes
  nexus-fuse zone digest project               a checksum that is the same on all current members
  nexus-fuse zone leave project                the others go on without this node

A zone is given by its name, the beginning of its id, or a path in it. If it is left out, the zone
of the current directory is meant, or else the only zone. All commands take --json.";

const MEMBER_HELP: &str = "\
Examples:
  nexus-fuse zone remove-member project bob
  nexus-fuse zone transfer-leader project 3fa9";

const LOCATE_HELP: &str = "\
Examples:
  nexus-fuse zone locate project bob 192.168.7.20:7420

A member that moves tells the others by itself. Only if all have moved at once does none find
another: say at one of them where each of the others is.";

const NAMED_HELP: &str = "\
Examples:
  nexus-fuse zone status project
  nexus-fuse zone status /mnt/nexus/project/docs --json
  nexus-fuse zone leave project
  nexus-fuse zone digest 4f2a --mount /mnt/nexus";

const REPLICAS_HELP: &str = "\
Examples:
  nexus-fuse zone replicas project 3

From then on, fsync and close return once what was written is on that many nodes. Existing content
is copied in the background; `zone status` shows how much is left.";

const OPEN_HELP: &str = "\
Examples:
  nexus-fuse zone open plans                   members of the zone around it may `join DIRECTORY`
  nexus-fuse zone open plans --no              only with an invitation

They ask a member of both zones, which invites them. A zone that stands in no other zone can only
be joined with an invitation.";

const INVITE_HELP: &str = "\
Examples:
  nexus-fuse zone invite project
  nexus-fuse zone invite project --ttl 30m
  nexus-fuse zone invite project --witness     for a node that only votes: `join --witness`";

const LS_HELP: &str = "\
Examples:
  nexus-fuse zone ls
  nexus-fuse zone ls --trash                   zones that are mounted nowhere any more
  nexus-fuse zone ls --mount /mnt/nexus";

const CREATE_HELP: &str = "\
Examples:
  nexus-fuse zone create notes
  nexus-fuse zone mount notes /mnt/nexus/notes
  nexus-fuse zone invite notes";

const MOUNT_HELP: &str = "\
Examples:
  nexus-fuse zone mount notes /mnt/nexus/notes

A zone can be mounted in several places, but not within itself. The directory can be in another
zone: then all members of that zone see that it is there.";

const UNMOUNT_HELP: &str = "\
Examples:
  nexus-fuse zone unmount /mnt/nexus/notes

The directory is empty then. If the zone is mounted nowhere else, this node leaves it, as with
`zone leave`; if no other node keeps its files, it goes to the trash, from where `zone restore`
brings it back.";

const RESTORE_HELP: &str = "\
Examples:
  nexus-fuse zone ls --trash
  nexus-fuse zone restore notes /mnt/nexus/notes";

const DESTROY_HELP: &str = "\
Examples:
  nexus-fuse zone destroy notes --yes          for all its members; needs a majority of them
  nexus-fuse zone destroy notes --here --yes   only what this node has of it

All its files are gone then, and nothing brings them back. --here also works for a zone that can't
be opened or has lost its majority. The other members keep what they have; for them, this node has
just stopped answering. `zone audit` tells who destroyed what, and when.";

const RECOVER_HELP: &str = "\
Examples:
  nexus-fuse zone recover project              what it would do, and what is lost
  nexus-fuse zone recover project --yes
  nexus-fuse zone recover project --keep bob --yes

Use this only if a majority of the members is gone for good. This node goes on from what it has,
alone or with those that --keep names. If several nodes are left, run it on the one whose last log
entry in `zone status` is the highest. The others are no longer members: if one comes back, run
`zone destroy --here` there, then have it join again. `zone audit` keeps a record of it.";

const WATCH_HELP: &str = "\
Examples:
  nexus-fuse zone watch /mnt/nexus/project     until it is interrupted
  nexus-fuse zone watch project --from 1042    from there on; each line begins with such a number
  nexus-fuse zone watch project --member bob --json --count 10

Prints a line for each name that was `made` or `removed`, and for each file that was `changed` in
another way, with its path in the zone.
The number in front is what --from takes to go on after that line. `missed` means
that changes were left out, because the watcher was too slow or --from is too long ago: look at
the whole zone again. A slow watcher delays nobody.";

const AUDIT_HELP: &str = "\
Examples:
  nexus-fuse zone audit
  nexus-fuse zone audit --mount /mnt/nexus";

/// Arguments of `share`.
#[derive(Args, Debug, Clone)]
pub struct ShareArgs {
    /// The directory, on a mount of Nexus
    pub path: PathBuf,
    /// What to call the zone [default: the directory's name]
    #[arg(long)]
    pub name: Option<String>,
    /// How long the invitation holds: 30m, 24h, 7d
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = parse_time)]
    pub ttl: Duration,
    /// How many nodes keep a copy of the content, this one included [default: 2]
    #[arg(long, value_name = "N", value_parser = parse_replicas)]
    pub replicas: Option<u32>,
    /// Let members of the zone around it join without an invitation
    #[arg(long)]
    pub open: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `join`.
#[derive(Args, Debug, Clone)]
pub struct JoinArgs {
    /// The invitation that `share` or `zone invite` printed (or nexus://HOST:PORT/PATH, see below), and an
    /// empty directory in a mounted volume, created if missing. For an open zone that stands in another
    /// one, its directory is enough
    #[arg(value_names = ["INVITATION", "DIRECTORY"], num_args = 1.., required = true)]
    pub places: Vec<PathBuf>,
    /// Be a witness, which votes but keeps no files; takes only an invitation
    #[arg(long)]
    pub witness: bool,
    /// With --witness: the mount that is to be the witness [default: the only one]
    #[arg(long, value_name = "MOUNT", requires = "witness")]
    pub mount: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Commands about zones.
#[derive(Subcommand, Debug, Clone)]
pub enum ZoneCommand {
    /// List the zones that this node takes part in
    #[command(after_help = LS_HELP)]
    Ls(LsArgs),
    /// Show a zone's members, their roles, and how far behind each is
    #[command(after_help = NAMED_HELP)]
    Status(Named),
    /// Print an invitation for one more node
    #[command(after_help = INVITE_HELP)]
    Invite(InviteArgs),
    /// Remove a member, even if it is dead
    ///
    /// Invitations that are not used yet become void. Most of the members that are left must answer.
    #[command(after_help = MEMBER_HELP, override_usage = "nexus-fuse zone remove-member [OPTIONS] [ZONE] <MEMBER>")]
    RemoveMember(MemberArgs),
    /// Make another member the leader; run it on the leader
    #[command(after_help = MEMBER_HELP, override_usage = "nexus-fuse zone transfer-leader [OPTIONS] [ZONE] <MEMBER>")]
    TransferLeader(MemberArgs),
    /// Say where a member is found now, if all have moved
    #[command(after_help = LOCATE_HELP, override_usage = "nexus-fuse zone locate [OPTIONS] [ZONE] <MEMBER> <ADDRESS>")]
    Locate(LocateArgs),
    /// Set how many nodes keep a copy of the content
    #[command(after_help = REPLICAS_HELP, override_usage = "nexus-fuse zone replicas [OPTIONS] [ZONE] <COUNT>")]
    Replicas(ReplicasArgs),
    /// Let members of the zones around a zone join it without an invitation
    #[command(after_help = OPEN_HELP)]
    Open(OpenArgs),
    /// Create an empty zone, which is mounted nowhere yet
    #[command(after_help = CREATE_HELP)]
    Create(CreateArgs),
    /// Mount a zone on an empty directory
    #[command(after_help = MOUNT_HELP, override_usage = "nexus-fuse zone mount [OPTIONS] [ZONE] <PATH>")]
    Mount(PlaceArgs),
    /// Unmount a zone from a directory
    #[command(after_help = UNMOUNT_HELP)]
    Unmount(Named),
    /// Mount a zone from the trash on an empty directory
    #[command(after_help = RESTORE_HELP, override_usage = "nexus-fuse zone restore [OPTIONS] [ZONE] <PATH>")]
    Restore(PlaceArgs),
    /// Delete a zone, for all its members or only here
    #[command(after_help = DESTROY_HELP)]
    Destroy(DestroyArgs),
    /// Go on with a zone that has lost its majority for good
    #[command(after_help = RECOVER_HELP)]
    Recover(RecoverArgs),
    /// Print changes in a zone as they happen
    #[command(after_help = WATCH_HELP)]
    Watch(WatchArgs),
    /// List what was destroyed or recovered here
    #[command(after_help = AUDIT_HELP)]
    Audit(MountOnly),
    /// Leave a zone; the others go on without this node
    ///
    /// Most of the members that are left must answer, and all that this node keeps copies for.
    #[command(after_help = NAMED_HELP)]
    Leave(Named),
    /// Print a checksum of a zone's state
    #[command(after_help = NAMED_HELP)]
    Digest(Named),
}

/// Options that all zone commands have.
#[derive(Args, Debug, Clone)]
pub struct MountOnly {
    /// The mount whose zones are meant [default: the only one]
    #[arg(long, value_name = "MOUNT")]
    pub mount: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `zone ls`.
#[derive(Args, Debug, Clone)]
pub struct LsArgs {
    /// A path on the mount whose zones are meant
    #[arg(conflicts_with = "mount")]
    pub path: Option<PathBuf>,
    /// Only those in the trash
    #[arg(long)]
    pub trash: bool,
    /// The mount whose zones are meant [default: all]
    #[arg(long, value_name = "MOUNT")]
    pub mount: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `zone create`.
#[derive(Args, Debug, Clone)]
pub struct CreateArgs {
    /// What to call it
    pub name: String,
    /// Which mount.
    #[command(flatten)]
    pub on: MountOnly,
}

/// A zone, and where it is to stand.
#[derive(Args, Debug, Clone)]
pub struct PlaceArgs {
    /// The zone: its name, the beginning of its id, or a path in it. Can be left out if there is only one
    #[arg(value_name = "ZONE")]
    pub first: PathBuf,
    /// An empty directory on a mount of Nexus; made if missing
    #[arg(value_name = "PATH")]
    pub second: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `zone destroy`.
#[derive(Args, Debug, Clone)]
pub struct DestroyArgs {
    /// The zone: its name, the beginning of its id, or the directory that it is mounted on. Required with --yes
    pub zone: Option<PathBuf>,
    /// Delete only what this node has of it
    #[arg(long)]
    pub here: bool,
    /// Really do it
    #[arg(long)]
    pub yes: bool,
    /// Which mount.
    #[command(flatten)]
    pub on: MountOnly,
}

/// Arguments of `zone recover`.
#[derive(Args, Debug, Clone)]
pub struct RecoverArgs {
    /// The zone: its name, the beginning of its id, or a path in it. Required with --yes
    pub zone: Option<PathBuf>,
    /// Another member that is left: its name, or the beginning of its id; may be given several times
    #[arg(long, value_name = "MEMBER")]
    pub keep: Vec<String>,
    /// Really do it
    #[arg(long)]
    pub yes: bool,
    /// Which mount.
    #[command(flatten)]
    pub on: MountOnly,
}

/// A zone.
#[derive(Args, Debug, Clone)]
pub struct Named {
    /// The zone: its name, the beginning of its id, or a path in it [default: the zone of the current directory, or
    /// the only zone]
    pub zone: Option<PathBuf>,
    /// Which mount.
    #[command(flatten)]
    pub on: MountOnly,
}

/// Arguments of `zone invite`.
#[derive(Args, Debug, Clone)]
pub struct InviteArgs {
    /// Which zone.
    #[command(flatten)]
    pub named: Named,
    /// How long the invitation holds: 30m, 24h, 7d
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = parse_time)]
    pub ttl: Duration,
    /// Invite a witness, which votes but keeps no files
    #[arg(long)]
    pub witness: bool,
}

/// Arguments of `zone watch`.
#[derive(Args, Debug, Clone)]
pub struct WatchArgs {
    /// The zone: its name, the beginning of its id, or a path in it [default: the zone of the current directory, or
    /// the only zone]
    pub zone: Option<PathBuf>,
    /// Go on after the line that began with this number [default: from now on]
    #[arg(long, value_name = "NEXT", value_parser = input::count)]
    pub from: Option<u64>,
    /// Ask this member: its name, or the beginning of its id [default: this node]
    #[arg(long)]
    pub member: Option<String>,
    /// End after so many lines
    #[arg(long, value_name = "N", value_parser = input::count)]
    pub count: Option<u64>,
    /// Which mount.
    #[command(flatten)]
    pub on: MountOnly,
}

/// Arguments of `zone open`.
#[derive(Args, Debug, Clone)]
pub struct OpenArgs {
    /// The zone: its name, the beginning of its id, or a path in it [default: the zone of the current directory, or
    /// the only zone]
    pub zone: Option<PathBuf>,
    /// Require an invitation again
    #[arg(long)]
    pub no: bool,
    /// Which mount.
    #[command(flatten)]
    pub on: MountOnly,
}

/// Arguments of `zone replicas`.
#[derive(Args, Debug, Clone)]
pub struct ReplicasArgs {
    /// The zone: its name, the beginning of its id, or a path in it. Can be left out if there is only one
    #[arg(value_name = "ZONE")]
    pub first: PathBuf,
    /// How many nodes keep a copy of the content, the writer included
    #[arg(value_name = "COUNT", value_parser = parse_replicas)]
    pub second: Option<u32>,
    /// Which mount.
    #[command(flatten)]
    pub on: MountOnly,
}

/// A zone's member.
#[derive(Args, Debug, Clone)]
pub struct MemberArgs {
    /// The zone: its name, the beginning of its id, or a path in it. Can be left out if there is only one
    #[arg(value_name = "ZONE")]
    pub first: PathBuf,
    /// The member's name, or the beginning of its id
    #[arg(value_name = "MEMBER")]
    pub second: Option<PathBuf>,
    /// Which mount.
    #[command(flatten)]
    pub on: MountOnly,
}

/// Arguments of `zone locate`.
#[derive(Args, Debug, Clone)]
pub struct LocateArgs {
    /// The zone: its name, the beginning of its id, or a path in it. Can be left out if there is only one
    #[arg(value_name = "ZONE")]
    pub first: PathBuf,
    /// The member's name, or the beginning of its id
    #[arg(value_name = "MEMBER")]
    pub second: String,
    /// Where it listens now, as HOST:PORT
    #[arg(value_name = "ADDRESS")]
    pub third: Option<String>,
    /// Which mount.
    #[command(flatten)]
    pub on: MountOnly,
}

/// A time as people write it.
fn parse_time(text: &str) -> Result<Duration, String> {
    match input::whole_seconds(text, input::duration_with_unit(text)?)? {
        0 => Err("an invitation must hold for at least 1s".to_owned()),
        seconds => Ok(Duration::from_secs(seconds)),
    }
}

fn parse_replicas(text: &str) -> Result<u32, String> {
    let count = u32::try_from(input::count(text)?).ok().filter(|count| (1..=MOST_REPLICAS).contains(count));
    count.ok_or_else(|| format!("{text:?} is not in 1..={MOST_REPLICAS}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_as_people_write_them() {
        assert_eq!(parse_time("90s"), Ok(Duration::from_secs(90)));
        assert_eq!(parse_time("7d"), Ok(Duration::from_secs(7 * 86400)));
        assert_eq!(parse_time("1 w 12 h"), Ok(Duration::from_secs(7 * 86400 + 12 * 3600)));
        for wrong in ["", "7", "d", "-1h", "0m", "1M", "99999999999999999999d", "1é"] {
            assert!(parse_time(wrong).is_err(), "{wrong}");
        }
    }
}
