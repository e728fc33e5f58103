//! Chooses an upstream HTTP proxy from the proxy variables, and opens a tunnel through it.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpStream};
use std::time::Duration;

use base64::Engine;

use crate::error::Refusal;
use crate::rules::{parse_range, split_port};

/// The variables that the relay reads, and that the command must not get.
pub const PROXY_VARIABLES: [&str; 8] =
    ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY", "http_proxy", "https_proxy", "all_proxy", "no_proxy"];

const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_REPLY_BYTES: usize = 16 * 1024;

/// The value of one variable. It is parsed on use, so that a bad value fails only the connections that need it.
struct Setting {
    variable: &'static str,
    url: String,
}

pub(crate) struct Proxies {
    http: Option<Setting>,
    https: Option<Setting>,
    exceptions: Vec<String>,
}

impl Proxies {
    pub fn new(get: impl Fn(&str) -> Option<String>) -> Self {
        // As in curl, the lower-case variable wins.
        let value = |name: &str| [&name.to_lowercase(), name].into_iter().filter_map(&get).find(|url| !url.is_empty());
        let setting = |variable| value(variable).map(|url| Setting { variable, url });
        let exceptions = value("NO_PROXY").unwrap_or_default().to_ascii_lowercase();
        Self {
            http: setting("HTTP_PROXY").or_else(|| setting("ALL_PROXY")),
            https: setting("HTTPS_PROXY").or_else(|| setting("ALL_PROXY")),
            exceptions: exceptions.split([',', ' ']).filter(|entry| !entry.is_empty()).map(str::to_owned).collect(),
        }
    }

    /// The proxy for a name or an address, or `None` for a direct connection.
    pub fn choose(&self, host: &str, port: u16) -> Result<Option<Proxy>, Refusal> {
        let Some(setting) = (if port == 80 { &self.http } else { &self.https }) else { return Ok(None) };
        let is_loopback = host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
        if is_loopback || self.exceptions.iter().any(|entry| is_exception(entry, host, port)) {
            return Ok(None);
        }
        // The value may hold a password, so the message names only the variable.
        let unusable = || Refusal::Failed(format!("{} is not of the form http://HOST:PORT", setting.variable));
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

pub(crate) struct Proxy {
    pub host: String,
    pub port: u16,
    /// The user and the password in Base64.
    credentials: Option<String>,
}

impl Proxy {
    fn parse(url: &str) -> Option<Self> {
        let (scheme, rest) = url.trim().split_once("://").unwrap_or(("http", url.trim()));
        let (user, location) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (host, port) = split_port(location.split('/').next()?);
        if !scheme.eq_ignore_ascii_case("http") || host.is_empty() {
            return None;
        }
        let credentials = (!user.is_empty()).then(|| {
            let pair = if user.contains(':') { user.to_owned() } else { format!("{user}:") };
            base64::engine::general_purpose::STANDARD.encode(percent_decode(&pair))
        });
        let port = port.map_or(Some(80), |port| port.parse().ok())?;
        Some(Self { host: host.trim_matches(['[', ']']).to_owned(), port, credentials })
    }

    fn request(&self, host: &str, port: u16) -> String {
        let target = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let authorization = self.credentials.as_ref().map(|text| format!("Proxy-Authorization: Basic {text}\r\n"));
        format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{}\r\n", authorization.unwrap_or_default())
    }

    /// Turns `stream`, a blocking connection to the proxy, into a tunnel to `host`.
    pub fn tunnel(&self, mut stream: &TcpStream, host: &str, port: u16) -> Result<(), Refusal> {
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        stream.write_all(self.request(host, port).as_bytes())?;
        read_reply(stream)
    }
}

fn read_reply(mut stream: impl Read) -> Result<(), Refusal> {
    // One byte at a time, because what follows the reply belongs to the client.
    let mut reply = Vec::new();
    while !reply.ends_with(b"\n\r\n") && !reply.ends_with(b"\n\n") {
        let mut byte = [0];
        if reply.len() >= MAX_REPLY_BYTES || stream.read_exact(&mut byte).is_err() {
            return Err(Refusal::Failed("the proxy did not answer".to_owned()));
        }
        reply.extend(byte);
    }
    let reply = String::from_utf8_lossy(&reply);
    let status = reply.strip_prefix("HTTP/").and_then(|rest| rest.split_whitespace().nth(1)?.parse::<u16>().ok());
    match status {
        Some(200..=299) => Ok(()),
        Some(status) => Err(Refusal::Failed(format!("the proxy answered with status {status}"))),
        None => Err(Refusal::Failed("the proxy did not answer in HTTP".to_owned())),
    }
}

fn percent_decode(text: &str) -> Vec<u8> {
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        match part.split_at_checked(2).map(|(digits, rest)| (u8::from_str_radix(digits, 16), rest)) {
            Some((Ok(byte), rest)) => bytes.extend([byte].into_iter().chain(rest.bytes())),
            _ => bytes.extend([b'%'].into_iter().chain(part.bytes())),
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxies(variables: &[(&str, &str)]) -> Proxies {
        Proxies::new(|name| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| value.to_string()))
    }

    fn chosen(proxies: &Proxies, host: &str, port: u16) -> Option<String> {
        proxies.choose(host, port).unwrap().map(|proxy| format!("{} {}", proxy.host, proxy.port))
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
        let request = Proxy::parse("http://me:p%40ss@p:1").unwrap().request("a.test", 443);
        assert!(request.ends_with("Proxy-Authorization: Basic bWU6cEBzcw==\r\n\r\n"), "{request}");
        let error = proxies(&[("ALL_PROXY", "socks5://me:secret@p:1")]).choose("a.test", 443).err().unwrap();
        assert_eq!(error.to_string(), "ALL_PROXY is not of the form http://HOST:PORT");
    }

    #[test]
    fn the_bytes_after_the_reply_are_left_for_the_client() {
        let mut stream = &b"HTTP/1.1 200 OK\r\nA: b\r\n\r\nSSH"[..];
        read_reply(&mut stream).unwrap();
        assert_eq!(stream, b"SSH");
        assert!(read_reply(&b"HTTP/1.1 407 No\r\n\r\n"[..]).unwrap_err().to_string().contains("407"));
    }
}
