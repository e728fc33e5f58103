//! [`Options`]: the connection settings in a `postgres://` URL.

use std::error::Error;
use std::time::Duration;

use nexus_errors::{CodedResult, error};
use tokio_postgres::Config;
use tokio_postgres::config::{ChannelBinding, SslMode, SslNegotiation};

use super::parameters::{Environment, Parameters};
use super::tls::TlsOptions;
use crate::server::ServerUrl;

const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const DEFAULT_QUERY_TIMEOUT: Duration = Duration::from_secs(4);
const MAX_TIMEOUT_SECONDS: u32 = 3600;
const DEFAULT_SOCKET_DIR: &str = "/var/run/postgresql";
const DEFAULT_PORT: u16 = 5432;

/// How to connect to a server.
pub(crate) struct Options {
    /// One for each host, in the order in which they are tried.
    pub hosts: Vec<Config>,
    pub tls: TlsOptions,
    /// The limit for connecting to each host.
    pub connect_timeout: Duration,
    /// The limit for each statement.
    pub query_timeout: Duration,
}

impl Options {
    pub(super) fn parse(url: &ServerUrl, environment: Environment<'_>) -> CodedResult<Options> {
        let mut given = Parameters::parse(url, environment)?;
        let tls = TlsOptions::take(&mut given, environment)?;
        // For libpq, zero means no limit. Here every wait has one.
        let connect_timeout = match given.take_number("connect_timeout")? {
            None | Some(0) => DEFAULT_CONNECT_TIMEOUT,
            Some(seconds) => Duration::from_secs(seconds.min(MAX_TIMEOUT_SECONDS).into()),
        };
        let query_timeout = match given.take_number("query_timeout")? {
            None => DEFAULT_QUERY_TIMEOUT,
            Some(seconds @ 1..=MAX_TIMEOUT_SECONDS) => Duration::from_secs(seconds.into()),
            Some(_) => {
                return Err(error!(InvalidInput, "query_timeout must be from 1 to {MAX_TIMEOUT_SECONDS} seconds"));
            }
        };
        let mut common = take_session(&mut given)?;
        take_keepalives(&mut given, &mut common)?;
        common.ssl_mode(tls.mode).connect_timeout(connect_timeout);
        let hosts = take_hosts(&mut given, &common)?;
        given.finish().map(|()| Options { hosts, tls, connect_timeout, query_timeout })
    }
}

fn take_session(given: &mut Parameters) -> CodedResult<Config> {
    let mut config = Config::new();
    given.take("user").map(|user| config.user(user));
    given.take("password").map(|password| config.password(password));
    given.take("dbname").map(|database| config.dbname(database));
    given.take("options").map(|options| config.options(options));
    let fallback = given.take("fallback_application_name");
    config.application_name(given.take("application_name").or(fallback).as_deref().unwrap_or("nexus"));
    let bindings = [
        ("disable", ChannelBinding::Disable),
        ("prefer", ChannelBinding::Prefer),
        ("require", ChannelBinding::Require),
    ];
    given.take_choice("channel_binding", &bindings)?.map(|binding| config.channel_binding(binding));
    let negotiations = [("postgres", SslNegotiation::Postgres), ("direct", SslNegotiation::Direct)];
    given.take_choice("sslnegotiation", &negotiations)?.map(|negotiation| config.ssl_negotiation(negotiation));
    // The services write, so only a primary will do. Their text is always UTF-8.
    given.take_choice(
        "target_session_attrs",
        &["any", "read-write", "primary", "prefer-standby"].map(|word| (word, ())),
    )?;
    given.take_choice("gssencmode", &[("disable", ()), ("prefer", ())])?;
    given.take("client_encoding");
    Ok(config)
}

fn take_keepalives(given: &mut Parameters, config: &mut Config) -> CodedResult<()> {
    given.take_number("keepalives")?.map(|is_on| config.keepalives(is_on != 0));
    // Zero stands for the system's default.
    let mut take = |name| given.take_number(name).map(|number| number.filter(|number| *number > 0));
    take("keepalives_idle")?.map(|seconds| config.keepalives_idle(Duration::from_secs(seconds.into())));
    take("keepalives_interval")?.map(|seconds| config.keepalives_interval(Duration::from_secs(seconds.into())));
    take("keepalives_count")?.or(take("keepalives_retries")?).map(|count| config.keepalives_retries(count));
    take("tcp_user_timeout")?.map(|millis| config.tcp_user_timeout(Duration::from_millis(millis.into())));
    Ok(())
}

