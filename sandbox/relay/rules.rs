//! Parses the rules, and decides what they allow.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;

use crate::error::Error;

const DEFAULT_PORTS: [u16; 2] = [443, 80];

/// What a command may reach, as the user wrote it.
#[derive(Clone, Debug, Default)]
pub struct Rules {
    /// Names, wildcards, addresses and ranges, each with an optional port, and the names of [`SETS`].
    pub allow_host: Vec<String>,
    /// Ports of the sandbox's loopback that lead to this machine's loopback.
    pub allow_local: Vec<u16>,
    /// Ports of this machine's loopback that lead to the sandbox's loopback.
    pub publish: Vec<u16>,
}

/// Hosts that are allowed together under one name.
#[derive(Clone, Copy, Debug)]
pub struct HostSet {
    /// The name, with its `@`.
    pub name: &'static str,
    pub hosts: &'static [&'static str],
}

/// The built-in sets of hosts.
pub const SETS: &[HostSet] = &[
    HostSet { name: "@rust", hosts: &["crates.io", "index.crates.io", "static.crates.io", "static.rust-lang.org"] },
    HostSet { name: "@npm", hosts: &["registry.npmjs.org", "registry.yarnpkg.com", "repo.yarnpkg.com"] },
    HostSet { name: "@python", hosts: &["pypi.org", "files.pythonhosted.org"] },
    HostSet { name: "@go", hosts: &["proxy.golang.org", "sum.golang.org"] },
    HostSet {
        name: "@maven",
        hosts: &[
            "repo.maven.apache.org",
            "repo1.maven.org",
            "plugins.gradle.org",
            "plugins-artifacts.gradle.org",
            "services.gradle.org",
        ],
    },
    HostSet {
        name: "@github",
        hosts: &[
            "github.com",
            "github.com:22",
            "ssh.github.com:443",
            "api.github.com",
            "codeload.github.com",
            "uploads.github.com",
            "*.githubusercontent.com",
        ],
    },
];

/// Validates one value of [`Rules::allow_host`].
pub fn check_host(text: &str) -> Result<(), Error> {
    parse(text).map(drop)
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    Name(String),
    /// Every name that ends with this suffix, which starts with a dot.
    Suffix(String),
    Range(IpNet),
}

impl Target {
    fn matches(&self, name: &str) -> bool {
        match self {
            Self::Name(own) => own == name,
            Self::Suffix(suffix) => name.ends_with(suffix),
            Self::Range(_) => false,
        }
    }

    fn covers(&self, other: &Self) -> bool {
        match other {
            Self::Name(name) | Self::Suffix(name) => self.matches(name),
            Self::Range(range) => matches!(self, Self::Range(own) if own.contains(range)),
        }
    }
}

/// One target and one port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rule {
    target: Target,
    port: u16,
}

impl Rule {
    fn covers(&self, other: &Self) -> bool {
        self.port == other.port && self.target.covers(&other.target)
    }

    /// The address to listen on for a rule about addresses. A range needs the unspecified address.
    pub(crate) fn listen_address(&self) -> Option<SocketAddr> {
        let Target::Range(range) = self.target else { return None };
        let address = match range {
            _ if range.prefix_len() == range.max_prefix_len() => range.addr(),
            IpNet::V4(_) => IpAddr::from([0_u8; 4]),
            IpNet::V6(_) => IpAddr::from([0_u8; 16]),
        };
        Some(SocketAddr::new(address, self.port))
    }
}

/// Parses one value of [`Rules::allow_host`].
pub(crate) fn parse(text: &str) -> Result<Vec<Rule>, Error> {
    let bad = |problem| Error::BadHost { text: text.to_owned(), problem };
    let lower = text.to_ascii_lowercase();
    if lower.starts_with('@') {
        return parse_set(&lower);
    }
    if lower.contains("://") {
        return Err(bad("it is a URL; give only the name, such as example.com or example.com:8443"));
    }
    let (host, port) = split_port(&lower);
    let ports = match port.map(str::parse::<u16>) {
        None => DEFAULT_PORTS.to_vec(),
        Some(Ok(port)) if port != 0 => vec![port],
        Some(_) => return Err(bad("the port must be a number from 1 to 65535")),
    };
    let target = match parse_range(host) {
        Some(range) => Target::Range(range),
        None => {
            let name = host.strip_suffix('.').unwrap_or(host);
            if let Some(problem) = name_problem(name) {
                return Err(bad(problem));
            }
            name.strip_prefix('*').map_or_else(|| Target::Name(name.into()), |suffix| Target::Suffix(suffix.into()))
        }
    };
    Ok(ports.into_iter().map(|port| Rule { target: target.clone(), port }).collect())
}

