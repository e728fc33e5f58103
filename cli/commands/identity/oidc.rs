//! `nexus-fuse oidc`: manages the OpenID Connect providers whose tokens are accepted.

use clap::{Args, Subcommand};
use nexus_control::calls;
use nexus_errors::{CodedResult, error};
use nexus_services::api::{GroupMapping, OidcProvider, Request};

use crate::exit::CommandResult;
use crate::output::{Format, table};
use crate::review::Before;
use crate::services::{MountFlag, change, or_dash};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse oidc add corp --issuer https://login.example.com --audience nexus
  nexus-fuse user add dana --oidc corp:248289761001

A provider's token is accepted only if its subject is linked to a user.";

/// Add, list and remove OpenID Connect providers
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, subcommand_required = true, arg_required_else_help = true)]
pub(crate) struct OidcArgs {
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
    /// Show or set which groups a claim of the provider's tokens puts its users in
    #[command(
        after_help = "Examples:\n  nexus-fuse oidc groups corp Engineering=eng /ops/oncall=ops\n  nexus-fuse oidc groups corp --claim realm_access.roles admin=ops"
    )]
    Groups {
        /// The provider
        name: String,
        /// A value of the claim, and the existing group that it stands for. They replace the earlier ones
        #[arg(value_name = "VALUE=GROUP", value_parser = pair)]
        groups: Vec<(String, String)>,
        /// The claim. Dots lead into nested objects
        #[arg(long, default_value = "groups", requires = "groups")]
        claim: String,
        /// Remove the mapping, and take the provider's users out of its groups
        #[arg(long, conflicts_with = "groups")]
        clear: bool,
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

/// Splits at the last `=`, because a value may be an LDAP name such as `cn=eng,dc=corp`.
fn pair(text: &str) -> CodedResult<(String, String)> {
    let (value, group) = text.rsplit_once('=').ok_or_else(|| error!(InvalidInput, "expected VALUE=GROUP"))?;
    Ok((value.to_owned(), group.to_owned()))
}

/// Runs the command.
pub(crate) fn run(args: &OidcArgs) -> CommandResult {
    let volume = args.mount.volume()?;
    let (done, request) = match args.command.clone() {
        OidcCommand::Add { name, issuer, audience, jwks_url } => (
            format!("added provider {name}"),
            Request::AddProvider { provider: OidcProvider { name, issuer, audience, jwks_url } },
        ),
        OidcCommand::Rm { name } => (format!("removed provider {name}"), Request::RemoveProvider { name }),
        OidcCommand::Groups { name, groups, claim, clear, format } => {
            let new =
                (clear || !groups.is_empty()).then(|| GroupMapping { claim, groups: groups.into_iter().collect() });
            let before = new.is_some().then(|| Before::note(&volume));
            let mapping = volume.call(calls::map_groups(name, new))?;
            if let Some(before) = before {
                before.report();
            }
            let rows =
                mapping.groups.iter().map(|(value, group)| [mapping.claim.clone(), value.clone(), group.clone()]);
            return format.print(&table(["CLAIM", "VALUE", "GROUP"], rows), &mapping);
        }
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