fn take_hosts(given: &mut Parameters, common: &Config) -> CodedResult<Vec<Config>> {
    let names = given.take_list("host");
    let addresses = given.take_list("hostaddr");
    let ports = given.take_list("port");
    let count = names.len().max(addresses.len()).max(1);
    if ![0, count].contains(&names.len())
        || ![0, count].contains(&addresses.len())
        || ![0, 1, count].contains(&ports.len())
    {
        return Err(error!(InvalidInput, "host, hostaddr and port must list the same number of servers"));
    }
    let mut hosts = Vec::new();
    for index in 0..count {
        let mut config = common.clone();
        let name = names.get(index).filter(|name| !name.is_empty());
        let address = addresses.get(index).filter(|address| !address.is_empty());
        let host = name.or(address).map_or(DEFAULT_SOCKET_DIR, String::as_str);
        if let Some(address) = address {
            config.hostaddr(address.parse().map_err(|_| error!(InvalidInput, "hostaddr must be an IP address"))?);
        } else if host.starts_with('/') {
            // As in libpq, a Unix socket is never encrypted.
            config.ssl_mode(SslMode::Disable).ssl_negotiation(SslNegotiation::Postgres);
        }
        let port = ports.get(index).or(ports.first()).filter(|port| !port.is_empty());
        let port =
            port.map_or(Ok(DEFAULT_PORT), |port| port.parse()).map_err(|_| error!(InvalidInput, "invalid port"))?;
        config.host(host).port(port);
        hosts.push(config);
    }
    if given.take_choice("load_balance_hosts", &[("disable", false), ("random", true)])? == Some(true) {
        fastrand::shuffle(&mut hosts);
    }
    Ok(hosts)
}

/// Describes an error with its cause. The details of a server's error are left out, since they quote stored values.
pub(super) fn describe(error: &tokio_postgres::Error) -> String {
    match (error.as_db_error(), error.source()) {
        (Some(error), _) => error.message().to_owned(),
        (None, Some(cause)) => format!("{error}: {cause}"),
        (None, None) => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use tokio_postgres::config::Host;

    use super::*;

    fn parse(url: &str) -> CodedResult<Options> {
        let environment = |name: &str| match name {
            "PGPASSWORD" => Some("default".to_owned()),
            "PGSSLMODE" => Some("require".to_owned()),
            _ => None,
        };
        Options::parse(&url.parse().unwrap(), &environment)
    }

    #[test]
    fn the_url_overrides_the_environment() {
        let given = &parse("postgres://me:a%40b@db?sslmode=disable").unwrap().hosts[0];
        assert_eq!((given.get_password(), given.get_ssl_mode()), (Some(&b"a@b"[..]), SslMode::Disable));
        let default = &parse("postgres://me@db").unwrap().hosts[0];
        assert_eq!((default.get_password(), default.get_ssl_mode()), (Some(&b"default"[..]), SslMode::Require));
    }

    #[test]
    fn hosts_and_ports_are_read_as_libpq_reads_them() {
        for (url, expected) in [
            ("postgres://", "/var/run/postgresql:5432"),
            ("postgres://me@:7/db?host=/run/pg", "/run/pg:7"),
            ("postgresql://%2Frun%2Fpg/db", "/run/pg:5432"),
            ("postgres://a:1,[::1],c:3/db", "a:1 ::1:5432 c:3"),
            ("postgres://ignored:9/db?host=a,b&port=1", "a:1 b:1"),
            ("postgres:///db?hostaddr=127.0.0.1", "127.0.0.1:5432"),
        ] {
            let show = |config: &Config| match &config.get_hosts()[0] {
                Host::Tcp(name) => format!("{name}:{}", config.get_ports()[0]),
                Host::Unix(dir) => format!("{}:{}", dir.display(), config.get_ports()[0]),
            };
            assert_eq!(parse(url).unwrap().hosts.iter().map(show).collect::<Vec<_>>().join(" "), expected);
        }
    }

    #[test]
    fn the_parameters_of_libpq_are_accepted_in_its_units() {
        let url = "postgres://db?target_session_attrs=primary&gssencmode=disable&client_encoding=UTF8&keepalives_count=3\
            &connect_timeout=0&tcp_user_timeout=1500&sslcompression=0&ssl_min_protocol_version=TLSv1.2&ssl=true";
        let config = &parse(url).unwrap().hosts[0];
        assert_eq!(config.get_keepalives_retries(), Some(3));
        assert_eq!(config.get_tcp_user_timeout(), Some(&Duration::from_millis(1500)));
    }

    #[test]
    fn bad_urls_are_refused_with_their_cause() {
        for (url, cause) in [
            ("mysql://me:secret@db", "postgres://"),
            ("postgres://me:secret@db:port", "port"),
            ("postgres://me:secret@db?host=a,b&port=1,2,3", "same number"),
            ("postgres://me:secret@db?colour=red", "colour"),
            ("postgres://me:secret@db?sslcrl=list", "sslcrl"),
            ("postgres://me:secret@db?gssencmode=require", "gssencmode"),
            ("postgres://me:secret@db?target_session_attrs=standby", "primary"),
            ("postgres://me:secret@db?sslmode=yes", "unsupported sslmode"),
            ("postgres://me:secret@db?sslmode=verify-ca", "needs sslrootcert"),
            ("postgres://me:secret@db?sslmode=require&sslrootcert=system", "needs sslmode=verify-full"),
            ("postgres://me:secret@db?query_timeout=0", "query_timeout"),
        ] {
            let problem = parse(url).err().unwrap().to_string();
            assert!(problem.contains(cause) && !problem.contains("secret"), "{url}: {problem}");
        }
    }
}
