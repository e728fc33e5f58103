//! Tests that a leadership transfer succeeds only if the chosen member leads.

use super::*;

/// Starts a node on each machine. All are members of one zone, which the first leads.
fn start(machines: &[Machine]) -> (Vec<Arc<ZoneNode>>, Vec<Arc<JoinedZone>>) {
    let nodes: Vec<_> = machines.iter().map(Machine::started).collect();
    let mut zones = vec![nodes[0].create_zone("project", ROOT).unwrap()];
    for node in &nodes[1..] {
        let invite = nodes[0].invite(&zones[0], Duration::from_secs(60)).unwrap();
        zones.push(node.join(&invite).unwrap());
    }
    (nodes, zones)
}

#[track_caller]
fn assert_refused(result: Result<()>, words: &str) {
    assert!(matches!(&result, Err(Error::Unavailable(why)) if why.contains(words)), "{result:?}");
}

#[test]
fn a_transfer_to_a_dead_member_fails_without_an_election() {
    let machines = [1, 2, 3].map(Machine::new);
    let (nodes, zones) = start(&machines);
    let [first, second, dead] = [0, 1, 2].map(|index| zones[index].member());
    // The dead member has the whole log, so only its silence rules it out.
    wait_until_converged(&zones.iter().collect::<Vec<_>>());
    nodes[2].close().unwrap();
    let term = zones[0].zone().group().status().term;

    assert_refused(nodes[0].transfer(&zones[0], dead), "node 3 does not respond");
    assert_refused(nodes[1].transfer(&zones[1], dead), "this node is not the leader");
    let status = zones[0].zone().group().status();
    assert_eq!((status.leader, status.term), (Some(first), term));

    nodes[0].transfer(&zones[0], second).unwrap();
    assert_eq!(zones[0].zone().group().status().leader, Some(second));
    create(&**zones[0].zone(), "after").unwrap();
    nodes[..2].iter().for_each(|node| node.close().unwrap());
}

#[test]
fn a_transfer_to_the_last_known_leader_succeeds_only_while_it_leads() {
    let machines = [1, 2].map(Machine::new);
    let (nodes, zones) = start(&machines);
    let leader = zones[0].member();
    nodes[0].transfer(&zones[0], leader).unwrap();
    nodes[1].transfer(&zones[1], leader).unwrap();

    // The leader stops without handing over, and one member of two cannot elect another.
    zones[0].block_on(zones[0].zone().group().shut_down());
    assert_refused(nodes[1].transfer(&zones[1], leader), "node 1 was the leader, but cannot confirm");
    nodes.iter().for_each(|node| node.close().unwrap());
}
