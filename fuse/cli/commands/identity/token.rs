//! `nexus-fuse token`: creates, lists and revokes API tokens.

use clap::{Args, Subcommand};
use nexus_services::api::{Request, Response, TokenInfo};
use serde_json::json;

use crate::cli::CommandResult;
use crate::cli::output::{Format, table, warn};
use crate::cli::services::{MountFlag, ask, change, or_dash, time, ttl, unexpected};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse token create bob --ttl 7d --label laptop
  nexus-fuse token ls
  nexus-fuse token revoke ID";

const CREATE: &str = "\
Examples:
  (umask 077; nexus-fuse token create bob --label laptop > bob.token)
  nexus-fuse token create agent:reviewer --ttl 2h

Prints the secret, and nothing else, on standard output. Only its hash is stored, so it cannot be
shown again.";

/// Create, list and revoke API tokens
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, subcommand_required = true, arg_required_else_help = true)]
pub struct TokenArgs {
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
        /// A note for `token ls`
        #[arg(long, value_name = "TEXT")]
        label: Option<String>,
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
    /// Revoke a token
    #[command(after_help = "Examples:\n  nexus-fuse token revoke ID")]
    Revoke {
        /// The token's id, as `token ls` shows it
        id: String,
    },
}

/// Runs the command.
pub fn run(args: &TokenArgs) -> CommandResult {
    let volume = args.mount.volume()?;
    match args.command.clone() {
        TokenCommand::Create { principal, ttl, label, format } => {
            match ask(&volume, Request::CreateToken { principal, ttl_sec: ttl, label: label.unwrap_or_default() })? {
                Response::NewToken { secret, token } => {
                    warn(&format!("created token {} for {}, until {}", token.id, token.principal, time(token.expires)));
                    format.print(std::slice::from_ref(&secret), &json!({ "secret": secret, "token": token }))
                }
                other => Err(unexpected(other)),
            }
        }
        TokenCommand::Ls { principal, format } => match ask(&volume, Request::ListTokens { principal })? {
            Response::Tokens(tokens) => {
                let lines = table(["ID", "PRINCIPAL", "CREATED", "EXPIRES", "LABEL"], tokens.iter().map(row));
                format.print(&lines, &tokens)
            }
            other => Err(unexpected(other)),
        },
        // The argument is not repeated: it could be a secret that was given by mistake.
        TokenCommand::Revoke { id } => change(&volume, Request::RevokeToken { id }, "revoked the token"),
    }
}

fn row(token: &TokenInfo) -> [String; 5] {
    [token.id.clone(), token.principal.clone(), time(token.created), time(token.expires), or_dash(Some(&token.label))]
}
