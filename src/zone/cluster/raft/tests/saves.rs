//! Tests of conditional commands, and of the files that failed creates leave behind.

use nexus_kernel::command::AttrChange;
use nexus_kernel::machine::required_version;
use nexus_kernel::ports::saves::{SaveStep, Saves};
use nexus_kernel::query::history::read;

use super::delegation::three;
use super::*;
use crate::cluster::raft::saves::Condition;
use crate::cluster::raft::state::versions::SAVES_VERSION;

fn resize(zone: &RaftZone, ino: Ino, size: u64) -> Command {
    Command::SetAttr { ino, change: AttrChange { size: Some(size), ..AttrChange::default() }, now: zone.now() }
}

fn strong(cluster: &Cluster) -> [Arc<RaftZone>; 3] {
    let zones = three(cluster).map(Arc::new);
    cluster.alone.store(false, Ordering::SeqCst);
    zones
}

fn finish(zones: &[Arc<RaftZone>; 3]) {
    await_convergence(&zones.each_ref().map(|zone| &**zone));
    zones.iter().for_each(|zone| zone.close().unwrap());
}

#[test]
fn a_condition_is_checked_when_it_is_applied_and_only_a_refusal_is_recorded() {
    let cluster = Cluster::new();
    let zones = strong(&cluster);
    let [other, zone, _] = &zones;
    let served = ServedZone::new(zone.clone());
    let ino = create(zone, "file").unwrap();
    let unchanged = || Condition::Unchanged { ino, ctime: zone.inode(ino).unwrap().unwrap().ctime };
    served.propose_if(&resize(zone, ino, 1), Some(&unchanged())).unwrap();
    assert!(read(&served, required_version).unwrap() < SAVES_VERSION);

    let outdated = unchanged();
    other.propose(&resize(other, ino, 2)).unwrap();
    assert_eq!(served.propose_if(&resize(zone, ino, 0), Some(&outdated)), Err(Error::Stale));
    assert_eq!(zone.inode(ino).unwrap().unwrap().size, 2);
    assert_eq!(read(&served, required_version), Ok(SAVES_VERSION));
    finish(&zones);
}

#[test]
fn a_late_create_is_removed_unless_somebody_has_changed_or_opened_it() {
    let cluster = Cluster::new();
    let zones = strong(&cluster);
    let [other, zone, _] = &zones;
    let names = ["unused", "changed", "open"];
    let [_, changed, open] = names.map(|name| {
        let ino = create(zone, name).unwrap();
        let step = SaveStep::CreateExclusive { parent: Ino::ROOT, name: name.as_bytes() };
        ServedZone::new(zone.clone()).run(ino, step, &mut || Err(Error::NoQuorum(String::new()))).unwrap_err();
        ino
    });
    other.propose(&resize(other, changed, 1)).unwrap();
    let users = |ino| if ino == open { Users::Somebody } else { Users::Nobody };
    wait_until("the file is removed", Duration::from_secs(30), || {
        Ok(Recovery { zone, users: &users, mounts: &NoopListener }.run().is_ok() && !has(zone, "unused"))
    })
    .unwrap();
    assert_eq!(names.map(|name| has(zone, name)), [false, true, true]);
    finish(&zones);
}

#[test]
fn a_change_that_arrives_in_a_raft_snapshot_is_not_overwritten() {
    let cluster = Cluster::new();
    let zones = strong(&cluster);
    let [other, zone, _] = &zones;
    let served = ServedZone::new(zone.clone());
    let files = ["changed", "untouched"].map(|name| create(zone, name).unwrap());
    let cut = cluster.net.cut_of(MemberId(2));
    cut.store(true, Ordering::SeqCst);
    for size in 1..400 {
        other.propose(&resize(other, files[0], size)).unwrap();
    }
    for ino in files {
        served.try_read_barrier(ReadSet::Inode(ino)).unwrap();
    }
    assert!(other.group().status().purged.unwrap().index > zone.replica().applied());
    cut.store(false, Ordering::SeqCst);
    assert_eq!(files.map(|ino| served.propose(&resize(zone, ino, 0)).err()), [Some(Error::Stale), None]);
    finish(&zones);
}
