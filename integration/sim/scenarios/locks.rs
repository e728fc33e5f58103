//! Locks across the merge of offline changes. A program that holds one writes where the file ended when it took it.

use std::time::Duration;

use nexus_sim_os::Task;

use super::{Scenario, is_kept, save, sleep, start};
use crate::cluster::faults::Fault;
use crate::cluster::files;
use crate::cluster::member::Member;
use crate::cluster::{Cluster, Setup, Topology};
use crate::run::{Required, require};
use crate::workload::{DATABASE, absolute};

const BOB_OFFLINE: Fault = Fault::OfflineByHand { host: 1 };
/// Longer than a merge takes.
const TRANSACTION_TIME: Duration = Duration::from_secs(10);

pub(super) fn all() -> Vec<Scenario> {
    vec![
        Scenario::new("merge-spares-a-file-that-a-colleague-has-locked", colleague_has_lock),
        Scenario::new("offline-lock-is-lost-if-the-file-has-changed", changed_under_lock),
        Scenario::new("offline-lock-lasts-if-the-file-is-unchanged", unchanged_under_lock),
        Scenario::new("lost-lock-excludes-nobody", lost_lock),
        Scenario::new("lock-of-an-offline-leader-expires", offline_leader),
    ]
}

/// With a witness, the first member stays online while the second is away.
fn start_with_database() -> &'static Cluster {
    let cluster = start(Setup::of(Topology::Witnessed));
    save(&cluster.members[0], DATABASE, "rows\0\n");
    cluster.sync_all();
    cluster
}

fn begin_row(member: &Member, row: &'static str, time: Duration) -> Task<std::io::Result<()>> {
    let add = member.spawn(move |daemon| files::add_row(&daemon.fs, &absolute(DATABASE), row, time));
    add.expect("the daemon is running")
}

fn add_row(member: &Member, row: &'static str) {
    finish(begin_row(member, row, Duration::ZERO)).required("add a row");
}

fn finish(transaction: Task<std::io::Result<()>>) -> std::io::Result<()> {
    transaction.join().expect("the daemon is running")
}

fn require_rows(cluster: &Cluster, rows: &[&str]) {
    cluster.sync_all();
    for row in rows {
        require!(Acknowledged, is_kept(cluster, row), "{row:?} is nowhere");
    }
}

fn colleague_has_lock(_: u64) {
    let cluster = start_with_database();
    let transaction = cluster.during(BOB_OFFLINE, || {
        add_row(&cluster.members[1], "Bob's row\n");
        let transaction = begin_row(&cluster.members[0], "Alice's row\n", TRANSACTION_TIME);
        sleep(2.0);
        transaction
    });
    finish(transaction).required("finish the transaction");
    require_rows(cluster, &["Alice's row", "Bob's row"]);
}

fn changed_under_lock(_: u64) {
    let cluster = start_with_database();
    let transaction = cluster.during(BOB_OFFLINE, || {
        let transaction = begin_row(&cluster.members[1], "Bob's row\n", TRANSACTION_TIME);
        add_row(&cluster.members[0], "Alice's row\n");
        transaction
    });
    match finish(transaction) {
        Ok(()) => require_rows(cluster, &["Alice's row", "Bob's row"]),
        Err(_) => require_rows(cluster, &["Alice's row"]),
    }
}

/// The ordinary day: a lone user's transactions go on through the return, whenever it comes.
fn unchanged_under_lock(seed: u64) {
    let cluster = start_with_database();
    let bob = &cluster.members[1];
    for round in 0..8 {
        let transaction = cluster.during(BOB_OFFLINE, || {
            add_row(bob, "first row\n");
            begin_row(bob, "second row\n", Duration::from_millis(round * 80 + seed % 80))
        });
        finish(transaction).required("finish the transaction");
        cluster.sync_all();
    }
    let database = super::read(&cluster.members[0], DATABASE);
    require!(
        Acknowledged,
        database == "rows\0\n".to_owned() + &"first row\nsecond row\n".repeat(8),
        "it has {database:?}"
    );
}

fn lost_lock(_: u64) {
    let cluster = start_with_database();
    let (alice, bob) = (&cluster.members[0], &cluster.members[1]);
    let transaction = cluster.during(BOB_OFFLINE, || {
        let transaction = begin_row(bob, "Bob's row\n", 3 * TRANSACTION_TIME);
        add_row(alice, "Alice's row\n");
        transaction
    });
    std::thread::sleep(TRANSACTION_TIME);
    add_row(alice, "Alice's second row\n");
    require!(Available, !transaction.has_ended(), "a colleague has waited for a lock that is lost");
    require!(Acknowledged, finish(transaction).is_err(), "a transaction has succeeded without its lock");
    require_rows(cluster, &["Alice's row", "Alice's second row"]);
}

/// The leader holds a lock when it goes offline by hand, and stays reachable.
fn offline_leader(_: u64) {
    let cluster = start_with_database();
    let (alice, bob) = (&cluster.members[0], &cluster.members[1]);
    let first = begin_row(alice, "Alice's row\n", TRANSACTION_TIME);
    sleep(2.0);
    cluster.during(Fault::OfflineByHand { host: 0 }, || {
        finish(first).required("finish the transaction");
        let second = begin_row(bob, "Bob's row\n", Duration::ZERO);
        sleep(35.0);
        require!(Available, second.has_ended(), "a lock stays held although its program has ended");
        finish(second).required("add a row");
    });
    require_rows(cluster, &["Alice's row", "Bob's row"]);
}
