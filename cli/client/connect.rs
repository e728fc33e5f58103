//! Reaches a server or a local daemon as its client: the global flags, and the [`Endpoint`] that they lead to.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use clap::Args;
use nexus::config::input::HostPort;
use nexus_control::Token;
use nexus_errors::{CodedResult, Context, ErrorCode, OrCode, error};
use nexus_remote::{DEFAULT_PORT, Endpoint};

use crate::values::typed_path;

const HEADING: &str = "Client options";

/// The global flags of this process: those for a server, and `--mount`.
static FLAGS: OnceLock<(ServerFlags, Option<PathBuf>)> = OnceLock::new();

// The flags that name a server. A doc comment would replace the program's summary.
#[derive(Args, Debug, Clone, Default)]
pub struct ServerFlags {
    /// Use this server instead of a local volume. Paths then start at the volume's root. Several addresses are tried in
    /// turn [default: `NEXUS_SERVER`]
    #[arg(long, value_name = "HOST:PORT", global = true, value_delimiter = ',', value_parser = address, help_heading = HEADING)]
    pub server: Vec<String>,
    /// Present the token in this file [default: `NEXUS_TOKEN`, else `NEXUS_TOKEN_FILE`]
    #[arg(long, value_name = "FILE", global = true, value_parser = typed_path(), help_heading = HEADING)]
    pub token_file: Option<PathBuf>,
    /// Verify the server's certificate with the authorities in this PEM file, if the token has no pin [default:
    /// `NEXUS_TLS_CA`, else those of the system]
    #[arg(long, value_name = "FILE", global = true, value_parser = typed_path(), help_heading = HEADING)]
    pub tls_ca: Option<PathBuf>,
}

impl ServerFlags {
    /// The servers that these flags name. The environment supplies what they leave out.
    pub fn endpoint(&self) -> CodedResult<Endpoint> {
        let token = match &self.token_file {
            Some(file) if Some(file) != server_flags().token_file.as_ref() => Some(Token::read(file, "--token-file")?),
            _ => Token::find()?,
        };
        self.endpoint_with(&token.ok_or_else(|| {
            error!(PermissionDenied, "a server needs a token")
                .hint("give --token-file, or set NEXUS_TOKEN. `nexus-fuse token create` makes one")
        })?)
    }

    pub fn endpoint_with(&self, token: &Token) -> CodedResult<Endpoint> {
        let addresses = self.addresses()?;
        if addresses.is_empty() {
            return Err(error!(InvalidInput, "no server is named").hint("give --server, or set NEXUS_SERVER"));
        }
        // A daemon leaves its working directory.
        let ca_file = self.tls_ca.clone().or_else(|| variable("NEXUS_TLS_CA").map(PathBuf::from));
        let ca_file = ca_file.map(std::path::absolute).transpose().context("invalid --tls-ca")?;
        Ok(Endpoint::Servers { addresses, token: token.expose().to_owned(), ca_file })
    }

    /// The addresses of `--server`, else those in `NEXUS_SERVER`.
    pub fn addresses(&self) -> CodedResult<Vec<String>> {
        match variable("NEXUS_SERVER").filter(|_| self.server.is_empty()) {
            Some(list) => {
                (list.to_string_lossy().split(',').map(address).collect::<CodedResult<_>>()).context("NEXUS_SERVER")
            }
            None => Ok(self.server.clone()),
        }
    }
}

pub fn variable(name: &str) -> Option<std::ffi::OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

/// Parses the address of a server, and adds the default port if it has none.
pub fn address(text: &str) -> CodedResult<String> {
    HostPort::of_peer(text).map(|address| address.or_port(DEFAULT_PORT).to_string()).or_code(ErrorCode::InvalidInput)
}

/// Keeps the global flags for the rest of the process.
pub fn init(flags: ServerFlags, mount: Option<PathBuf>) -> CodedResult<()> {
    if mount.is_some() && !flags.server.is_empty() {
        return Err(
            error!(InvalidInput, "--mount selects a local volume, and --server a remote one").hint("leave one out")
        );
    }
    let (flags, _) = FLAGS.get_or_init(|| (flags, mount));
    flags.token_file.as_deref().map_or(Ok(()), Token::use_file)
}

/// The flags that were given, without the environment.
pub fn server_flags() -> &'static ServerFlags {
    &FLAGS.get_or_init(Default::default).0
}

/// The value of `--mount`.
pub fn mount_flag() -> Option<&'static Path> {
    FLAGS.get_or_init(Default::default).1.as_deref()
}

/// Whether the command is for a server. `--mount` takes precedence over `NEXUS_SERVER`.
pub fn has_server() -> bool {
    !server_flags().server.is_empty() || mount_flag().is_none() && variable("NEXUS_SERVER").is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_gets_the_default_port() {
        for (typed, full) in [("hub", "hub:7421"), ("hub:1", "hub:1"), ("::1", "[::1]:7421")] {
            assert_eq!(address(typed).as_deref(), Ok(full));
        }
        for bad in ["", ":7421", "hub:0", "hub:x"] {
            assert!(address(bad).is_err(), "{bad}");
        }
    }
}
