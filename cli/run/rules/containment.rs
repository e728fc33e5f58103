//! The flags for network rules and resource limits, for all commands that take them.

use std::num::{NonZeroU16, NonZeroU64};
use std::str::FromStr;

use clap::Args;
use nexus_errors::{CodedError, CodedResult, ErrorCode, OrCode, error};
use nexus_services::api::{Containment, NetworkRules};
use serde::{Deserialize, Serialize};

use super::limit::SizeLimit;

/// The flags, which are also keys of a profile or preset.
#[derive(Args, Deserialize, Debug, Clone, Default, PartialEq)]
#[serde(default)]
pub struct ContainmentArgs {
    /// Allow this name, *.domain, address, range or set (@rust, @npm, @python, @go, @maven, @github), and deny the rest of
    /// the network. The ports are 443 and 80 by default. Can be repeated
    #[arg(long, value_name = "HOST[:PORT]", help_heading = "Network")]
    #[serde(alias = "allow-host")]
    pub allow_host: Vec<HostRule>,
    /// Allow the service on this port of this machine, and deny the rest of the network. Can be repeated
    #[arg(long, value_name = "PORT", help_heading = "Network")]
    #[serde(alias = "allow-local")]
    pub allow_local: Vec<NonZeroU16>,
    /// Let this machine's loopback reach the command's server on this port, and deny the rest of the network. Can be
    /// repeated
    #[arg(long, value_name = "PORT", help_heading = "Network")]
    pub publish: Vec<NonZeroU16>,
    /// Deny the whole network
    #[arg(long, conflicts_with = "allow_host", help_heading = "Network")]
    #[serde(alias = "no-network")]
    pub no_network: bool,
    /// Limit its memory, with its /tmp, such as 4G
    #[arg(long, value_name = "SIZE", help_heading = "Resource limits")]
    pub memory: Option<SizeLimit>,
    /// Limit its processor time to that of this many processors, such as 2 or 0.5
    #[arg(long, value_name = "COUNT", help_heading = "Resource limits")]
    pub cpus: Option<Processors>,
    /// Limit its processes and threads
    #[arg(long, value_name = "COUNT", help_heading = "Resource limits")]
    pub pids: Option<NonZeroU64>,
}

impl ContainmentArgs {
    /// These flags on top of a file's: lists are joined, and single values replace the file's.
    pub(super) fn over(self, mut file: ContainmentArgs) -> ContainmentArgs {
        if self.no_network {
            file = ContainmentArgs { allow_host: Vec::new(), allow_local: Vec::new(), publish: Vec::new(), ..file };
        }
        ContainmentArgs {
            allow_host: [self.allow_host, file.allow_host].concat(),
            allow_local: [self.allow_local, file.allow_local].concat(),
            publish: [self.publish, file.publish].concat(),
            no_network: self.no_network || file.no_network,
            memory: self.memory.or(file.memory),
            cpus: self.cpus.or(file.cpus),
            pids: self.pids.or(file.pids),
        }
    }

    /// Whether the network has rules, and has not been turned off.
    pub(crate) fn takes_further_hosts(&self) -> bool {
        !self.no_network && self.get().network.is_some()
    }

    /// The same rules in the form of the services.
    pub fn get(&self) -> Containment {
        let network = NetworkRules {
            allow_host: self.allow_host.iter().map(|host| host.0.clone()).collect(),
            allow_local: self.allow_local.iter().map(|port| port.get()).collect(),
            publish: self.publish.iter().map(|port| port.get()).collect(),
        };
        Containment {
            network: (self.no_network || network != NetworkRules::default()).then_some(network),
            memory_bytes: self.memory.and_then(SizeLimit::finite),
            cpu_thousandths: self.cpus.map(|cpus| cpus.thousandths),
            pids: self.pids.map(NonZeroU64::get),
            ..Containment::default()
        }
    }
}

/// A valid value of `--allow-host`.
#[derive(Serialize, Deserialize, Debug, Clone, PartialEq)]
#[serde(try_from = "String")]
pub struct HostRule(pub String);

impl FromStr for HostRule {
    type Err = CodedError;

    fn from_str(text: &str) -> CodedResult<HostRule> {
        let text = nexus::config::input::clean(text);
        nexus_sandbox::relay::check_host(text).or_code(ErrorCode::InvalidInput).map(|()| HostRule(text.to_owned()))
    }
}

impl TryFrom<String> for HostRule {
    type Error = CodedError;

    fn try_from(text: String) -> CodedResult<HostRule> {
        text.parse()
    }
}

/// A number of processors.
#[derive(Deserialize, Debug, Clone, Copy, PartialEq)]
#[serde(try_from = "f64")]
pub struct Processors {
    thousandths: u64,
}

impl TryFrom<f64> for Processors {
    type Error = CodedError;

    fn try_from(count: f64) -> CodedResult<Processors> {
        if !(0.01..=100_000.0).contains(&count) {
            return Err(error!(InvalidInput, "expected a number of processors, at least 0.01"));
        }
        Ok(Processors { thousandths: (count * 1000.0).round() as u64 })
    }
}

impl FromStr for Processors {
    type Err = CodedError;

    fn from_str(text: &str) -> CodedResult<Processors> {
        text.trim().parse().unwrap_or(f64::NAN).try_into()
    }
}
