//! Tests that idle groups quiesce, and wake on any activity.

use super::*;

fn is_quiescent(joined: &Arc<JoinedZone>) -> bool {
    joined.zone().group().rest().is_quiescent()
}

fn leads(joined: &Arc<JoinedZone>) -> bool {
    joined.zone().group().status().role == Role::Leader
}

/// Three nodes and three zones. Each node creates one zone and joins the others.
struct Three {
    machines: [Machine; 3],
    nodes: Vec<Arc<ZoneNode>>,
}

impl Three {
    fn new() -> Three {
        let mut machines = [Machine::new(1), Machine::new(2), Machine::new(3)];
        for machine in &mut machines {
            machine.rest = QuiescenceConfig { after: Duration::from_millis(500), ..QuiescenceConfig::default() };
        }
        let nodes: Vec<_> = machines.iter().map(Machine::started).collect();
        for place in 0..3 {
            let zone = nodes[place].create_zone(&format!("zone {place}"), ROOT).unwrap();
            for step in 1..3 {
                let invite = nodes[place].invite(&zone, Duration::from_secs(60)).unwrap();
                nodes[(place + step) % 3].join(&invite).unwrap();
            }
        }
        Three { machines, nodes }
    }

    fn named(&self, node: usize, name: &str) -> Arc<JoinedZone> {
        self.nodes[node].zones().into_iter().find(|joined| joined.name() == name).unwrap()
    }

    /// Returns the zone created by node 0, as opened on each node.
    fn first(&self) -> Vec<Arc<JoinedZone>> {
        (0..3).map(|node| self.named(node, "zone 0")).collect()
    }

    fn close(self) {
        self.nodes.iter().for_each(|node| node.close().unwrap());
    }
}

fn await_quiescence(three: &Three) {
    let all: Vec<_> = three.nodes.iter().flat_map(|node| node.zones()).collect();
    wait_until("all zones are quiescent", TIMEOUT, || Ok(all.iter().all(is_quiescent))).unwrap();
}

#[test]
fn idle_zones_stay_quiescent_until_a_write() {
    let three = Three::new();
    await_quiescence(&three);
    let zones = three.first();
    let terms: Vec<u64> = zones.iter().map(|joined| joined.zone().group().status().term).collect();
    // Wait longer than the election timeout.
    let until = Instant::now() + Duration::from_secs(4);
    while Instant::now() < until {
        assert!(zones.iter().all(is_quiescent), "an idle zone woke up");
        let reports: Vec<_> = zones.iter().map(|joined| joined.report().unwrap()).collect();
        assert!(reports.iter().all(|report| report.has_quorum && report.group.resting), "{reports:?}");
        std::thread::sleep(Duration::from_millis(50));
    }
    for (place, joined) in zones.iter().enumerate() {
        let began = Instant::now();
        create(&**joined.zone(), &format!("by {place}")).unwrap();
        let took = began.elapsed();
        assert!(took < Duration::from_secs(1), "{took:?} to wake for a change by {place}");
        assert!(zones.iter().all(|other| has(&**other.zone(), &format!("by {place}"))));
        wait_until_converged(&zones.iter().collect::<Vec<_>>());
        await_quiescence(&three);
    }
    let after: Vec<u64> = zones.iter().map(|joined| joined.zone().group().status().term).collect();
    assert_eq!(terms, after, "an election took place");
    three.close();
}

#[test]
fn the_dead_leader_of_a_quiescent_zone_is_replaced() {
    let mut three = Three::new();
    await_quiescence(&three);
    let zones = three.first();
    let leader = zones.iter().position(leads).unwrap();
    let address = three.nodes[leader].listening().unwrap();
    let began = Instant::now();
    three.nodes[leader].close().unwrap();
    let others: Vec<_> = zones.iter().enumerate().filter(|(place, _)| *place != leader).map(|(_, one)| one).collect();
    create(&**others[0].zone(), "without it").unwrap();
    let took = began.elapsed();
    println!("the first change committed {took:?} after the leader began its two-second shutdown");
    assert!(took < Duration::from_secs(5), "{took:?}");
    // A zone does not quiesce while a member lags.
    std::thread::sleep(Duration::from_secs(1));
    assert!(!others.iter().any(|joined| is_quiescent(joined)));
    three.nodes[leader] = three.machines[leader].node();
    three.nodes[leader].listen(address, Vec::new()).unwrap();
    three.nodes[leader].open();
    let back = three.named(leader, "zone 0");
    assert!(has(&**back.zone(), "without it"));
    create(&**back.zone(), "back").unwrap();
    await_quiescence(&three);
    wait_until_converged(&three.first().iter().collect::<Vec<_>>());
    three.close();
}

#[test]
fn a_quiescent_zone_accepts_leadership_and_membership_changes() {
    let three = Three::new();
    await_quiescence(&three);
    let zones = three.first();
    let leader = zones.iter().position(leads).unwrap();
    let (to, gone) = ((leader + 1) % 3, (leader + 2) % 3);
    three.nodes[leader].transfer(&zones[leader], zones[to].member()).unwrap();
    wait_until("leadership has moved", TIMEOUT, || Ok(leads(&zones[to]))).unwrap();
    await_quiescence(&three);
    three.nodes[leader].remove_member(&zones[leader], zones[gone].member()).unwrap();
    assert_eq!(zones[to].report().unwrap().members.len(), 2);
    create(&**zones[leader].zone(), "of two").unwrap();
    wait_until("both members are quiescent", TIMEOUT, || Ok(is_quiescent(&zones[leader]) && is_quiescent(&zones[to])))
        .unwrap();
    three.close();
}
