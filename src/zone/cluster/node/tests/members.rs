//! Tests of membership changes, and of members that are unreachable or have moved.

use super::*;
use crate::cluster::pki::proofs::Secrets;
use crate::cluster::pki::{Fingerprint, MembershipProofs};
use crate::cluster::rpc::{Admission, Caller, PeerAuthorizer, Reason};

const TTL: Duration = Duration::from_secs(60);

/// A node calls its own address while it opens a zone, to detect a clone. Its server cannot serve that call yet.
#[test]
fn a_successful_join_does_not_warn_of_a_wrong_server_name() {
    let machines = [1, 2].map(Machine::new);
    let nodes = machines.each_ref().map(Machine::started);
    let a = nodes[0].create_zone("project", ROOT).unwrap();
    nodes[1].join(&nodes[0].invite(&a, TTL).unwrap()).unwrap();
    for node in &nodes {
        let server = node.server.lock();
        let refusals = server.as_ref().unwrap().refusals();
        assert!(refusals.count(Reason::WrongName) > 0 && !refusals.was_logged(Reason::WrongName));
    }
    nodes.iter().for_each(|node| node.close().unwrap());
}

#[test]
fn an_unreachable_node_fails_to_join_without_blocking_the_zone() {
    let machines = [Machine::new(1), Machine::new(2), Machine::new(3)];
    let nodes: Vec<_> = machines.iter().map(Machine::node).collect();
    let any = "127.0.0.1:0".parse().unwrap();
    nodes[0].listen(any, Vec::new()).unwrap();
    // Without a server, it cannot be reached through a tunnel either.
    nodes[1].advertise(vec!["127.0.0.1:1".into()]);
    nodes[2].listen(any, Vec::new()).unwrap();
    let a = nodes[0].create_zone("project", ROOT).unwrap();
    let invite = || nodes[0].invite(&a, TTL).unwrap();
    let refused = nodes[1].join(&invite());
    assert!(matches!(&refused, Err(Error::Unavailable(why)) if why.contains("127.0.0.1:1")), "{:?}", refused.err());
    assert!(nodes[1].zones().is_empty());
    create(&**a.zone(), "by one alone").unwrap();
    let c = nodes[2].join(&invite()).unwrap();
    // With the right address advertised, the failed attempt does not get in the way.
    nodes[1].listen(any, Vec::new()).unwrap();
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
    wait_until_converged(&[&a, &b, &c]);
    nodes.iter().for_each(|node| node.close().unwrap());
}

#[test]
fn removing_a_learner_revokes_invitations() {
    let machines = [1, 2, 3].map(Machine::new);
    let nodes = [machines[0].started(), machines[1].node(), machines[2].started()];
    nodes[1].advertise(vec!["127.0.0.1:1".into()]);
    let a = nodes[0].create_zone("project", ROOT).unwrap();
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
    let a = nodes[0].create_zone("project", ROOT).unwrap();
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
        let here = nodes[moved].addresses();
        wait_until(&format!("the others have the new address of member {moved}"), TIMEOUT, || {
            Ok(joined.iter().all(|joined| {
                let members = joined.zone().group().status().membership.members;
                members.values().any(|member| member.addresses == here)
            }))
        })
        .unwrap();
    }
    wait_until_converged(&joined.iter().collect::<Vec<_>>());
    nodes.iter().for_each(|node| node.close().unwrap());
}

#[test]
fn locate_reconnects_members_that_have_all_moved() {
    let machines = [Machine::new(1), Machine::new(2), Machine::new(3)];
    let nodes: Vec<_> = machines.iter().map(Machine::started).collect();
    let a = nodes[0].create_zone("project", ROOT).unwrap();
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
    wait_until_converged(&joined.iter().collect::<Vec<_>>());
    // A wrong address fails even though the right one is known.
    assert!(nodes[0].locate(&joined[0], member_b, "127.0.0.1:1").is_err());
    nodes.iter().for_each(|node| node.close().unwrap());
}

