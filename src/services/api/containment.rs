//! Network rules and resource limits, and the connections that are made under them.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Launch, RawPath, Scope};
use crate::error::{Result, invalid};

/// Starts the entry of a [`Scope`] or [`Launch`] that holds a [`Containment`].
const PREFIX: &str = "{containment ";
const MAX_ENTRY_BYTES: usize = 64 << 10;

/// What a command may reach on the network, and how much of the machine it may use. `None` sets no limit.
///
/// It travels as an entry of [`Scope::read_only`] and of [`Launch::argv`]. That is no valid pattern and no program, so
/// the releases of 0.1.0 refuse to grant or run anything under it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Containment {
    /// Without any, the network is open.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network: Option<NetworkRules>,
    /// Memory, with the private /tmp and home.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// Processor time, in thousandths of one processor.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_thousandths: Option<u64>,
    /// Processes and threads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pids: Option<u64>,
    /// The time after which it is killed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout_sec: Option<u64>,
}

/// All that a command may reach.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct NetworkRules {
    /// The values of `--allow-host`.
    pub allow_host: Vec<String>,
    /// The ports of services on this machine.
    pub allow_local: Vec<u16>,
    /// The ports of its own servers that this machine can reach.
    pub publish: Vec<u16>,
}

impl Containment {
    pub(crate) fn is_entry(text: &str) -> bool {
        text.starts_with(PREFIX)
    }

    pub(crate) fn from_entry(text: &str) -> Result<Containment> {
        let json = text.strip_prefix(PREFIX).filter(|json| json.len() <= MAX_ENTRY_BYTES);
        let json = json.ok_or_else(|| invalid!("the network rules are longer than 64 KiB"))?;
        serde_json::from_str(json).map_err(|error| invalid!("unknown network rules or resource limits: {error}"))
    }

    fn to_entry(&self) -> String {
        format!("{PREFIX}{}", serde_json::to_string(self).unwrap_or_default())
    }
}

impl Scope {
    /// Whether an entry of `hide` or `read_only` is a pattern, and stands neither for `--protect-git` nor for limits.
    pub fn is_pattern(entry: &str) -> bool {
        entry != Scope::PROTECT_GIT && !Containment::is_entry(entry)
    }

    /// Adds network rules and resource limits, if there are any.
    pub fn contain(&mut self, containment: &Containment) {
        self.read_only.extend((*containment != Containment::default()).then(|| containment.to_entry()));
    }

    /// Its network rules and resource limits, as far as this release knows them.
    pub fn containment(&self) -> Vec<Containment> {
        self.read_only.iter().filter_map(|entry| Containment::from_entry(entry).ok()).collect()
    }
}

impl Launch {
    /// Adds network rules and resource limits.
    pub fn contain(&mut self, all: &[Containment]) {
        self.argv.splice(..0, all.iter().map(|one| RawPath(one.to_entry().into())));
    }

    /// Takes them out of `argv` again.
    pub fn take_containment(&mut self) -> Result<Vec<Containment>> {
        let count = self.argv.iter().take_while(|word| word.0.to_str().is_some_and(Containment::is_entry)).count();
        self.argv.drain(..count).map(|word| Containment::from_entry(&word.0.to_string_lossy())).collect()
    }
}

/// A connection that has ended, or an attempt that was refused. As text, it is the detail of its event.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Connection {
    /// A name or address.
    pub host: String,
    /// `None` if only the name was asked for.
    pub port: Option<u16>,
    /// What the command has sent.
    pub sent_bytes: u64,
    /// What it has received.
    pub received_bytes: u64,
    /// Why the rules refused it.
    pub denied: Option<String>,
    /// Why it failed although it was allowed.
    pub failed: Option<String>,
}

impl Connection {
    /// The operation of its event.
    pub const OP: &str = "connect";
    /// Starts the detail of an attempt that was denied.
    pub const DENIED: &str = "denied ";

    /// The host with its port.
    pub fn target(&self) -> String {
        match self.port {
            Some(port) if self.host.contains(':') => format!("[{}]:{port}", self.host),
            Some(port) => format!("{}:{port}", self.host),
            None => self.host.clone(),
        }
    }

    /// Reads the detail of an event.
    pub fn parse(detail: &str) -> Option<Connection> {
        let (verb, rest) = detail.split_once(' ')?;
        let (target, rest) = rest.split_once(", ")?;
        let mut connection = match target.rsplit_once(':') {
            Some((host, port)) => Connection {
                host: host.trim_matches(['[', ']']).into(),
                port: port.parse().ok(),
                ..Connection::default()
            },
            None => Connection { host: target.into(), ..Connection::default() },
        };
        match (verb, rest.split(' ').collect::<Vec<_>>().as_slice()) {
            ("denied", _) => connection.denied = Some(rest.into()),
            ("failed", _) => connection.failed = Some(rest.into()),
            (_, [sent, "bytes", "sent,", received, "received"]) => {
                connection.sent_bytes = sent.parse().ok()?;
                connection.received_bytes = received.parse().ok()?;
            }
            _ => return None,
        }
        Some(connection)
    }
}

impl fmt::Display for Connection {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.denied, &self.failed) {
            (Some(why), _) => write!(out, "{}{}, {why}", Connection::DENIED, self.target()),
            (_, Some(why)) => write!(out, "failed {}, {why}", self.target()),
            _ => write!(out, "to {}, {} bytes sent, {} received", self.target(), self.sent_bytes, self.received_bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_survives_its_event() {
        let made = Connection {
            host: "::1".into(),
            port: Some(443),
            sent_bytes: 1,
            received_bytes: 20,
            ..Connection::default()
        };
        let denied = Connection {
            host: "a.example".into(),
            denied: Some("not allowed, at all".into()),
            ..Connection::default()
        };
        for connection in [made, denied] {
            assert_eq!(Connection::parse(&connection.to_string()), Some(connection));
        }
    }
}
