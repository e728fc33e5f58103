//! Tests of a change that is in flight when its member goes offline, and reaches the leader long afterwards.

use super::*;
use crate::cluster::raft::proposal::batch::Batch;

const TIMEOUT: Duration = Duration::from_secs(30);

/// A zone of two whose follower has disconnected while the network held back its creation of the file `late`.
struct Outage {
    leader: RaftZone,
    follower: RaftZone,
    late: Batch,
    cluster: Cluster,
}

impl Outage {
    fn new() -> Outage {
        let mut cluster = Cluster::new();
        // A proposal of a leader does not pass the network, so the leader must not change on a busy machine.
        cluster.config.election = TIMEOUT;
        let leader = cluster.found(1);
        let follower = cluster.join(&leader, 2);
        create(&follower, "early").unwrap();
        let (sender, held_back) = std::sync::mpsc::channel();
        *cluster.net.held_back.lock() = Some(sender);
        let late = std::thread::scope(|scope| {
            scope.spawn(|| create(&follower, "late").unwrap_err());
            let late = held_back.recv_timeout(TIMEOUT).unwrap();
            follower.switch().disconnect();
            Batch::decode(&late).unwrap()
        });
        *cluster.net.held_back.lock() = None;
        Outage { leader, follower, late, cluster }
    }

    fn deliver(&self) {
        self.cluster.runtime.block_on(self.leader.group().propose(self.late.encode().unwrap())).unwrap();
    }

    /// Asks what a returning member asks.
    fn has_committed(&self) -> bool {
        let switch = self.follower.switch();
        let id = self.late.commands[0].0;
        assert!(switch.withdraw(self.late.session, id, TIMEOUT).unwrap());
        switch.has_committed(self.late.session, id).unwrap()
    }

    fn close(self) {
        self.follower.close().unwrap();
        self.leader.close().unwrap();
    }
}

#[test]
fn a_change_that_counts_as_not_committed_never_commits_later() {
    let outage = Outage::new();
    assert!(!outage.has_committed());
    outage.deliver();
    assert!(!has(&outage.leader, "late"));
    assert!(!outage.has_committed(), "a member that crashes asks again");
    outage.close();
}

#[test]
fn a_change_that_overtakes_its_withdrawal_counts_as_committed() {
    let outage = Outage::new();
    outage.deliver();
    assert!(outage.has_committed());
    assert!(has(&outage.follower, "late"));
    outage.close();
}
