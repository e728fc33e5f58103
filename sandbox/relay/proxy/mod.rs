//! Chooses an upstream proxy from the proxy variables, and opens a tunnel through it.

pub(crate) mod http;
pub(crate) mod socks;

use std::fmt;
use std::io::Write;
use std::net::{IpAddr, TcpStream};
use std::time::Duration;

use base64::Engine;
use percent_encoding::percent_decode_str;

use self::http::Head;
use crate::error::Refusal;
use crate::rules::{parse_range, split_port};

/// The variables that the relay reads, and that the command must not get.
pub const PROXY_VARIABLES: [&str; 8] =
    ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY", "http_proxy", "https_proxy", "all_proxy", "no_proxy"];

const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// A name in lower case or an address without brackets, and a port.
#[derive(Clone, PartialEq)]
pub(crate) struct Endpoint {
    pub host: String,
    pub port: u16,
}

impl Endpoint {
    pub(crate) fn new(host: &str, port: u16) -> Self {
        Self { host: host.trim_matches(['[', ']']).trim_end_matches('.').to_ascii_lowercase(), port }
    }

    fn parse(text: &str, default_port: u16) -> Option<Self> {
        let (host, port) = split_port(text);
        let port = port.map_or(Some(default_port), |port| port.parse().ok())?;
        (!host.is_empty()).then(|| Self::new(host, port))
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') { write!(out, "[{host}]:{port}") } else { write!(out, "{host}:{port}") }
    }
}

/// The value of one variable. It is parsed on use, so that a bad value fails only the connections that need it.
struct Setting {
    variable: &'static str,
    url: String,
}

pub(crate) struct Proxies {
    http: Option<Setting>,
    https: Option<Setting>,
    all: Option<Setting>,
    exceptions: Vec<String>,
}

impl Proxies {
    pub(crate) fn new(get: impl Fn(&str) -> Option<String>) -> Self {
        // As in curl, the lower-case variable wins.
        let value = |name: &str| [&name.to_lowercase(), name].into_iter().filter_map(&get).find(|url| !url.is_empty());
        let setting = |variable| value(variable).map(|url| Setting { variable, url });
        let exceptions = value("NO_PROXY").unwrap_or_default().to_ascii_lowercase();
        Self {
            http: setting("HTTP_PROXY"),
            https: setting("HTTPS_PROXY"),
            all: setting("ALL_PROXY"),
            exceptions: exceptions.split([',', ' ']).filter(|entry| !entry.is_empty()).map(str::to_owned).collect(),
        }
    }

    /// Where the user's proxies listen.
    pub(crate) fn endpoints(&self) -> Vec<Endpoint> {
        let settings = [&self.http, &self.https, &self.all].into_iter().flatten();
        settings.filter_map(|setting| Some(Proxy::parse(&setting.url)?.endpoint)).collect()
    }

    /// The proxy for a name or an address, or `None` for a direct connection.
    pub(crate) fn choose(&self, host: &str, port: u16) -> Result<Option<Proxy>, Refusal> {
        let of_port = if port == 80 { &self.http } else { &self.https };
        let Some(setting) = of_port.as_ref().or(self.all.as_ref()) else { return Ok(None) };
        let is_loopback = host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
        if is_loopback || self.exceptions.iter().any(|entry| is_exception(entry, host, port)) {
            return Ok(None);
        }
        // The value may hold a password, so the message names only the variable.
        let unusable = || {
            Refusal::Failed(format!("{} is not of the form http://HOST:PORT or socks5://HOST:PORT", setting.variable))
        };
        Proxy::parse(&setting.url).map(Some).ok_or_else(unusable)
    }
}

