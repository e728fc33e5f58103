//! Puts a sandbox under network rules and resource limits.

use std::time::Duration;

use nexus_sandbox::{Limits, Monitor, Sandbox, relay};
use nexus_services::api::{Connection, Containment, NetworkRules, SentRequest};

/// Applies all of them: the lowest of each limit counts, and a host must be allowed by each that has network rules.
pub fn contain(sandbox: &mut Sandbox, all: &[Containment]) {
    let lowest = |limit: fn(&Containment) -> Option<u64>| all.iter().filter_map(limit).min();
    let for_relay = |rules: NetworkRules| relay::Rules {
        allow_host: rules.allow_host,
        allow_local: rules.allow_local,
        publish: rules.publish,
    };
    sandbox.network = all.iter().filter_map(|one| one.network.clone()).map(for_relay).collect();
    sandbox.limits = Limits {
        memory_bytes: lowest(|one| one.memory_bytes),
        cpu_thousandths: lowest(|one| one.cpu_thousandths),
        pids: lowest(|one| one.pids),
    };
    sandbox.timeout = lowest(|one| one.timeout_sec).map(Duration::from_secs);
}

/// The connections that have ended or were denied since the last call, and the requests to hosts with a secret.
pub fn take_connections(monitor: &Monitor) -> Vec<Connection> {
    let for_log = |relay::Connection { host, port, sent_bytes, received_bytes, denied, failed }| Connection {
        host,
        port,
        sent_bytes,
        received_bytes,
        denied,
        failed,
        request: None,
    };
    let Some(relay) = monitor.relay() else { return Vec::new() };
    let mut all = Vec::new();
    for relay::SentRequest { method, host, path, secrets } in relay.take_requests() {
        all.push(Connection { host, request: Some(SentRequest { method, path, secrets }), ..Connection::default() });
    }
    all.extend(relay.take_events().into_iter().map(for_log));
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_services_recognise_the_relays_reason_for_a_missing_rule() {
        let denied = Connection { denied: Some(relay::NOT_ALLOWED.to_owned()), ..Connection::default() };
        assert!(denied.lacks_rule());
    }
}
