//! Tests of zones whose stored announcements, or whose members, are older than release 0.5.0.

use nexus_kernel::Table;
use nexus_kernel::command::COMMAND_VERSION;
use nexus_kernel::model::{self, keys};

use super::*;
use crate::cluster::membership::records::incarnation_key;
use crate::cluster::node::probe::probe_others;
use crate::cluster::pki::testing::UNMARKED;
use crate::cluster::raft::{ASSUMED, version_key};
use crate::cluster::rpc::{JoinRequest, Peer};

/// The command version of release 0.4.0.
const OLD_VERSION: u8 = 18;
const REFUSAL: &str = "runs a release older than 0.5.0";

/// A zone of three members, of which the first leads.
struct Three {
    machines: [Machine; 3],
    nodes: Vec<Arc<ZoneNode>>,
    addresses: Vec<std::net::SocketAddr>,
    zones: Vec<Arc<JoinedZone>>,
}

impl Three {
    fn new() -> Three {
        let machines = [Machine::new(1), Machine::new(2), Machine::new(3)];
        let nodes: Vec<_> = machines.iter().map(Machine::started).collect();
        let addresses = nodes.iter().map(|node| node.listening().unwrap()).collect();
        let mut zones = vec![nodes[0].create_zone("project", ROOT).unwrap()];
        for node in &nodes[1..] {
            zones.push(node.join(&nodes[0].invite(&zones[0], TIMEOUT).unwrap()).unwrap());
        }
        let three = Three { machines, nodes, addresses, zones };
        (0..3).for_each(|place| three.await_announcement(place, None));
        three
    }

    /// The incarnation that a member has recorded, which it does just after its announcement.
    fn incarnation(&self, place: usize) -> Option<bytes::Bytes> {
        let key = keys::sys(&incarnation_key(self.zones[place].member()));
        self.zones[0].zone().replica().state().fetch(Table::Sys, &key).unwrap()
    }

    fn await_announcement(&self, place: usize, before: Option<bytes::Bytes>) {
        wait_until("the member has announced itself", TIMEOUT, || Ok(self.incarnation(place) != before)).unwrap();
    }

    /// Stores the announcement of an old release for a member.
    fn make_old(&self, place: usize) {
        let value = Some(model::encode(&OLD_VERSION).unwrap().to_vec());
        self.zones[0].zone().propose(&Command::SetSys { key: version_key(self.zones[place].member()), value }).unwrap();
    }

    fn announced(&self, place: usize) -> Option<u8> {
        self.zones[0].zone().replica().announcements().of(self.zones[place].member())
    }

    /// Gives a member the handshake of release 0.5.0 and its predecessors, or this build's, from its next start on.
    fn set_marked(&self, place: usize, is_marked: bool) {
        let member = self.zones[place].member();
        UNMARKED.lock().retain(|id| *id != member);
        if !is_marked {
            UNMARKED.lock().push(member);
        }
    }

    fn start(&mut self, place: usize) {
        self.nodes[place] = self.machines[place].node();
        self.nodes[place].listen(self.addresses[place], Vec::new()).unwrap();
        self.zones[place] = self.nodes[place].open().remove(0);
    }

    /// Restarts the third member as release 0.5.0, which announces the same version as this build.
    fn restart_unmarked(&mut self) {
        let before = self.incarnation(2);
        self.nodes[2].close().unwrap();
        self.set_marked(2, false);
        self.start(2);
        self.await_announcement(2, before);
    }

    /// What the status of one member says of another.
    fn probe(&self, from: usize, to: usize) -> Probe {
        let from = &self.zones[from];
        from.block_on(probe_others(from)).remove(&self.zones[to].member()).unwrap()
    }

    fn assert_refused(&self, from: usize, to: usize) {
        let probe = self.probe(from, to);
        assert!(matches!(&probe, Probe::Unreachable(why) if why.contains(REFUSAL)), "{probe:?}");
    }

    fn finish(self) {
        wait_until_converged(&self.zones.iter().collect::<Vec<_>>());
        self.nodes.iter().for_each(|node| node.close().unwrap());
    }
}

