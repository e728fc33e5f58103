//! `nexus-fuse oidc`: manages the OpenID Connect providers whose tokens are accepted.

use clap::{Args, Subcommand};
use nexus_control::calls;
use nexus_services::api::{OidcProvider, Request};

use crate::exit::CommandResult;
use crate::output::{Format, table};
use crate::services::{MountFlag, change, or_dash};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse oidc add corp --issuer https://login.example.com --audience nexus
  nexus-fuse user add dana --oidc corp:248289761001

A provider's token is accepted only if its subject is linked to a user.";

/// Add, list and remove OpenID Connect providers
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, subcommand_required = true, arg_required_else_help = true)]
pub struct OidcArgs {
    #[command(subcommand)]
    command: OidcCommand,
    #[command(flatten)]
    mount: MountFlag,
}

#[derive(Subcommand, Debug, Clone)]
enum OidcCommand {
    /// Add or replace a provider
    #[command(after_help = "Examples:\n  nexus-fuse oidc add corp --issuer https://login.example.com --audience nexus")]
    Add {
        /// A name for the provider
        name: String,
        /// The `iss` claim of its tokens, exactly
        #[arg(long, value_name = "URL")]
        issuer: String,
        /// What their `aud` claim must contain
        #[arg(long)]
        audience: String,
        /// Where its keys are [default: as the issuer's discovery document says]
        #[arg(long, value_name = "URL")]
        jwks_url: Option<String>,
    },
    /// List the providers
    #[command(after_help = "Examples:\n  nexus-fuse oidc ls --json")]
    Ls {
        #[command(flatten)]
        format: Format,
    },
    /// Remove a provider, and its links to users
    #[command(after_help = "Examples:\n  nexus-fuse oidc rm corp")]
    Rm {
        /// The provider
        name: String,
    },
}

/// Runs the command.
pub fn run(args: &OidcArgs) -> CommandResult {
    let volume = args.mount.volume()?;
    let (done, request) = match args.command.clone() {
        OidcCommand::Add { name, issuer, audience, jwks_url } => (
            format!("added provider {name}"),
            Request::AddProvider { provider: OidcProvider { name, issuer, audience, jwks_url } },
        ),
        OidcCommand::Rm { name } => (format!("removed provider {name}"), Request::RemoveProvider { name }),
        OidcCommand::Ls { format } => {
            let all = volume.call(calls::list_providers())?;
            return format.print(&table(["NAME", "ISSUER", "AUDIENCE", "JWKS"], all.iter().map(row)), &all);
        }
    };
    change(&volume, request, &done)
}

fn row(provider: &OidcProvider) -> [String; 4] {
    [provider.name.clone(), provider.issuer.clone(), provider.audience.clone(), or_dash(provider.jwks_url.as_ref())]
}