fn is_exception(entry: &str, host: &str, port: u16) -> bool {
    let (pattern, only_port) = split_port(entry);
    if only_port.is_some_and(|only| only.parse() != Ok(port)) {
        return false;
    }
    if let Some(range) = parse_range(pattern) {
        return host.parse::<IpAddr>().is_ok_and(|address| range.contains(&address));
    }
    let domain = pattern.trim_start_matches('*').trim_matches('.');
    pattern == "*" || host.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

#[derive(Clone, Copy, PartialEq)]
enum Protocol {
    Http,
    Socks4,
    Socks4a,
    Socks5,
}

struct Credentials {
    user: Vec<u8>,
    password: Vec<u8>,
}

pub(crate) struct Proxy {
    pub endpoint: Endpoint,
    protocol: Protocol,
    credentials: Option<Credentials>,
}

/// What has become of the request for a tunnel.
pub(crate) enum Tunnel {
    Open,
    /// An HTTP proxy has answered with this status. It may still forward plain HTTP.
    Refused(u16),
}

impl Proxy {
    fn parse(url: &str) -> Option<Self> {
        let (scheme, rest) = url.trim().split_once("://").unwrap_or(("http", url.trim()));
        let protocol = match scheme.to_ascii_lowercase().as_str() {
            "http" => Protocol::Http,
            "socks4" => Protocol::Socks4,
            "socks4a" => Protocol::Socks4a,
            "socks" | "socks5" | "socks5h" => Protocol::Socks5,
            _ => return None,
        };
        let (login, location) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let credentials = (!login.is_empty()).then(|| Credentials {
            user: percent_decode_str(user).collect(),
            password: percent_decode_str(password).collect(),
        });
        let default_port = if protocol == Protocol::Http { 80 } else { 1080 };
        Some(Self { endpoint: Endpoint::parse(location.split('/').next()?, default_port)?, protocol, credentials })
    }

    /// Whether it can be given a name instead of an address.
    pub(crate) fn resolves_names(&self) -> bool {
        self.protocol != Protocol::Socks4
    }

    /// The header lines that every request to an HTTP proxy has.
    pub(crate) fn headers(&self) -> String {
        let Some(Credentials { user, password }) = &self.credentials else { return String::new() };
        let encoded = base64::engine::general_purpose::STANDARD.encode([user.as_slice(), b":", password].concat());
        format!("Proxy-Authorization: Basic {encoded}\r\n")
    }

    /// Turns `stream`, a blocking connection to the proxy, into a tunnel to `target`.
    pub(crate) fn tunnel(&self, mut stream: &TcpStream, target: &Endpoint) -> Result<Tunnel, Refusal> {
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        match self.protocol {
            Protocol::Socks4 | Protocol::Socks4a => socks::connect_v4(stream, target, self.credentials.as_ref())?,
            Protocol::Socks5 => socks::connect_v5(stream, target, self.credentials.as_ref())?,
            Protocol::Http => {
                let request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{}\r\n", self.headers());
                stream.write_all(request.as_bytes())?;
                match Head::read(stream).ok().map(|head| head.status) {
                    Some(200..=299) => {}
                    Some(status) => return Ok(Tunnel::Refused(status)),
                    None => return Err(Refusal::Failed("the proxy did not answer in HTTP".to_owned())),
                }
            }
        }
        Ok(Tunnel::Open)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxies(variables: &[(&str, &str)]) -> Proxies {
        Proxies::new(|name| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| value.to_string()))
    }

    fn chosen(proxies: &Proxies, host: &str, port: u16) -> Option<String> {
        proxies.choose(host, port).unwrap().map(|proxy| format!("{} {}", proxy.endpoint.host, proxy.endpoint.port))
    }

    #[test]
    fn the_port_selects_the_variable() {
        let proxies = proxies(&[("https_proxy", "http://[::1]:1/"), ("HTTPS_PROXY", "x:2"), ("ALL_PROXY", "all:3")]);
        assert_eq!(chosen(&proxies, "a.test", 443).unwrap(), "::1 1");
        assert_eq!(chosen(&proxies, "a.test", 22).unwrap(), "::1 1");
        assert_eq!(chosen(&proxies, "a.test", 80).unwrap(), "all 3");
    }

    #[test]
    fn no_proxy_matches_domains_ports_and_ranges() {
        let some = proxies(&[("ALL_PROXY", "p:1"), ("NO_PROXY", "A.test, .b.test,c.test:22,10.0.0.0/8")]);
        for host in ["a.test", "x.a.test", "x.b.test", "10.1.1.1", "127.0.0.1"] {
            assert_eq!(chosen(&some, host, 443), None, "{host}");
        }
        for host in ["xa.test", "c.test", "11.1.1.1"] {
            assert!(chosen(&some, host, 443).is_some(), "{host}");
        }
        assert_eq!(chosen(&some, "c.test", 22), None);
        assert_eq!(chosen(&proxies(&[("ALL_PROXY", "p:1"), ("no_proxy", "*")]), "a.test", 443), None);
    }

    #[test]
    fn credentials_go_to_the_proxy_and_not_into_errors() {
        assert_eq!(
            Proxy::parse("http://me:p%40ss@p:1").unwrap().headers(),
            "Proxy-Authorization: Basic bWU6cEBzcw==\r\n"
        );
        let error = proxies(&[("ALL_PROXY", "ftp://me:secret@p:1")]).choose("a.test", 443).err().unwrap();
        assert_eq!(error.to_string(), "ALL_PROXY is not of the form http://HOST:PORT or socks5://HOST:PORT");
    }
}
