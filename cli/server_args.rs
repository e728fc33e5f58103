//! [`ServerArgs`]: the flags of a server, which `serve` and `mount --serve` share.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use nexus::config::input;
use nexus_client::values::typed_path;
use nexus_errors::{CodedResult, ErrorCode, OrCode, error};
use nexus_mount::daemon::ServerSettings;
use nexus_remote::{DEFAULT_PORT, Limits};

/// The heading of these flags in `--help`.
pub(crate) const SERVER_OPTIONS: &str = "Server options";
const LEASES: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(3600);
const LIMITS: RangeInclusive<i64> = 1..=1 << 24;

/// The flags of a server. They need the command's argument `serve`, which is its address.
#[derive(Args, Debug, Clone, Default)]
pub(crate) struct ServerArgs {
    /// How long a client that has lost its connection keeps its locks and its cache, 1s to 1h [default: 30s]
    #[arg(long, value_name = "DURATION", requires = "serve", value_parser = lease, help_heading = SERVER_OPTIONS)]
    lease: Option<Duration>,
    /// Present this certificate chain (PEM) to clients whose token has no pin. New tokens then have none
    #[arg(long, value_name = "FILE", requires_all = ["serve", "tls_key"], value_parser = typed_path(), help_heading = SERVER_OPTIONS)]
    tls_cert: Option<PathBuf>,
    /// The private key (PEM) of --tls-cert
    #[arg(long, value_name = "FILE", requires = "tls_cert", value_parser = typed_path(), help_heading = SERVER_OPTIONS)]
    tls_key: Option<PathBuf>,
    /// The most connections of all clients [default: 1024]
    #[arg(long, value_name = "N", requires = "serve", value_parser = clap::value_parser!(u32).range(LIMITS), help_heading = SERVER_OPTIONS)]
    max_connections: Option<u32>,
    /// The most connections of one user or agent [default: 64]
    #[arg(long, value_name = "N", requires = "serve", value_parser = clap::value_parser!(u32).range(LIMITS), help_heading = SERVER_OPTIONS)]
    max_client_connections: Option<u32>,
    /// The most open files and directories of one client [default: 16384]
    #[arg(long, value_name = "N", requires = "serve", value_parser = clap::value_parser!(u32).range(LIMITS), help_heading = SERVER_OPTIONS)]
    max_client_handles: Option<u32>,
    /// The most branches of a user who is no admin, with its agents [default: 64, and no limit for operators]
    #[arg(long, value_name = "N", requires = "serve", help_heading = SERVER_OPTIONS)]
    max_branches: Option<usize>,
}

impl ServerArgs {
    /// The settings of a server on `address`.
    pub(crate) fn settings(&self, address: SocketAddr) -> CodedResult<ServerSettings> {
        let (default, or) = (Limits::default(), |given: Option<u32>, default| given.map_or(default, |n| n as usize));
        let limits = Limits {
            lease: self.lease.unwrap_or(default.lease),
            connections: or(self.max_connections, default.connections),
            connections_per_principal: or(self.max_client_connections, default.connections_per_principal),
            handles: or(self.max_client_handles, default.handles),
            branches: self.max_branches,
        };
        let absolute = |path: &Option<PathBuf>| {
            path.as_deref().map(|path| input::path_from(path, None)).transpose().or_code(ErrorCode::InvalidInput)
        };
        Ok(ServerSettings { address, limits, certificate: absolute(&self.tls_cert)?.zip(absolute(&self.tls_key)?) })
    }
}

/// Parses the address on which a server listens.
pub(crate) fn listen_address(text: &str) -> CodedResult<SocketAddr> {
    let mut address = input::listen_address(text).or_code(ErrorCode::InvalidInput)?;
    // The parser is that of zones, and fills in their port.
    if address.port() == input::DEFAULT_PORT && !text.contains(&input::DEFAULT_PORT.to_string()) {
        address.set_port(DEFAULT_PORT);
    }
    Ok(address)
}

fn lease(text: &str) -> CodedResult<Duration> {
    let lease = Some(input::duration(text).or_code(ErrorCode::InvalidInput)?).filter(|lease| LEASES.contains(lease));
    lease.ok_or_else(|| error!(InvalidInput, "invalid lease {text:?}: expected between 1s and 1h"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_without_a_port_gets_that_of_servers() {
        for (typed, full) in [("127.0.0.1", "127.0.0.1:7421"), (":7420", "0.0.0.0:7420"), ("[::1]:0", "[::1]:0")] {
            assert_eq!(listen_address(typed).unwrap().to_string(), full);
        }
    }

    #[test]
    fn a_lease_is_between_a_second_and_an_hour() {
        assert_eq!([lease("1500ms"), lease("2")], [Ok(Duration::from_millis(1500)), Ok(Duration::from_secs(2))]);
        for bad in ["0", "999ms", "2h", "soon"] {
            assert!(lease(bad).is_err(), "{bad}");
        }
    }
}