#[test]
fn a_zone_from_old_data_works_while_a_member_is_off_and_takes_it_back_once_it_is_upgraded() {
    let mut three = Three::new();
    (0..3).for_each(|place| three.make_old(place));
    three.nodes.iter().for_each(|node| node.close().unwrap());
    std::thread::scope(|scope| {
        let starts = [0, 1].map(|place| {
            let (machine, address) = (&three.machines[place], three.addresses[place]);
            scope.spawn(move || {
                let node = machine.node();
                node.listen(address, Vec::new()).unwrap();
                (node.open().remove(0), node)
            })
        });
        for (place, start) in starts.into_iter().enumerate() {
            (three.zones[place], three.nodes[place]) = start.join().unwrap();
        }
    });
    create(&**three.zones[0].zone(), "while one is off").unwrap();
    assert_eq!((three.zones[0].report().unwrap().commands, three.announced(2)), (COMMAND_VERSION, Some(ASSUMED)));

    // It returns with its old release, and gets no entry.
    three.set_marked(2, false);
    three.start(2);
    three.assert_refused(0, 2);
    three.assert_refused(2, 0);
    create(&**three.zones[1].zone(), "while one is refused").unwrap();
    assert!(!has(&**three.zones[2].zone(), "while one is off"));

    three.nodes[2].close().unwrap();
    three.set_marked(2, true);
    three.start(2);
    wait_until("it replaces the assumed version", TIMEOUT, || Ok(three.announced(2) == Some(COMMAND_VERSION))).unwrap();
    create(&**three.zones[2].zone(), "back").unwrap();
    three.finish();
}

#[test]
fn a_member_of_0_5_0_takes_part_as_any_other() {
    let mut three = Three::new();
    three.restart_unmarked();
    create(&**three.zones[2].zone(), "from 0.5.0").unwrap();
    create(&**three.zones[0].zone(), "from this build").unwrap();
    assert!(matches!((three.probe(0, 2), three.probe(2, 0)), (Probe::Reachable(_), Probe::Reachable(_))));
    three.finish();
}

#[test]
fn changes_and_joins_are_refused_while_an_old_member_runs() {
    let mut three = Three::new();
    three.restart_unmarked();
    three.make_old(2);
    let refusal = create(&**three.zones[0].zone(), "refused").unwrap_err().to_string();
    assert!(refusal.contains(&format!("member node 3 of zone project {REFUSAL}")), "{refusal}");
    three.assert_refused(0, 2);

    let machine = Machine::new(4);
    let joiner = machine.started();
    let invite = three.nodes[2].invite(&three.zones[2], TIMEOUT).unwrap();
    let refusal = joiner.join(&invite).err().unwrap().to_string();
    assert!(refusal.contains(REFUSAL) && joiner.zones().is_empty(), "{refusal}");
    joiner.close().unwrap();

    three.nodes[2].close().unwrap();
    wait_until("the zone goes on without it", TIMEOUT, || Ok(create(&**three.zones[0].zone(), "accepted").is_ok()))
        .unwrap();
    three.nodes[..2].iter().for_each(|node| node.close().unwrap());
}

#[test]
fn an_old_joiner_is_refused_and_keeps_its_invitation() {
    let machines = [Machine::new(1), Machine::new(2)];
    let nodes: Vec<_> = machines.iter().map(Machine::started).collect();
    let joined = nodes[0].create_zone("project", ROOT).unwrap();
    let invite = nodes[0].invite(&joined, TIMEOUT).unwrap();
    let request = JoinRequest {
        token: invite.token.clone(),
        csr: Default::default(),
        member: nodes[1].about(),
        commands: OLD_VERSION,
    };
    let refusal = joined.block_on(Peer::join(&*nodes[0], joined.id(), request)).err().unwrap().to_string();
    assert!(refusal.contains(&format!("the joining node {REFUSAL}")), "{refusal}");
    nodes[1].join(&invite).unwrap();
    nodes.iter().for_each(|node| node.close().unwrap());
}
