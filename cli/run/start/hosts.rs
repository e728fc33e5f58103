//! Names the connections of a run that were denied or have failed, with the rule that would allow each.

use std::collections::BTreeMap;

use nexus_client::find::Volume;
use nexus_client::notice::{shell_word, warn};
use nexus_control::calls;
use nexus_control::format::count;
use nexus_sandbox::relay;
use nexus_services::api::Connection;

/// The most denials, and separately failures, that are named.
const MAX_NAMED: usize = 10;
const MAX_KEPT: usize = 100_000;

/// The rule that a denied connection lacks.
pub(crate) enum MissingRule {
    Host(String),
    Local(u16),
}

impl MissingRule {
    pub(super) fn of(connection: &Connection) -> Option<MissingRule> {
        let target = connection.target();
        match connection.port {
            _ if !connection.lacks_rule() => None,
            Some(port) if connection.host == "localhost" => Some(MissingRule::Local(port)),
            // The command chooses the name, which must not become a flag of its owner's command.
            _ if target.starts_with('-') || relay::check_host(&target).is_err() => None,
            _ => Some(MissingRule::Host(target)),
        }
    }

    /// As the arguments of `allow`.
    pub(super) fn for_allow(&self) -> String {
        match self {
            MissingRule::Host(host) => shell_word(host),
            MissingRule::Local(port) => format!("--allow-local {port}"),
        }
    }

    fn for_run(&self) -> String {
        match self {
            MissingRule::Host(_) => format!("--allow-host {}", self.for_allow()),
            MissingRule::Local(_) => self.for_allow(),
        }
    }
}

/// What to add to the advice for a service that the relay cannot recognise.
pub(super) fn caution(connection: &Connection) -> &'static str {
    let is_web_site = connection.host != "localhost" && matches!(connection.port, None | Some(80 | 443));
    if is_web_site { "" } else { ". Do not allow a service that connects to other hosts or runs commands" }
}

/// Why an allowed connection did not come about. Programs retry one that breaks later, and the log has it.
pub(super) fn failure(connection: &Connection) -> Option<&str> {
    let reason = connection.failed.as_deref()?;
    // A browser keeps trying a published port while its server restarts.
    let is_outbound = ![relay::PUBLISHED_HOST, relay::OVERFLOW_HOST].contains(&connection.host.as_str());
    (is_outbound && connection.received_bytes == 0 && reason != relay::SANDBOX_ENDED).then_some(reason)
}

#[derive(Default)]
pub(crate) struct UnreachedHosts {
    /// One connection for each host, port and reason.
    denied: BTreeMap<String, Connection>,
    /// The last reason for each host and port.
    failed: BTreeMap<String, String>,
}

impl UnreachedHosts {
    /// Remembers a connection if it was denied or has failed.
    pub(super) fn add(&mut self, connection: &Connection) {
        if connection.denied.is_some() && self.denied.len() < MAX_KEPT {
            self.denied.insert(connection.to_string(), connection.clone());
        } else if let Some(reason) = failure(connection)
            && self.failed.len() < MAX_KEPT
        {
            self.failed.insert(connection.target(), reason.to_owned());
        }
    }

    /// Prints a line for each.
    pub(super) fn print(&self, volume: &Volume, agent: &str) {
        for (target, reason) in self.failed.iter().take(MAX_NAMED) {
            warn(&format!("could not reach {target}: {reason}"));
        }
        print_rest("could not reach", self.failed.len());
        if self.denied.is_empty() {
            return;
        }
        let inherited = volume.call(calls::inherited_limits(agent.to_owned(), None)).unwrap_or_default();
        let has_own_rules = inherited.iter().any(|one| one.network.is_some());
        for connection in self.denied.values().take(MAX_NAMED) {
            let caution = caution(connection);
            let text = match MissingRule::of(connection) {
                None => connection.denied.clone().unwrap_or_default(),
                Some(rule) if has_own_rules => {
                    format!("both agent {agent} and its run need {}{caution}", rule.for_run())
                }
                Some(rule) => format!("{} would allow it{caution}", rule.for_run()),
            };
            warn(&format!("denied {}: {text}", connection.target()));
        }
        print_rest("denied", self.denied.len());
    }
}

fn print_rest(verb: &str, total: usize) {
    let rest = total.saturating_sub(MAX_NAMED) as u64;
    if rest > 0 {
        warn(&format!("{verb} {}: `nexus-fuse log --op connect` lists all", count(rest, "more host")));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_valid_host_is_advised() {
        for (host, is_advised) in [("a.test", true), ("--save", false), ("a?b.test", false)] {
            let denied =
                Connection { host: host.into(), denied: Some(relay::NOT_ALLOWED.into()), ..Connection::default() };
            assert_eq!(MissingRule::of(&denied).is_some(), is_advised, "{host}");
        }
    }
}
