//! `nexus-fuse token`: creates, lists and revokes API tokens.

use std::collections::HashMap;

use clap::{Args, Subcommand};
use nexus::config::input;
use nexus_client::connect;
use nexus_client::find::{self, Volume};
use nexus_client::values::ttl;
use nexus_control::{BranchStatus, calls};
use nexus_errors::{CodedResult, ErrorCode, error};
use nexus_services::api::{ItemState, Level, Request, Review, ReviewQuery, Scope, TokenInfo};
use serde_json::json;

use crate::exit::CommandResult;
use crate::output::{Format, duration, field, shell_word, table, warn};
use crate::review;
use crate::services::{MountFlag, change, or_dash, time};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse token create bob --ttl 7d --label laptop
  nexus-fuse token ls
  nexus-fuse token revoke ID";

const CREATE: &str = "\
Examples:
  (umask 077; nexus-fuse token create bob --label laptop > bob.token)
  nexus-fuse token create agent:reviewer --ttl 2h
  nexus-fuse token create agent:worker --branch task-17

Prints the secret, and nothing else, on standard output. Only its hash is stored, so it cannot be
shown again. It ends with the pin of the volume's TLS key, by which clients recognise the server,
unless the daemon serves a certificate of --tls-cert.

With user:NAME, an admin also adds that user if it is missing. A new user sees no files until it is
granted some. With agent:NAME and --branch, a missing agent is added, and may change the branch's
directory as far as you may.";

const LIMIT: &str = "\
Examples:
  nexus-fuse token limit 7d
  nexus-fuse token limit 0

A longer --ttl is cut to the limit. It does not bind admins, nor shorten the tokens that exist.";

/// Create, list and revoke API tokens
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, subcommand_required = true, arg_required_else_help = true)]
pub(crate) struct TokenArgs {
    #[command(subcommand)]
    command: TokenCommand,
    #[command(flatten)]
    mount: MountFlag,
}

#[derive(Subcommand, Debug, Clone)]
enum TokenCommand {
    /// Create a token, and print its secret
    #[command(after_help = CREATE)]
    Create {
        /// The user or agent that it authenticates: NAME, user:NAME or agent:NAME
        principal: String,
        /// How long it is valid
        #[arg(long, value_name = "DURATION", default_value = "30d", value_parser = ttl)]
        ttl: u64,
        /// Let it open this branch through a server, and nothing else. The rules of its principal still apply
        #[arg(long, value_name = "NAME")]
        branch: Option<String>,
        /// A note for `token ls`
        #[arg(long, value_name = "TEXT")]
        label: Option<String>,
        /// Leave the pin out, so that clients verify the server's certificate instead
        #[arg(long)]
        no_pin: bool,
        #[command(flatten)]
        format: Format,
    },
    /// List tokens, without their secrets
    #[command(after_help = "Examples:\n  nexus-fuse token ls\n  nexus-fuse token ls bob --json")]
    Ls {
        /// List only the tokens of this user or agent
        principal: Option<String>,
        #[command(flatten)]
        format: Format,
    },
    /// Show or set the longest lifetime of the tokens that users and agents make for their agents
    #[command(after_help = LIMIT)]
    Limit {
        /// The limit, or 0 for none, which is the default
        #[arg(value_name = "DURATION", value_parser = input::seconds)]
        max_ttl: Option<u64>,
        #[command(flatten)]
        format: Format,
    },
    /// Revoke a token, and the tokens of agents that were made with it
    #[command(after_help = "Examples:\n  nexus-fuse token revoke ID")]
    Revoke {
        /// The token's id, as `token ls` shows it
        id: String,
    },
}

#[derive(serde::Serialize)]
struct ListedToken<'a> {
    #[serde(flatten)]
    token: &'a TokenInfo,
    /// `None` if the token was revoked while it was being listed.
    state: Option<ItemState>,
}

