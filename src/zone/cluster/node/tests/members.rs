//! Tests of membership changes, and of members that are unreachable or have moved.

use super::*;
use crate::cluster::pki::proofs::Secrets;
use crate::cluster::pki::{Fingerprint, Vouchers};
use crate::cluster::rpc::{Admission, Caller, Guard};

const TTL: Duration = Duration::from_secs(60);

#[test]
fn who_is_reached_by_nobody_does_not_join_and_holds_up_nobody() {
    let machines = [Machine::new(1), Machine::new(2), Machine::new(3)];
    let nodes: Vec<_> = machines.iter().map(Machine::node).collect();
    let any = "127.0.0.1:0".parse().unwrap();
    nodes[0].listen(any, Vec::new()).unwrap();
    nodes[1].listen(any, vec!["127.0.0.1:1".into()]).unwrap();
    nodes[2].listen(any, Vec::new()).unwrap();
    let a = nodes[0].found("project", ROOT).unwrap();
    let invite = || nodes[0].invite(&a, TTL).unwrap();
    let refused = nodes[1].join(&invite());
    assert!(matches!(&refused, Err(Error::Unavailable(why)) if why.contains("127.0.0.1:1")), "{:?}", refused.err());
    assert!(nodes[1].zones().is_empty());
    create(&**a.zone(), "by one alone").unwrap();
    let c = nodes[2].join(&invite()).unwrap();
    // With the right address advertised, the failed attempt does not get in the way.
    nodes[1].advertise(vec![nodes[1].listening().unwrap().to_string()]);
    // Two concurrent joins add one member.
    let invites = [invite(), invite()];
    let joined = std::thread::scope(|scope| {
        let joining = invites.each_ref().map(|invite| scope.spawn(|| nodes[1].join(invite)));
        joining.map(|joining| joining.join().unwrap())
    });
    assert_eq!(joined.iter().filter(|joined| joined.is_ok()).count(), 1);
    let b = nodes[1].zones().remove(0);
    assert!(has(&**b.zone(), "by one alone"));
    assert_eq!(a.report().unwrap().members.len(), 3);
    agree(&[&a, &b, &c]);
    nodes.iter().for_each(|node| node.close().unwrap());
}

#[test]
fn invitations_are_void_also_if_who_is_removed_had_no_vote() {
    let machines = [1, 2, 3].map(Machine::new);
    let nodes = [machines[0].started(), machines[1].node(), machines[2].started()];
    nodes[1].listen("127.0.0.1:0".parse().unwrap(), vec!["127.0.0.1:1".into()]).unwrap();
    let a = nodes[0].found("project", ROOT).unwrap();
    let [first, spare] = [(); 2].map(|()| nodes[0].invite(&a, TTL).unwrap());
    assert!(nodes[1].join(&first).is_err());
    let learner = a.zone().group().status().membership.members.into_keys().find(|id| *id != a.member()).unwrap();
    nodes[0].remove_member(&a, learner).unwrap();
    let refused = nodes[2].join(&spare).err().unwrap().to_string();
    assert!(refused.contains("revoked"), "{refused}");
    nodes.iter().for_each(|node| node.close().unwrap());
}

