//! Tests of changes that are in flight when a zone is paused and their directory becomes a zone. They must not be
//! applied to the detached directory, where they would be invisible.

use parking_lot::Condvar;

use super::*;
use crate::cluster::raft::proposal::proposer::Proposer;
use crate::cluster::raft::proposal::queue::ProposalQueue;
use crate::cluster::raft::write_behind::Sink;

const MARK: &[u8] = b"mark";

/// A listener that blocks the state machine when the `gate` setting is applied.
#[derive(Default)]
pub(super) struct Gate {
    /// Whether the gate is shut, and whether the setting has reached it.
    state: Mutex<(bool, bool)>,
    changed: Condvar,
}

impl Gate {
    pub(super) fn shut(&self) {
        self.state.lock().0 = true;
    }

    pub(super) fn open(&self) {
        self.state.lock().0 = false;
        self.changed.notify_all();
    }

    pub(super) fn await_blocked(&self) {
        let mut state = self.state.lock();
        while !state.1 {
            self.changed.wait(&mut state);
        }
    }
}

impl Listener for Gate {
    fn applied(&self, change: &Change<'_>) {
        if !matches!(change.command, Command::SetSys { key, .. } if key == "gate") {
            return;
        }
        let mut state = self.state.lock();
        state.1 = true;
        self.changed.notify_all();
        while state.0 {
            self.changed.wait(&mut state);
        }
    }

    fn replaced(&self) {}
}

fn pause() -> Command {
    Command::Pause { expect: None, mark: Some(MARK.to_vec()) }
}

fn create_command(zone: &RaftZone, parent: Ino, name: &str) -> Command {
    Command::Create {
        parent,
        name: SmallBytes::from(name.as_bytes()),
        ino: zone.allocate_ino().unwrap(),
        kind: NewKind::Regular,
        mode: 0o644,
        umask: 0,
        uid: 0,
        gid: 0,
        now: zone.now(),
    }
}

/// The command that replaces the directory `name` with a zone and ends the pause.
fn fill(zone: &RaftZone, name: &str) -> Command {
    let target = nexus_kernel::model::MountTarget { zone: [9; 16], name: name.into(), addresses: Vec::new() };
    let target = nexus_kernel::model::encode(&target).unwrap().to_vec();
    let name = SmallBytes::from(name.as_bytes());
    Command::MountFilled { parent: Ino::ROOT, name, mark: MARK.to_vec(), target, now: zone.now() }
}

#[test]
fn in_flight_change_to_a_directory_that_became_a_zone_is_stale() {
    let (cluster, gate) = (Cluster::new(), Arc::new(Gate::default()));
    let zone = Arc::new(cluster.found_with_listener(1, gate.clone()));
    let dir = create_in(&zone, Ino::ROOT, "dir", NewKind::Directory).unwrap();
    create_in(&zone, dir, "before", NewKind::Regular).unwrap();
    let inodes = zone.usage().unwrap().inodes;
    gate.shut();
    // None of these is applied until all are submitted, in this order.
    let (create, fill) = (create_command(&zone, dir, "late"), fill(&zone, "dir"));
    let gated = Command::SetSys { key: "gate".into(), value: Some(vec![1]) };
    let handed: Vec<_> = [gated, pause(), create, fill]
        .into_iter()
        .enumerate()
        .map(|(before, command)| {
            let proposer = zone.clone();
            let thread = std::thread::spawn(move || proposer.propose(&command).map(drop));
            wait_until("the command is submitted", Duration::from_secs(20), || {
                Ok(zone.replica().pending.numbers().len() > before)
            })
            .unwrap();
            if before == 0 {
                gate.await_blocked();
            }
            thread
        })
        .collect();
    gate.open();
    let replies: Vec<_> = handed.into_iter().map(|thread| thread.join().unwrap()).collect();
    assert_eq!(replies, [Ok(()), Ok(()), Err(Error::Stale), Ok(())]);
    assert_eq!(zone.usage().unwrap().inodes, inodes, "a file was created in the detached directory");
    zone.close().unwrap();
}

#[test]
fn batched_change_to_a_directory_that_became_a_zone_is_stale() {
    let cluster = Cluster::new();
    let zone = cluster.found(1);
    let dir = create_in(&zone, Ino::ROOT, "dir", NewKind::Directory).unwrap();
    create_in(&zone, dir, "before", NewKind::Regular).unwrap();
    let inodes = zone.usage().unwrap().inodes;
    let links = Arc::new(NetLinks { net: cluster.net.clone(), from: MemberId(1) });
    let (replica, group) = (zone.replica().clone(), zone.group().clone());
    let proposer = Proposer::start(replica.clone(), group, links, cluster.handle());
    let timeout = Arc::new(QuorumTimeout::new(Duration::from_secs(10)));
    let proposals = ProposalQueue::new(replica, proposer, Arc::new(NoContent), Arc::new(NoCopies), timeout);
    let commands = [
        pause(),
        create_command(&zone, dir, "late"),
        fill(&zone, "dir"),
        create_command(&zone, Ino::ROOT, "elsewhere"),
    ];
    let replies: Vec<_> = proposals.propose_all(&commands).into_iter().map(|answer| answer.map(drop)).collect();
    assert_eq!(replies, [Ok(()), Err(Error::Stale), Ok(()), Ok(())]);
    assert_eq!(zone.usage().unwrap().inodes, inodes + 1);
    proposals.proposer().stop();
    zone.close().unwrap();
}
