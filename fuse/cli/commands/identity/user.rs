//! `nexus-fuse user`: adds, changes, lists and removes users.

use clap::{ArgGroup, Args, Subcommand};
use nexus::config::input;
use nexus_control::calls;
use nexus_errors::{CodedResult, error};
use nexus_services::api::{Level, OidcIdentity, Request, UserInfo};

use crate::exit::CommandResult;
use crate::output::{Format, table};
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
pub struct UserArgs {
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
    /// Remove a user, with its grants, tokens and agents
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
pub fn run(args: &UserArgs) -> CommandResult {
    let volume = args.mount.volume()?;
    let (done, request) = match args.command.clone() {
        UserCommand::Add(Account { name, level, uid, oidc }) => {
            (format!("added user {name}"), Request::AddUser { name, level: level.unwrap_or_default(), uid, oidc })
        }
        UserCommand::Set(Account { name, level, uid, oidc }) => {
            (format!("changed user {name}"), Request::ChangeUser { name, level, uid, oidc })
        }
        UserCommand::Rm { name } => (format!("removed user {name}"), Request::RemoveUser { name }),
        UserCommand::Ls { format } => {
            let users = volume.call(calls::list_users())?;
            return format.print(&table(["NAME", "LEVEL", "UID", "OIDC"], users.iter().map(row)), &users);
        }
    };
    change(&volume, request, &done)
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