#[test]
fn a_member_is_found_at_its_new_address() {
    let machines = [Machine::new(1), Machine::new(2), Machine::new(3)];
    let mut nodes: Vec<_> = machines.iter().map(Machine::started).collect();
    let a = nodes[0].found("project", ROOT).unwrap();
    let mut joined: Vec<_> =
        [1, 2].map(|n| nodes[n].join(&nodes[0].invite(&a, TTL).unwrap()).unwrap()).into_iter().collect();
    joined.insert(0, a);
    // Move the leader first, so that the second node to move does not know the new leader.
    for moved in [0, 1] {
        nodes[moved].close().unwrap();
        create(&**joined[(moved + 1) % 3].zone(), &format!("without {moved}")).unwrap();
        nodes[moved] = machines[moved].started();
        joined[moved] = nodes[moved].open().remove(0);
        let zone = joined[moved].zone().clone();
        create(&*zone, &format!("by {moved}")).unwrap();
        assert!(has(&*zone, &format!("without {moved}")));
        let until = Instant::now() + Duration::from_secs(20);
        let here = nodes[moved].addresses();
        while joined.iter().any(|joined| {
            let members = joined.zone().group().status().membership.members;
            !members.values().any(|member| member.addresses == here)
        }) {
            assert!(Instant::now() < until, "the others still have the old address of member {moved}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }
    agree(&joined.iter().collect::<Vec<_>>());
    nodes.iter().for_each(|node| node.close().unwrap());
}

#[test]
fn members_that_have_all_moved_are_told_of_one_another() {
    let machines = [Machine::new(1), Machine::new(2), Machine::new(3)];
    let nodes: Vec<_> = machines.iter().map(Machine::started).collect();
    let a = nodes[0].found("project", ROOT).unwrap();
    let [b, c] = [1, 2].map(|n: usize| nodes[n].join(&nodes[0].invite(&a, TTL).unwrap()).unwrap());
    let [member_a, member_b] = [a.member(), b.member()];
    nodes[2].close().unwrap();
    create(&**a.zone(), "without c").unwrap();
    nodes[..2].iter().for_each(|node| node.close().unwrap());
    drop((a, b, c));
    let nodes: Vec<_> = machines.iter().map(Machine::started).collect();
    let opened = |node: &Arc<ZoneNode>| {
        let joined = node.open().remove(0);
        assert_eq!(joined.zone().group().status().membership.members.len(), 3, "right after it was opened");
        joined
    };
    let joined: Vec<_> = nodes.iter().map(opened).collect();
    let at = |n: usize| nodes[n].addresses().remove(0);
    let nobody = nodes[2].locate(&joined[2], member_a, "127.0.0.1:1").unwrap_err().to_string();
    assert!(nobody.contains("can't be reached at 127.0.0.1:1"), "{nobody}");
    // Node 2 has missed entries and cannot be leader, so node 0 has to learn its address too.
    nodes[2].locate(&joined[2], member_a, &at(0)).unwrap();
    create(&**joined[2].zone(), "by two").unwrap();
    nodes[0].locate(&joined[0], member_b, &at(1)).unwrap();
    create(&**joined[1].zone(), "by all").unwrap();
    assert!(has(&**joined[1].zone(), "without c") && has(&**joined[2].zone(), "by all"));
    agree(&joined.iter().collect::<Vec<_>>());
    // A wrong address fails even though the right one is known.
    assert!(nodes[0].locate(&joined[0], member_b, "127.0.0.1:1").is_err());
    nodes.iter().for_each(|node| node.close().unwrap());
}

/// The returning node knows none of the live members, and they have no quorum without it.
#[test]
fn who_was_away_while_others_were_replaced_goes_on_with_those_who_are_there() {
    let machines = [1, 2, 3, 4].map(Machine::new);
    let nodes: Vec<_> = machines.iter().map(Machine::started).collect();
    let a = nodes[0].found("project", ROOT).unwrap();
    let join = |n: usize| nodes[n].join(&nodes[0].invite(&a, TTL).unwrap()).unwrap();
    let (_, replaced) = (join(1), join(2));
    let address = nodes[1].listening().unwrap();
    nodes[1].close().unwrap();
    let c = join(3);
    nodes[0].remove_member(&a, replaced.member()).unwrap();
    create(&**c.zone(), "before").unwrap();
    nodes[2].close().unwrap();
    nodes[0].close().unwrap();
    let back = machines[1].node();
    back.listen(address, Vec::new()).unwrap();
    let b = back.open().remove(0);
    create(&**c.zone(), "after").unwrap();
    agree(&[&b, &c]);
    assert!(has(&**b.zone(), "before") && has(&**b.zone(), "after"));
    assert!(!b.is_removed() && !c.is_removed());
    [&back, &nodes[3]].iter().for_each(|node| node.close().unwrap());
}

#[test]
fn nobody_goes_without_whom_there_is_no_majority() {
    let machines = [1, 2, 3].map(Machine::new);
    let nodes: Vec<_> = machines.iter().map(Machine::started).collect();
    let a = nodes[0].found("project", ROOT).unwrap();
    let [b, c] = [1, 2].map(|n: usize| nodes[n].join(&nodes[0].invite(&a, TTL).unwrap()).unwrap());
    nodes[2].close().unwrap();
    for refused in [nodes[1].leave(&b), nodes[0].remove_member(&a, b.member())] {
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains("no answer from node 3"), "{refused}");
    }
    create(&**b.zone(), "the zone goes on").unwrap();
    nodes[0].remove_member(&a, c.member()).unwrap();
    nodes[1].leave(&b).unwrap();
    create(&**a.zone(), "by one").unwrap();
    nodes[..2].iter().for_each(|node| node.close().unwrap());
}

#[test]
fn who_was_removed_gets_back_in_neither_by_an_invitation_nor_by_the_key_of_the_ca() {
    let machines = [1, 2, 3, 4].map(Machine::new);
    let nodes: Vec<_> = machines.iter().map(Machine::started).collect();
    let a = nodes[0].found("project", ROOT).unwrap();
    let [b, c] = [1, 2].map(|n: usize| nodes[n].join(&nodes[0].invite(&a, TTL).unwrap()).unwrap());
    let spare = nodes[2].invite(&c, TTL).unwrap();
    nodes[0].remove_member(&a, c.member()).unwrap();
    let refused = nodes[3].join(&spare).err().unwrap().to_string();
    assert!(refused.contains("invitation"), "{refused}");

    let (member, key) = (MemberId(77), Fingerprint([4; 32]));
    let vouched_by = |joined: &JoinedZone| Secrets::here(joined.zone().replica()).unwrap().vouch(member, &key);
    let wait_until = |what: &str, holds: &dyn Fn() -> bool| {
        let until = Instant::now() + Duration::from_secs(20);
        while !holds() {
            assert!(Instant::now() < until, "{what}");
            std::thread::sleep(Duration::from_millis(20));
        }
    };
    wait_until("the zone has a new secret", &|| vouched_by(&b) != Vouchers::default());
    let (genuine, forged, zone) = (vouched_by(&b), vouched_by(&c), b.id());
    drop((a, b, c));
    nodes.iter().rev().for_each(|node| node.close().unwrap());
    // A member without a leader accepts unknown peers.
    let alone = machines[1].started();
    alone.open();
    let admission =
        |vouchers| alone.admission(&Caller { zone, member, certificate: Fingerprint([3; 32]), key, vouchers });
    wait_until("a peer with a valid proof is accepted", &|| admission(genuine) == Admission::Member);
    assert_eq!(admission(forged), Admission::Unknown);
    alone.close().unwrap();
}
