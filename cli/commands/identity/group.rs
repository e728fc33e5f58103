//! `nexus-fuse group`: manages groups and their members.

use clap::{Args, Subcommand};
use nexus_control::calls;
use nexus_services::api::{GroupInfo, Request};

use crate::exit::CommandResult;
use crate::output::{Format, table};
use crate::services::{MountFlag, change, or_dash};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse group add legal bob carol
  nexus-fuse group remove legal bob    # take a member out
  nexus-fuse group rm legal            # remove the group
  nexus-fuse group ls";

const ADD: &str = "\
Examples:
  nexus-fuse group add legal bob carol
  nexus-fuse group add staff group:legal    # a group in a group";

/// Manage groups and their members
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, subcommand_required = true, arg_required_else_help = true)]
pub(crate) struct GroupArgs {
    #[command(subcommand)]
    command: GroupCommand,
    #[command(flatten)]
    mount: MountFlag,
}

#[derive(Subcommand, Debug, Clone)]
enum GroupCommand {
    /// Add members to a group, creating it if needed
    #[command(after_help = ADD)]
    Add {
        /// The group
        group: String,
        /// Users, or groups as group:NAME
        #[arg(value_name = "MEMBER")]
        members: Vec<String>,
    },
    /// Take members out of a group
    #[command(after_help = "Examples:\n  nexus-fuse group remove legal bob")]
    Remove {
        /// The group
        group: String,
        /// Users, or groups as group:NAME
        #[arg(required = true, value_name = "MEMBER")]
        members: Vec<String>,
    },
    /// Remove a group, with its grants
    #[command(after_help = "Examples:\n  nexus-fuse group rm legal")]
    Rm {
        /// The group
        group: String,
    },
    /// List the groups and their direct members
    #[command(after_help = "Examples:\n  nexus-fuse group ls --json")]
    Ls {
        #[command(flatten)]
        format: Format,
    },
}

/// Runs the command.
pub(crate) fn run(args: &GroupArgs) -> CommandResult {
    let volume = args.mount.volume()?;
    let (done, request) = match args.command.clone() {
        GroupCommand::Add { group, members } if members.is_empty() => {
            (format!("added group {group}"), Request::AddMembers { group, members })
        }
        GroupCommand::Add { group, members } => {
            (format!("added {} to group {group}", members.join(", ")), Request::AddMembers { group, members })
        }
        GroupCommand::Remove { group, members } => {
            (format!("removed {} from group {group}", members.join(", ")), Request::RemoveMembers { group, members })
        }
        GroupCommand::Rm { group } => (format!("removed group {group}"), Request::RemoveGroup { group }),
        GroupCommand::Ls { format } => {
            let row = |group: &GroupInfo| [group.name.clone(), or_dash(Some(group.members.join(", ")))];
            let groups = volume.call(calls::list_groups())?;
            return format.print(&table(["NAME", "MEMBERS"], groups.iter().map(row)), &groups);
        }
    };
    change(&volume, request, &done)
}