fn parse_set(name: &str) -> Result<Vec<Rule>, Error> {
    let Some(set) = SETS.iter().find(|set| set.name == name) else {
        let known: Vec<_> = SETS.iter().map(|set| set.name).collect();
        return Err(Error::UnknownSet { name: name.to_owned(), known: known.join(", ") });
    };
    parse_all(set.hosts)
}

fn parse_all(hosts: &[impl AsRef<str>]) -> Result<Vec<Rule>, Error> {
    let mut rules = Vec::new();
    for host in hosts {
        rules.extend(parse(host.as_ref())?);
    }
    Ok(rules)
}

/// Splits `HOST[:PORT]`. An IPv6 address has a port only after its brackets or its prefix length.
pub(crate) fn split_port(text: &str) -> (&str, Option<&str>) {
    match text.rsplit_once(':') {
        Some((host, port)) if !host.contains(':') || host.contains([']', '/']) => (host, Some(port)),
        _ => (text, None),
    }
}

/// Parses an address or a range, such as `10.0.0.0/8`, `[::1]`, `[fd00::/8]` or `[fd00::]/8`.
pub(crate) fn parse_range(text: &str) -> Option<IpNet> {
    let bare = match text.strip_prefix('[') {
        Some(rest) => {
            let (inner, after) = rest.split_once(']')?;
            (after.is_empty() || after.starts_with('/')).then(|| format!("{inner}{after}"))?
        }
        None => text.to_owned(),
    };
    match bare.parse::<IpAddr>() {
        Ok(address) => Some(address.to_canonical().into()),
        Err(_) => bare.parse::<IpNet>().ok().map(|range| range.trunc()),
    }
}

fn name_problem(name: &str) -> Option<&'static str> {
    let domain = name.strip_prefix("*.").unwrap_or(name);
    let is_numeric = |label: &str| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_digit());
    Some(match domain {
        "" => "the name is empty",
        "*" => "a wildcard needs a domain, such as *.example.com",
        "localhost" => "use --allow-local PORT for a service on this machine",
        _ if domain.contains('*') => "a wildcard must be the whole first label, as in *.example.com",
        _ if domain.contains('/') => "it is neither a name without a path nor a range such as 10.0.0.0/8",
        _ if domain.contains([':', '[', ']']) || domain.rsplit('.').next().is_some_and(is_numeric) => {
            "it is not a valid address"
        }
        _ if !domain.is_ascii() => "write an international name in its xn-- form",
        _ if !is_host_name(domain) => "a name has labels of 1 to 63 letters, digits, - or _, with dots between them",
        _ => return None,
    })
}

pub(crate) fn is_host_name(name: &str) -> bool {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    name.len() <= 253 && name.split('.').all(|label| (1..=63).contains(&label.len()) && label.bytes().all(is_valid))
}

/// Checked rules. The default allows nothing.
#[derive(Debug, Default)]
pub(crate) struct Policy {
    pub hosts: BTreeSet<Rule>,
    pub local: BTreeSet<u16>,
    pub publish: BTreeSet<u16>,
}

impl Policy {
    /// Allows what every element of `layers` allows, or nothing if there is none.
    pub(crate) fn new(layers: &[Rules]) -> Result<Self, Error> {
        let layers = layers.iter().map(Self::of_layer).collect::<Result<Vec<_>, _>>()?;
        Ok(layers.into_iter().reduce(|left, right| left.intersect(&right)).unwrap_or_default())
    }

    fn of_layer(rules: &Rules) -> Result<Self, Error> {
        if rules.allow_local.contains(&0) || rules.publish.contains(&0) {
            return Err(Error::PortZero);
        }
        Ok(Self {
            hosts: parse_all(&rules.allow_host)?.into_iter().collect(),
            local: rules.allow_local.iter().copied().collect(),
            publish: rules.publish.iter().copied().collect(),
        })
    }

    fn intersect(&self, other: &Self) -> Self {
        // Two rules are either nested or disjoint, so what they share is the narrower one.
        let left = self.hosts.iter().filter(|rule| other.covers(rule));
        let right = other.hosts.iter().filter(|rule| self.covers(rule));
        Self {
            hosts: left.chain(right).cloned().collect(),
            local: &self.local & &other.local,
            publish: &self.publish & &other.publish,
        }
    }

    fn covers(&self, rule: &Rule) -> bool {
        self.hosts.iter().any(|own| own.covers(rule))
    }

    /// The allowed ports of a name, which is in lower case and has no trailing dot.
    pub(crate) fn ports_of(&self, name: &str) -> BTreeSet<u16> {
        if !is_host_name(name) {
            return BTreeSet::new();
        }
        self.hosts.iter().filter(|rule| rule.target.matches(name)).map(|rule| rule.port).collect()
    }