/// Runs the command.
pub(crate) fn run(args: &TokenArgs) -> CommandResult {
    let volume = args.mount.volume()?;
    match args.command.clone() {
        TokenCommand::Create { principal, ttl, branch, label, no_pin, format } => {
            add_missing_user(&volume, &principal)?;
            let label = label.unwrap_or_default();
            let calls::NewToken { secret, token } = match branch {
                None => volume.call(calls::create_token(principal, ttl, label))?,
                Some(branch) => {
                    let found = find_branch(&volume, &branch)?;
                    add_missing_agent(&volume, &principal, &found)?;
                    // The server refuses it while the branch is expired, whose time can still be raised.
                    volume.call(calls::create_branch_token(principal, ttl, label, branch))?
                }
            };
            let secret = if no_pin { nexus_remote::tls::strip_pin(&secret).to_owned() } else { secret };
            warn(&format!("created token {} for {}, until {}", token.id, token.principal, time(token.expires)));
            let granted_sec = token.expires.abs_diff(token.created);
            if granted_sec < ttl {
                warn(&format!("an admin has limited the tokens of agents to {}", duration(granted_sec)));
            }
            format.print(std::slice::from_ref(&secret), &json!({ "secret": secret, "token": token }))
        }
        TokenCommand::Ls { principal, format } => {
            let tokens = volume.call(calls::list_tokens(principal))?;
            let lines = table(["ID", "PRINCIPAL", "CREATED", "EXPIRES", "LABEL"], tokens.iter().map(row));
            let states = review::ask::<Review>(&volume, ReviewQuery::Tokens)?.items;
            let states: HashMap<_, _> = states.iter().map(|item| (&item.name, item)).collect();
            let mut listed = Vec::new();
            for token in &tokens {
                let item = states.get(&token.id);
                if let Some(item) = item.filter(|item| item.state != ItemState::InForce && !format.json) {
                    warn(&item.message);
                }
                listed.push(ListedToken { token, state: item.map(|item| item.state) });
            }
            format.print(&lines, &listed)
        }
        TokenCommand::Limit { max_ttl, format } => {
            let max_ttl_sec = volume.call(calls::limit_tokens(max_ttl))?;
            let limit = if max_ttl_sec == 0 { "none".to_owned() } else { duration(max_ttl_sec) };
            format.print(&[field("Limit", limit)], &json!({ "max_ttl_sec": max_ttl_sec }))
        }
        // The argument is not repeated: it could be a secret that was given by mistake.
        TokenCommand::Revoke { id } => change(&volume, Request::RevokeToken { id }, "revoked the token"),
    }
}

/// Adds the user of `user:NAME`. A bare name could mean an agent, so it adds nobody.
fn add_missing_user(volume: &Volume, principal: &str) -> CodedResult<()> {
    let Some(name) = principal.strip_prefix("user:") else { return Ok(()) };
    // A caller who may not list users is refused the token too, with the better message.
    if let Ok(users) = volume.call(calls::list_users())
        && users.iter().all(|user| user.name != name)
    {
        volume.send(Request::AddUser { name: name.to_owned(), level: Level::Agent, uid: None, oidc: None })?;
        let root = root_arguments(volume);
        warn(&format!(
            "added user {name}, who sees only what is granted: `nexus-fuse grant {name} editor {root}` shares all"
        ));
    }
    Ok(())
}

/// The arguments that name the volume's root in a suggested command.
fn root_arguments(volume: &Volume) -> String {
    if let Some(mount) = &volume.mount {
        return shell_word(&mount.target);
    }
    if volume.has_paths_from_root() {
        return match connect::mount_flag() {
            Some(name) => format!("/ --mount {}", shell_word(name)),
            None => "/".to_owned(),
        };
    }
    // A volume that was found by its name or data directory can still be mounted.
    for other in find::mounted().into_iter().flatten() {
        if let Some(mount) = other.mount
            && find::is_mount_of(volume, &mount)
        {
            return shell_word(&mount.target);
        }
    }
    "MOUNT_POINT".to_owned()
}

fn find_branch(volume: &Volume, name: &str) -> CodedResult<BranchStatus> {
    volume.call(calls::list_branches())?.into_iter().find(|branch| branch.name == name).ok_or_else(|| {
        error!(NotFound, "there is no branch named {name}").hint("`nexus-fuse branch ls` lists the branches")
    })
}

/// Adds the agent of `agent:NAME`, with the right to write the directory of a branch.
fn add_missing_agent(volume: &Volume, principal: &str, branch: &BranchStatus) -> CodedResult<()> {
    let Some(name) = principal.strip_prefix("agent:") else { return Ok(()) };
    let parent = branch.parent.clone().filter(|parent| parent.in_branch.is_none() && !parent.directory_deleted);
    let exists = || volume.call(calls::list_agents(None)).map(|all| all.iter().any(|agent| agent.name == name));
    if let Some(parent) = parent
        && !exists()?
    {
        let done = format!("added agent {name}, which may change {} as far as you may", parent.directory.0.display());
        let scope = Scope { write: vec![parent.directory], ..Scope::default() };
        match volume.send(Request::AddAgent { name: name.to_owned(), owner: None, scope, ttl_sec: None }) {
            Ok(_) => warn(&done),
            Err(error) if error.code() != ErrorCode::AlreadyExists => return Err(error),
            // Another command of the caller has just added it.
            Err(_) if exists()? => {}
            Err(error) => return Err(error.hint("it is not yours, so choose another name")),
        }
    }
    Ok(())
}

fn row(token: &TokenInfo) -> [String; 5] {
    [token.id.clone(), token.principal.clone(), time(token.created), time(token.expires), or_dash(Some(&token.label))]
}
