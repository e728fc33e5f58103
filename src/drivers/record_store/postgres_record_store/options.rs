//! [`Options`]: the connection settings in a `postgres://` URL.

use std::error::Error;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use nexus_errors::{CodedResult, error};
use tokio_postgres::Config;
use tokio_postgres::config::{Host, SslMode};

use super::tls::{Roots, Verification};
use crate::server::ServerUrl;

const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const DEFAULT_QUERY_TIMEOUT: Duration = Duration::from_secs(4);
const MAX_TIMEOUT_SECONDS: u64 = 3600;

/// How to connect to a server.
pub struct Options {
    pub config: Config,
    pub verification: Verification,
    /// The limit for connecting to each host.
    pub connect_timeout: Duration,
    /// The limit for each statement.
    pub query_timeout: Duration,
}

impl Options {
    /// Parses `url`. `default_password` applies if it has none.
    pub fn parse(url: &ServerUrl, default_password: Option<OsString>) -> CodedResult<Options> {
        if !matches!(url.scheme(), "postgres" | "postgresql") {
            return Err(error!(InvalidInput, "expected a URL such as postgres://USER@HOST/DATABASE"));
        }
        let mut url = url.clone();
        let (mode, verification) = tls_settings(url.take_parameter("sslmode"), url.take_parameter("sslrootcert"))?;
        let connect_timeout = take_seconds(&mut url, "connect_timeout")?.unwrap_or(DEFAULT_CONNECT_TIMEOUT);
        let query_timeout = take_seconds(&mut url, "query_timeout")?.unwrap_or(DEFAULT_QUERY_TIMEOUT);
        let mut config: Config = url.expose().parse().map_err(|error| error!(InvalidInput, "{}", describe(&error)))?;
        let hosts = config.get_hosts();
        if hosts.is_empty() || hosts.contains(&Host::Tcp(String::new())) {
            return Err(error!(InvalidInput, "the URL has no host")
                .hint("name one, or a socket directory with ?host=/run/postgresql"));
        }
        // As in libpq, a Unix socket is never encrypted.
        let is_local = hosts.iter().all(|host| matches!(host, Host::Unix(_)));
        config.ssl_mode(if is_local { SslMode::Disable } else { mode }).connect_timeout(connect_timeout);
        if let (None, Some(password)) = (config.get_password(), default_password) {
            config.password(password.as_bytes());
        }
        if config.get_application_name().is_none() {
            config.application_name("nexus");
        }
        Ok(Options { config, verification, connect_timeout, query_timeout })
    }
}

/// Interprets libpq's `sslmode` and `sslrootcert`.
fn tls_settings(mode: Option<String>, root: Option<String>) -> CodedResult<(SslMode, Verification)> {
    let roots = root.map(|root| if root == "system" { Roots::System } else { Roots::File(root.into()) });
    Ok(match (mode.as_deref(), roots) {
        (Some("disable"), _) => (SslMode::Disable, Verification::None),
        (Some("verify-full"), roots) | (None, roots @ Some(Roots::System)) => {
            (SslMode::Require, Verification::Full(roots.unwrap_or(Roots::System)))
        }
        // Anyone can get a certificate from a public authority, so without the name it proves nothing.
        (_, Some(Roots::System)) => return Err(error!(InvalidInput, "sslrootcert=system needs sslmode=verify-full")),
        (Some("verify-ca"), None) => return Err(error!(InvalidInput, "sslmode=verify-ca needs sslrootcert=FILE")),
        (Some("require" | "verify-ca"), roots) => {
            (SslMode::Require, roots.map_or(Verification::None, Verification::Chain))
        }
        (None | Some("allow" | "prefer"), roots) => {
            (SslMode::Prefer, roots.map_or(Verification::None, Verification::Chain))
        }
        (Some(_), _) => {
            return Err(error!(InvalidInput, "unknown sslmode")
                .hint("use disable, allow, prefer, require, verify-ca or verify-full"));
        }
    })
}

fn take_seconds(url: &mut ServerUrl, name: &str) -> CodedResult<Option<Duration>> {
    match url.take_parameter(name).map(|text| text.parse()) {
        None => Ok(None),
        Some(Ok(seconds @ 1..=MAX_TIMEOUT_SECONDS)) => Ok(Some(Duration::from_secs(seconds))),
        Some(_) => Err(error!(InvalidInput, "{name} must be a number of seconds from 1 to {MAX_TIMEOUT_SECONDS}")),
    }
}

/// Describes an error with its cause. The details of a server's error are left out, since they quote stored values.
pub fn describe(error: &tokio_postgres::Error) -> String {
    match (error.as_db_error(), error.source()) {
        (Some(error), _) => error.message().to_owned(),
        (None, Some(cause)) => format!("{error}: {cause}"),
        (None, None) => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(url: &str) -> CodedResult<Options> {
        Options::parse(&url.parse().unwrap(), Some("default".into()))
    }

    #[test]
    fn the_password_in_the_url_overrides_the_default() {
        assert_eq!(parse("postgres://me:a%40b@db").unwrap().config.get_password(), Some(&b"a@b"[..]));
        assert_eq!(parse("postgres://me@db").unwrap().config.get_password(), Some(&b"default"[..]));
    }

    #[test]
    fn bad_urls_are_refused_with_their_cause() {
        for (url, cause) in [
            ("mysql://me:secret@db", "postgres://"),
            ("postgres://me:secret@/nexus", "no host"),
            ("postgres://me:secret@db:port", "port"),
            ("postgres://me:secret@db?colour=red", "colour"),
            ("postgres://me:secret@db?sslmode=yes", "unknown sslmode"),
            ("postgres://me:secret@db?sslmode=verify-ca", "needs sslrootcert"),
            ("postgres://me:secret@db?sslmode=require&sslrootcert=system", "needs sslmode=verify-full"),
            ("postgres://me:secret@db?query_timeout=0", "query_timeout"),
        ] {
            let problem = parse(url).err().unwrap().to_string();
            assert!(problem.contains(cause) && !problem.contains("secret"), "{url}: {problem}");
        }
    }
}