    /// Whether an address or a range allows `address`.
    pub(crate) fn allows_address(&self, address: SocketAddr) -> bool {
        self.covers(&Rule { target: Target::Range(address.ip().into()), port: address.port() })
    }

    /// Whether `address` is an allowed port of this machine's loopback.
    pub(crate) fn allows_local(&self, address: SocketAddr) -> bool {
        address.ip().is_loopback() && self.local.contains(&address.port())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(layers: &[&[&str]]) -> Policy {
        let rules = |hosts: &&[&str]| Rules {
            allow_host: hosts.iter().map(|host| host.to_string()).collect(),
            ..Rules::default()
        };
        Policy::new(&layers.iter().map(rules).collect::<Vec<_>>()).unwrap()
    }

    fn ports(policy: &Policy, name: &str) -> Vec<u16> {
        policy.ports_of(name).into_iter().collect()
    }

    #[test]
    fn names_ignore_case_and_a_trailing_dot() {
        let policy = policy(&[&["Example.COM.", "db.test.:5432", "@GitHub"]]);
        assert_eq!(ports(&policy, "example.com"), [80, 443]);
        assert_eq!(ports(&policy, "db.test"), [5432]);
        assert_eq!(ports(&policy, "github.com"), [22, 80, 443]);
        assert!(ports(&policy, "www.example.com").is_empty());
    }

    #[test]
    fn a_wildcard_matches_only_valid_subdomains() {
        let policy = policy(&[&["*.example.com:1"]]);
        assert_eq!(ports(&policy, "a.b.example.com"), [1]);
        for name in ["example.com", "badexample.com", ".example.com", "a\r\n.example.com", "a.example.com.test"] {
            assert!(ports(&policy, name).is_empty(), "{name}");
        }
    }

    #[test]
    fn addresses_and_ranges_match_with_their_ports() {
        let policy = policy(&[&["10.0.0.0/8:5432", "[::1]:81", "2001:db8::1", "[fd00::/8]:1", "fc00::/8:2"]]);
        for address in ["10.9.9.9:5432", "[::1]:81", "[2001:db8::1]:443", "[fd01::1]:1", "[fc01::1]:2"] {
            assert!(policy.allows_address(address.parse().unwrap()), "{address}");
        }
        for address in ["10.9.9.9:443", "11.0.0.0:5432", "[::1]:80", "[2001:db8::2]:443"] {
            assert!(!policy.allows_address(address.parse().unwrap()), "{address}");
        }
    }

    #[test]
    fn every_layer_must_allow() {
        let both = policy(&[&["*.a.test", "b.test", "10.0.0.0/8"], &["*.x.a.test:80", "a.test", "10.1.0.0/16:80"]]);
        assert_eq!(ports(&both, "y.x.a.test"), [80]);
        for name in ["x.a.test", "a.test", "b.test"] {
            assert!(ports(&both, name).is_empty(), "{name}");
        }
        assert!(both.allows_address("10.1.0.1:80".parse().unwrap()));
        assert!(!both.allows_address("10.2.0.1:80".parse().unwrap()));
        assert!(policy(&[]).hosts.is_empty());
        assert!(policy(&[&["a.test"], &[]]).hosts.is_empty());

        let layer = |ports: [u16; 2]| Rules { allow_host: vec![], allow_local: ports.into(), publish: ports.into() };
        let both = Policy::new(&[layer([1, 2]), layer([2, 3])]).unwrap();
        assert_eq!(both.local, [2].into());
        assert_eq!(both.publish, [2].into());
    }

    #[test]
    fn bad_values_say_what_is_wrong() {
        for (text, expected) in [
            ("https://example.com", "URL"),
            ("", "empty"),
            (":80", "empty"),
            ("a.test:0", "port"),
            ("a.test:", "port"),
            ("a.test:65536", "port"),
            ("*", "needs a domain"),
            ("a*.test", "first label"),
            ("a.test/path", "path"),
            ("10.0.0.0/33", "range"),
            ("10.0.0.256", "valid address"),
            ("[::1", "valid address"),
            ("a..test", "labels"),
            ("a.test,b.test", "labels"),
            ("bücher.test", "xn--"),
            ("localhost:80", "--allow-local"),
            ("@java", "@rust"),
        ] {
            let message = check_host(text).unwrap_err().to_string();
            assert!(message.contains(expected), "{message}");
        }
    }

    #[test]
    fn every_set_is_valid() {
        SETS.iter().for_each(|set| check_host(set.name).unwrap());
    }
}