/// The returning node knows none of the live members, and they have no quorum without it.
#[test]
fn a_returning_member_accepts_members_that_joined_meanwhile() {
    let machines = [1, 2, 3, 4].map(Machine::new);
    let nodes: Vec<_> = machines.iter().map(Machine::started).collect();
    let a = nodes[0].create_zone("project", ROOT).unwrap();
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
    wait_until_converged(&[&b, &c]);
    assert!(has(&**b.zone(), "before") && has(&**b.zone(), "after"));
    assert!(!b.is_removed() && !c.is_removed());
    [&back, &nodes[3]].iter().for_each(|node| node.close().unwrap());
}

#[test]
fn a_removal_that_would_lose_the_quorum_is_refused() {
    let machines = [1, 2, 3].map(Machine::new);
    let nodes: Vec<_> = machines.iter().map(Machine::started).collect();
    let a = nodes[0].create_zone("project", ROOT).unwrap();
    let [b, c] = [1, 2].map(|n: usize| nodes[n].join(&nodes[0].invite(&a, TTL).unwrap()).unwrap());
    nodes[2].close().unwrap();
    for refused in [nodes[1].leave(&b, LastCopies::Keep), nodes[0].remove_member(&a, b.member())] {
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains("no answer from node 3"), "{refused}");
    }
    create(&**b.zone(), "the zone goes on").unwrap();
    nodes[0].remove_member(&a, c.member()).unwrap();
    nodes[1].leave(&b, LastCopies::Keep).unwrap();
    create(&**a.zone(), "by one").unwrap();
    nodes[..2].iter().for_each(|node| node.close().unwrap());
}

#[test]
fn a_removed_member_cannot_return_with_an_invitation_or_the_ca_key() {
    let machines = [1, 2, 3, 4].map(Machine::new);
    let nodes: Vec<_> = machines.iter().map(Machine::started).collect();
    let a = nodes[0].create_zone("project", ROOT).unwrap();
    let [b, c] = [1, 2].map(|n: usize| nodes[n].join(&nodes[0].invite(&a, TTL).unwrap()).unwrap());
    let spare = nodes[2].invite(&c, TTL).unwrap();
    nodes[0].remove_member(&a, c.member()).unwrap();
    let refused = nodes[3].join(&spare).err().unwrap().to_string();
    assert!(refused.contains("invitation"), "{refused}");

    let (member, key) = (MemberId(77), Fingerprint([4; 32]));
    let proofs_from = |joined: &JoinedZone| Secrets::here(joined.zone().replica()).unwrap().prove(member, &key);
    wait_until("the zone has a new secret", TIMEOUT, || Ok(proofs_from(&b) != MembershipProofs::default())).unwrap();
    let (genuine, forged, zone) = (proofs_from(&b), proofs_from(&c), b.id());
    drop((a, b, c));
    nodes.iter().rev().for_each(|node| node.close().unwrap());
    // A member without a leader accepts unknown peers.
    let alone = machines[1].started();
    alone.open();
    let admission = |proofs| alone.admission(&Caller { zone, member, certificate: Fingerprint([3; 32]), key, proofs });
    wait_until("a peer with a valid proof is accepted", TIMEOUT, || Ok(admission(genuine) == Admission::Member))
        .unwrap();
    assert_eq!(admission(forged), Admission::Unknown);
    alone.close().unwrap();
}

#[test]
fn closing_a_node_ends_a_request_that_waits_for_a_quorum() {
    let machines = [1, 2].map(Machine::new);
    let nodes: Vec<_> = machines.iter().map(Machine::started).collect();
    let a = nodes[0].create_zone("project", ROOT).unwrap();
    let b = nodes[1].join(&nodes[0].invite(&a, TTL).unwrap()).unwrap();
    nodes[0].close().unwrap();
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            wait_until("the barrier says that the zone is closed", TIMEOUT, || {
                let result = nexus_kernel::Zone::read_barrier(&**b.zone(), nexus_kernel::ReadSet::Anything);
                Ok(result.is_err_and(|error| error.to_string().contains("closed")))
            })
        });
        nodes[1].close().unwrap();
        reader.join().unwrap().unwrap();
    });
}
