//! `nexus-fuse zone`: the subcommands that manage zones and their members.

mod audit;
mod backup;
mod common;
mod create;
mod damage;
mod destroy;
mod digest;
mod eventual;
mod invite;
mod leave;
mod locate;
mod ls;
mod mode;
mod mount;
mod open;
mod owner;
mod recover;
mod remove_member;
mod replicas;
mod status;
pub(super) mod store;
mod transfer_leader;
mod unmount;
mod watch;

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::exit::CommandResult;
use crate::help;
use damage::{lost, repair};
use eventual::{conflicts, offline, pin, sync};

pub(super) use common::{Outcome, Target, parse_ttl, volume_of};
pub(super) use ls::zone_table;
pub(super) use mode::{describe_ids, describe_mode, parse_mode};
pub(super) use mount::{check_on_mount, on_empty_directory};
pub(super) use owner::{OwnerMismatch, parse_account};
pub(super) use replicas::parse_replicas;
pub(super) use status::describe_offline;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone ls                           # the zones of all mounts
  nexus-fuse zone status project               # its health, members and their lag
  nexus-fuse zone invite project               # an invitation for one more node
  nexus-fuse zone remove-member project bob
  nexus-fuse zone replicas project 3           # keep content on three nodes
  nexus-fuse zone mode project fast            # return from changes before they commit
  nexus-fuse zone mode project eventual        # keep working without a quorum
  nexus-fuse zone store project s3://team/p    # keep its content and backups in a bucket
  nexus-fuse zone leave project

A zone is given by its name, a prefix of its id, or a path inside it. The default is the zone of
the current directory, or else the only zone. All commands accept --json.";

/// Manage zones and their members
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, subcommand_required = true, arg_required_else_help = true)]
pub(crate) struct ZoneArgs {
    #[command(subcommand)]
    command: ZoneCommand,
}

/// Runs the command.
pub(super) fn run(args: &ZoneArgs) -> CommandResult {
    match &args.command {
        ZoneCommand::Ls(args) => ls::run(args),
        ZoneCommand::Status(args) => status::run(args),
        ZoneCommand::Watch(args) => watch::run(args),
        ZoneCommand::Digest(args) => digest::run(args),
        ZoneCommand::Lost(args) => lost::run(args),
        ZoneCommand::Audit(args) => audit::run(args),
        ZoneCommand::Invite(args) => invite::run(args),
        ZoneCommand::Open(args) => open::run(args),
        ZoneCommand::RemoveMember(args) => remove_member::run(args),
        ZoneCommand::Leave(args) => leave::run(args),
        ZoneCommand::TransferLeader(args) => transfer_leader::run(args),
        ZoneCommand::Locate(args) => locate::run(args),
        ZoneCommand::Replicas(args) => replicas::run(args),
        ZoneCommand::Trim(args) => replicas::trim(args),
        ZoneCommand::Owner(args) => owner::run(args),
        ZoneCommand::Mode(args) => mode::run(args),
        ZoneCommand::Store(args) => store::run(args),
        ZoneCommand::Backup(args) => backup::run(args),
        ZoneCommand::Offline(args) => offline::go_offline(args),
        ZoneCommand::Online(args) => offline::go_online(args),
        ZoneCommand::Sync(args) => sync::run(args),
        ZoneCommand::Conflicts(args) => conflicts::list(args),
        ZoneCommand::Resolve(args) => conflicts::resolve(args),
        ZoneCommand::Pin(args) => pin::pin(args),
        ZoneCommand::Unpin(args) => pin::unpin(args),
        ZoneCommand::Create(args) => create::run(args),
        ZoneCommand::Mount(args) => mount::run(args),
        ZoneCommand::Unmount(args) => unmount::run(args),
        ZoneCommand::Restore(args) => mount::restore::run(args),
        ZoneCommand::Destroy(args) => destroy::run(args),
        ZoneCommand::Recover(args) => recover::run(args),
        ZoneCommand::Repair(args) => repair::run(args),
    }
}

/// The headings of `zone --help`.
pub(crate) const GROUPS: help::Groups = &[
    ("Inspection", &["ls", "status", "watch", "digest", "lost", "audit"]),
    ("Membership", &["invite", "open", "remove-member", "leave", "transfer-leader", "locate"]),
    ("Settings", &["replicas", "trim", "owner", "mode", "store", "backup"]),
    ("Offline work", &["offline", "online", "sync", "conflicts", "resolve", "pin", "unpin"]),
    ("Lifecycle", &["create", "mount", "unmount", "restore", "destroy", "recover", "repair"]),
];

#[derive(Subcommand, Debug, Clone)]
enum ZoneCommand {
    Ls(ls::LsArgs),
    Status(status::StatusArgs),
    Watch(watch::WatchArgs),
    Digest(digest::DigestArgs),
    Lost(lost::LostArgs),
    Audit(audit::AuditArgs),
    Invite(invite::InviteArgs),
    Open(open::OpenArgs),
    RemoveMember(remove_member::RemoveMemberArgs),
    Leave(leave::LeaveArgs),
    TransferLeader(transfer_leader::TransferLeaderArgs),
    Locate(locate::LocateArgs),
    Replicas(replicas::ReplicasArgs),
    Trim(replicas::TrimArgs),
    Owner(owner::OwnerArgs),
    Mode(mode::ModeArgs),
    Store(store::StoreArgs),
    Backup(backup::BackupArgs),
    Offline(offline::OfflineArgs),
    Online(offline::OnlineArgs),
    Sync(sync::SyncArgs),
    Conflicts(conflicts::ConflictsArgs),
    Resolve(conflicts::ResolveArgs),
    Pin(pin::PinArgs),
    Unpin(pin::UnpinArgs),
    Create(create::CreateArgs),
    Mount(mount::MountArgs),
    Unmount(unmount::UnmountArgs),
    Restore(mount::restore::RestoreArgs),
    Destroy(destroy::DestroyArgs),
    Recover(recover::RecoverArgs),
    Repair(repair::RepairArgs),
}

impl ZoneArgs {
    /// The directory that the subcommand mounts a zone on, if it does.
    pub(super) fn mount_point(&self) -> Option<&PathBuf> {
        match &self.command {
            ZoneCommand::Mount(args) => Some(args.placement.directory()),
            ZoneCommand::Restore(args) => args.directory(),
            _ => None,
        }
    }
}
