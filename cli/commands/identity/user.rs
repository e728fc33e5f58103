//! `nexus-fuse user`: adds, changes, lists and removes users.

use clap::{ArgGroup, Args, Subcommand};
use nexus::config::input;
use nexus_client::find::Volume;
use nexus_control::{calls, own_snapshots};
use nexus_errors::{CodedResult, error};
use nexus_services::api::{Level, OidcIdentity, Request, UserInfo};

use crate::exit::CommandResult;
use crate::output::{Format, table, warn};
use crate::services::{MountFlag, change, or_dash};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse user add bob
  nexus-fuse user set bob --level operator
  nexus-fuse user ls
  nexus-fuse user rm bob";

const ADD: &str = "\
Examples:
  nexus-fuse user add bob
  nexus-fuse user add carol --level operator --uid 1002
  nexus-fuse user add dana --oidc corp:248289761001

A new user has the level agent unless --level is given, and no rights on any file: see `grant`.";

/// Add, change, list and remove users
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, subcommand_required = true, arg_required_else_help = true)]
pub(crate) struct UserArgs {
    #[command(subcommand)]
    command: UserCommand,
    #[command(flatten)]
    mount: MountFlag,
}

#[derive(Subcommand, Debug, Clone)]
enum UserCommand {
    /// Add a user
    #[command(after_help = ADD)]
    Add(Account),
    /// Change a user's level, Unix user or OpenID Connect account
    #[command(
        after_help = "Examples:\n  nexus-fuse user set bob --level operator",
        group = ArgGroup::new("changes").args(["level", "uid", "oidc"]).required(true).multiple(true)
    )]
    Set(Account),
    /// List the users
    #[command(after_help = "Examples:\n  nexus-fuse user ls --json")]
    Ls {
        #[command(flatten)]
        format: Format,
    },
    /// Remove a user with its grants, tokens and agents, and name what it leaves behind
    #[command(after_help = "Examples:\n  nexus-fuse user rm bob")]
    Rm {
        /// The user
        name: String,
    },
}

#[derive(Args, Debug, Clone)]
struct Account {
    /// The user's name
    name: String,
    /// The privilege level: agent, operator or admin
    #[arg(long)]
    level: Option<Level>,
    /// A Unix user, by id or name, whose commands count as this user's without a token
    #[arg(long, value_parser = input::user_id)]
    uid: Option<u32>,
    /// The user's account at an OpenID Connect provider: its name in `oidc ls`, and the `sub` claim
    #[arg(long, value_name = "PROVIDER:SUBJECT", value_parser = parse_oidc)]
    oidc: Option<OidcIdentity>,
}

/// Runs the command.
pub(crate) fn run(args: &UserArgs) -> CommandResult {
    let volume = args.mount.volume()?;
    let (done, request) = match args.command.clone() {
        UserCommand::Add(Account { name, level, uid, oidc }) => {
            (format!("added user {name}"), Request::AddUser { name, level: level.unwrap_or_default(), uid, oidc })
        }
        UserCommand::Set(Account { name, level, uid, oidc }) => {
            (format!("changed user {name}"), Request::ChangeUser { name, level, uid, oidc })
        }
        UserCommand::Rm { name } => return remove(&volume, name),
        UserCommand::Ls { format } => {
            let users = volume.call(calls::list_users())?;
            return format.print(&table(["NAME", "LEVEL", "UID", "OIDC"], users.iter().map(row)), &users);
        }
    };
    change(&volume, request, &done)
}

fn remove(volume: &Volume, name: String) -> CommandResult {
    let principal = format!("user:{}", name.strip_prefix("user:").unwrap_or(&name));
    // First, since the agents end with the user, and so may the right to ask.
    let left = history_of(volume, &principal);
    let status = change(volume, Request::RemoveUser { name: name.clone() }, &format!("removed user {name}"))?;
    match left {
        Ok(names) => names.iter().for_each(|name| warn(&format!("{name} remains, and only operators can remove it"))),
        Err(error) => warn(&format!("cannot tell which branches and snapshots remain: {error}")),
    }
    Ok(status)
}

/// The branches and snapshots of a user and its agents.
fn history_of(volume: &Volume, user: &str) -> CodedResult<Vec<String>> {
    let agents = volume.call(calls::list_agents(None))?;
    let mut family = vec![user.to_owned()];
    let mut next = 0;
    while let Some(owner) = family.get(next).cloned() {
        family.extend(agents.iter().filter(|agent| agent.owner == owner).map(|agent| format!("agent:{}", agent.name)));
        next += 1;
    }
    let mut names = Vec::new();
    for branch in volume.call(calls::list_branches())? {
        if let Some(creator) = branch.creator.filter(|creator| family.contains(creator)) {
            names.push(format!("branch {} of {creator}", branch.name));
        }
    }
    for snapshot in volume.call(calls::snapshots_named(String::new()))? {
        if family.iter().any(|member| snapshot.name.starts_with(&own_snapshots::prefix(member))) {
            names.push(format!("snapshot {}", snapshot.name));
        }
    }
    Ok(names)
}

fn row(user: &UserInfo) -> [String; 4] {
    let oidc = user.oidc.as_ref().map(|oidc| format!("{}:{}", oidc.provider, oidc.subject));
    [user.name.clone(), user.level.to_string(), or_dash(user.uid), or_dash(oidc)]
}

/// The subject may contain colons.
fn parse_oidc(text: &str) -> CodedResult<OidcIdentity> {
    let parts = text.split_once(':').filter(|(provider, subject)| !provider.is_empty() && !subject.is_empty());
    let (provider, subject) =
        parts.ok_or_else(|| error!(InvalidInput, "expected a provider and a subject, such as corp:248289761001"))?;
    Ok(OidcIdentity { provider: provider.to_owned(), subject: subject.to_owned() })
}
