//! [`Server`]: connects to a Redis server, and interprets its errors.

use std::time::Duration;

use nexus_errors::{CodedResult, Context, ErrorCode, OrCode, error};
use nexus_kernel::error::Error;
use redis::{
    Client, Cmd, Connection, ConnectionAddr, ConnectionInfo, FromRedisValue, IntoConnectionInfo, ProtocolVersion,
    RedisError, TlsCertificates,
};

use crate::server::ServerUrl;
use crate::server::pool::{Attempt, Failure};

/// The limit for connecting, and for each read and write. A cache that is slower is of no use.
pub(super) const TIMEOUT: Duration = Duration::from_secs(1);

/// The address and credentials of a server.
pub(crate) struct Server {
    /// The server, as errors call it.
    pub name: String,
    client: Client,
}

/// Parses a URL into the connection settings and the path of the file of certificate authorities.
pub(super) fn parse(url: &ServerUrl) -> CodedResult<(ConnectionInfo, Option<String>)> {
    let mut url = url.clone();
    let roots = url.take_parameter("sslrootcert");
    let info = url.expose().into_connection_info().or_code(ErrorCode::InvalidInput)?;
    match info.addr() {
        ConnectionAddr::TcpTls { insecure: true, .. } => {
            return Err(error!(InvalidInput, "#insecure is not supported")
                .hint("name the server's authority with ?sslrootcert=FILE"));
        }
        ConnectionAddr::TcpTls { .. } => {}
        _ if roots.is_some() => return Err(error!(InvalidInput, "sslrootcert needs TLS").hint("use rediss://")),
        _ => {}
    }
    // Subscriptions rely on the replies of version 2, which every server supports.
    let settings = info.redis_settings().clone().set_protocol(ProtocolVersion::RESP2);
    Ok((info.set_redis_settings(settings), roots))
}

impl Server {
    /// Prepares connections to `url`.
    pub(super) fn new(name: String, url: &ServerUrl) -> CodedResult<Server> {
        // The client uses the process's default provider. This fails only if there is one already.
        #[expect(deprecated, reason = "Cargo.toml says why TLS stays on ring")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let client = match parse(url)? {
            (info, None) => Client::open(info),
            (info, Some(path)) => {
                let pem = std::fs::read(&path).with_context(|| format!("cannot read sslrootcert {path}"))?;
                Client::build_with_tls(info, TlsCertificates { client_tls: None, root_cert: Some(pem) })
            }
        };
        Ok(Server { name, client: client.or_code(ErrorCode::InvalidInput)? })
    }

    /// Opens a connection.
    pub(super) fn connect(&self) -> Attempt<Connection> {
        let connection = self.client.get_connection_with_timeout(TIMEOUT).map_err(broken)?;
        connection.set_read_timeout(Some(TIMEOUT)).map_err(broken)?;
        connection.set_write_timeout(Some(TIMEOUT)).map_err(broken)?;
        Ok(connection)
    }

    /// Runs a command.
    pub(super) fn run<T: FromRedisValue>(&self, connection: &mut Connection, command: &Cmd) -> Attempt<T> {
        command.query(connection).map_err(|error| match error.code() {
            // After a failover, the address may lead to the new primary.
            None | Some("READONLY" | "LOADING" | "NOAUTH") => broken(error),
            Some(_) => Failure::Rejected(Error::Io(format!("{}: {error}", self.name))),
        })
    }
}

fn broken(error: RedisError) -> Failure {
    if error.is_timeout() { Failure::TimedOut } else { Failure::Disconnected(error.to_string()) }
}
