//! Linearizability of three remote mounts, while their connections are cut and the server is killed.
//!
//! Close-to-open consistency makes a call linearizable if it spans an open and its close, or changes a name. Each mount has
//! one client, because programs on one mount see each other's writes before the close.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use nexus_harness::case::Case;
use nexus_harness::cluster::MARKER;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::random::Random;
use nexus_harness::remote::{Link, Proxy, Server};
use nexus_harness::tool::wait_until;

use super::client::{Client, Order, Shared};
use super::record::{Call, Key, Operation};
use super::{LIVENESS, verify};
use crate::remote::faults::stop_after_errors;

const MOUNTS: usize = 3;
/// The number of calls that complete between two faults, however slow the machine is.
const CALLS_PER_FAULT: u64 = 100;
/// Of this many faults, one kills the server.
const FAULTS_PER_KILL: usize = 3;

/// The cases, which are part of the remote suite.
pub fn cases() -> Vec<Case> {
    vec![
        Case::new("three clients are linearizable under cuts and server kills", |lab| run(lab, 5)),
        Case::new("three clients are linearizable under forty faults", |lab| run(lab, 40)).long(),
    ]
}

fn run(lab: &Lab, faults: usize) -> Check {
    let mut server = Server::start(lab)?;
    let token = server.user("bob", "editor", "/")?;
    let proxies = (0..MOUNTS).map(|_| Proxy::start(server.address())).collect::<Check<Vec<_>>>()?;
    let mut mounts = Vec::new();
    for (proxy, delay_ms) in proxies.iter().zip(0..) {
        proxy.delay(Duration::from_millis(2 * delay_ms));
        let mount = server.client_via(proxy.address(), &token, "")?;
        std::fs::write(mount.point().join(MARKER), "here")?;
        mounts.push(mount);
    }
    let shared = Shared::new(Order::Mixed, MOUNTS).with_cached_lookups();
    let client = |(number, point)| Client::new(number, point, lab.seed, &shared);
    let mut clients: Vec<_> = mounts.iter().map(|mount| mount.point().to_owned()).enumerate().map(client).collect();
    let kills = std::thread::scope(|scope| {
        for client in &mut clients {
            scope.spawn(|| client.run());
        }
        let done = inject(&mut server, &proxies, &shared, Random::new(lab.seed), faults);
        shared.stop.store(true, Ordering::Relaxed);
        done
    })?;

    let keys: BTreeSet<Key> = clients.iter().flat_map(|client| &client.record).map(|line| line.key).collect();
    let keys = Vec::from_iter(keys);
    for client in &mut clients {
        ensure!(client.is_served(), "client {} is not served after the faults", client.node(MOUNTS));
        client.read_all(&keys);
    }
    for client in &mut clients {
        add_resent_writes(&mut client.record, &kills);
    }
    verify(&clients, &format!("seed {}: {faults} faults", lab.seed))?;
    drop(clients);
    mounts.into_iter().try_for_each(stop_after_errors)?;
    server.finish([])
}

/// Lists twice each write that was in flight at one of the `kills`, because its client sends it to the next server again.
/// Both copies must take effect within the call. If it took effect only once, the checker puts them side by side.
fn add_resent_writes(record: &mut Vec<Operation>, kills: &[u64]) {
    let was_in_flight = |line: &Operation| kills.iter().any(|kill| (line.start..line.end).contains(kill));
    let writes = record.iter().filter(|line| matches!(line.call, Call::Write(_)));
    let resent: Vec<_> = writes.filter(|line| was_in_flight(line)).cloned().collect();
    record.extend(resent);
}

/// Returns the times at which the server was killed.
fn inject(
    server: &mut Server,
    proxies: &[Proxy],
    shared: &Shared,
    mut random: Random,
    faults: usize,
) -> Check<Vec<u64>> {
    let mut kills = Vec::new();
    let progress = || {
        let goal = shared.completed() + CALLS_PER_FAULT;
        wait_until("the clients make progress", LIVENESS, || Ok(shared.completed() >= goal))
    };
    for fault in 1..=faults {
        progress()?;
        let is_kill = fault % FAULTS_PER_KILL == 0;
        let spared = random.below(MOUNTS as u64) as usize;
        let hit = || proxies.iter().enumerate().filter(|(number, _)| *number != spared).map(|(_, proxy)| proxy);
        hit().for_each(|proxy| proxy.set(if random.one_in(3) { Link::Stalled } else { Link::RepliesStalled }));
        // Meanwhile, the third client changes what the others have cached.
        std::thread::sleep(Duration::from_millis(20 + random.below(200)));
        let killed = if is_kill { server.daemon.kill() } else { Ok(()) };
        for proxy in hit() {
            proxy.cut();
            proxy.set(Link::Up);
        }
        killed?;
        if is_kill {
            kills.push(shared.now());
            server.restart()?;
        }
    }
    progress()?;
    Ok(kills)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::check::check;

    #[test]
    fn a_write_may_take_effect_twice_only_across_a_kill_and_before_it_returns() {
        let is_valid = |later: &[(Call, u64)], kill| {
            let line = |call, start, end| Operation { client: 0, key: Key::Register(0), call, start, end };
            let mut record = vec![line(Call::Write(1), 10, 100), line(Call::Read(1), 20, 21)];
            record.extend(later.iter().map(|(call, start)| line(call.clone(), *start, start + 1)));
            add_resent_writes(&mut record, &[kill]);
            check(&record).1.is_empty()
        };
        let twice = [(Call::Write(2), 30), (Call::Read(1), 120)];
        assert!(is_valid(&twice, 50));
        assert!(!is_valid(&twice, 5) && !is_valid(&twice, 110));
        assert!(is_valid(&[(Call::Write(2), 30), (Call::Read(2), 120)], 50));
        assert!(!is_valid(&[(Call::Write(2), 110), (Call::Read(1), 120)], 50));
    }
}
