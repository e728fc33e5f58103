//! Network rules and resource limits, and the connections that are made under them.

use serde::{Deserialize, Serialize};

/// What a command may reach on the network, and how much of the machine it may use. `None` sets no limit.
///
/// It travels as an entry of [`Scope::read_only`](super::Scope::read_only) and of
/// [`Launch::argv`](super::Launch::argv). That is no valid pattern and no program, so a node that does not know it refuses
/// to grant or run anything under it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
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
    /// Unlike the rest, this grants something. It therefore counts only in a job's own rules, and is never inherited.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secrets: Option<Box<super::SecretRules>>,
}

/// All that a command may reach.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NetworkRules {
    /// The values of `--allow-host`.
    pub allow_host: Vec<String>,
    /// The ports of services on this machine.
    pub allow_local: Vec<u16>,
    /// The ports of its own servers that this machine can reach.
    pub publish: Vec<u16>,
}

/// A connection that has ended, an attempt that was refused, or a request to a host with a secret. As text, it is the
/// detail of its event.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(remote = "Self")]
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
    /// With a request, only `host` is set besides, and that may include a port.
    #[serde(skip)]
    pub request: Option<SentRequest>,
}

/// An HTTPS request that was forwarded to a host with a secret.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SentRequest {
    /// Such as `GET`.
    pub method: String,
    /// Without the query.
    pub path: String,
    /// The names of the secrets that it has used.
    pub secrets: Vec<String>,
}

impl Connection {
    /// The operation of its event.
    pub const OP: &str = "connect";

    /// The host with its port.
    pub fn target(&self) -> String {
        match self.port {
            Some(port) if self.host.contains(':') => format!("[{}]:{port}", self.host),
            Some(port) => format!("{}:{port}", self.host),
            None => self.host.clone(),
        }
    }
}
