//! The faults that the product is known to have. Each [`Trigger`](crate::plan::Trigger) has one.

use std::time::Duration;

use nexus_sim_os as os;

use super::{Scenario, is_kept, read, save, sleep, start, try_read, try_save};
use crate::cluster::daemon::{Daemon, Synced};
use crate::cluster::faults::Fault;
use crate::cluster::files::{self, Save, random_bytes};
use crate::cluster::{Cluster, Setup, Topology};
use crate::run::{Check, Required, require, violation};
use crate::workload::absolute;

/// An uplink of 8 Mbit/s on the first member.
const HOME_UPLINK: Fault =
    Fault::SlowUplink { host: 0, bytes_per_second: 1_000_000, queue: Duration::from_millis(300) };

pub fn all() -> Vec<Scenario> {
    vec![
        Scenario::new("late-text-outlasts-another-read", late_text).expected_to_fail(Check::Acknowledged),
        Scenario::new("late-text-outlasts-a-late-commit", late_commit).expected_to_fail(Check::Acknowledged),
        Scenario::new("full-colleague-fails-no-save", full_colleague).expected_to_fail(Check::Available),
        Scenario::new("in-sync-has-the-content", in_sync).expected_to_fail(Check::InSync),
        Scenario::new("busy-uplink-splits-no-database", busy_uplink).expected_to_fail(Check::Acknowledged),
    ]
}

/// An editor reads offline, a colleague's line is merged, another program reads the file, and the editor saves.
fn late_text(_: u64) {
    let cluster = start(Setup::of(Topology::Pair));
    let (alice, bob) = (&cluster.members[0], &cluster.members[1]);
    save(alice, "config", "port = 80\n");
    cluster.sync_all();
    let edited = cluster.during(Fault::OfflineByHand { host: 1 }, || {
        save(alice, "config", "port = 80\nthe colleague's line\n");
        read(bob, "config").replace("80", "90")
    });
    cluster.sync_all();
    read(bob, "config");
    save(bob, "config", edited);
    sleep(3.0);
    require!(Acknowledged, is_kept(cluster, "the colleague's line"), "the colleague's line is nowhere");
}

/// A rename is in flight when its member goes offline, and is acknowledged there. It reaches the zone's log long after a
/// colleague's editor has read the file, and that editor saves before the merge.
fn late_commit(_: u64) {
    let cluster = start(Setup::of(Topology::Witnessed));
    let (alice, bob) = (&cluster.members[0], &cluster.members[1]);
    save(alice, "config", "port = 80\n");
    save(bob, "config.new", "port = 80\nthe colleague's line\n");
    cluster.sync_all();
    // With the read lease that these give, the rename is sent at once.
    for _ in 0..20 {
        read(bob, "config.new");
        sleep(0.05);
    }
    let edited = cluster.during(Fault::Delay { host: 1, delay: Duration::from_secs(8) }, || {
        bob.run(|daemon| daemon.fs.rename(absolute("config.new"), absolute("config"))).required("rename");
        cluster.begin(Fault::OfflineByHand { host: 1 });
        read(alice, "config").replace("80", "90")
    });
    sleep(20.0);
    save(alice, "config", edited);
    cluster.end(Fault::OfflineByHand { host: 1 });
    cluster.sync_all();
    require!(Acknowledged, is_kept(cluster, "the colleague's line"), "the colleague's line is nowhere");
}

/// With the colleague's machine off, the same save succeeds.
fn full_colleague(_: u64) {
    let cluster = start(Setup::of(Topology::Pair));
    let alice = &cluster.members[0];
    save(alice, "notes", "Ship on Monday\n");
    cluster.sync_all();
    let saved = cluster.during(Fault::FullDisk { host: 1, free_bytes: 0 }, || {
        sleep(2.0);
        try_save(alice, Save::SYNCED, "notes", "Ship on Friday\n".repeat(1000))
    });
    if let Err(error) = saved {
        violation!(Available, "a save fails because the colleague's disk is full: {error}");
    }
    cluster.sync_all();
    require!(Acknowledged, read(&cluster.members[1], "notes").starts_with("Ship on Friday"), "the save is lost");
}

/// A member joins over a slow link, waits until it is in sync, and leaves.
fn in_sync(_: u64) {
    let cluster: &Cluster = Box::leak(Box::new(Cluster::boot(Setup::of(Topology::Pair))));
    let (alice, bob) = (&cluster.members[0], &cluster.members[1]);
    for number in 0..12 {
        save(alice, &format!("scan{number}"), random_bytes(number, 1 << 20));
    }
    cluster.share();
    cluster.begin(HOME_UPLINK);
    cluster.join(1);
    let synced = bob.run(|daemon| daemon.sync(Duration::from_secs(45))).required("get in sync");
    require!(Scenario, synced == Synced::InSync, "sync warns, although the content takes only 13 seconds");
    cluster.begin(Fault::Isolated { host: 1 });
    for number in 0..12 {
        let seen = try_read(bob, &format!("scan{number}"));
        let is_there = seen.is_ok_and(|bytes| bytes == random_bytes(number, 1 << 20));
        require!(InSync, is_there, "bob was in sync, but cannot read scan{number} offline");
    }
}

/// Both members add rows under a lock, while one copies a video over a link that never fails.
fn busy_uplink(_: u64) {
    let cluster = start(Setup::of(Topology::Pair));
    let alice = &cluster.members[0];
    save(alice, "shop.db", "rows\0\n");
    cluster.sync_all();
    cluster.begin(HOME_UPLINK);
    let copy = alice.spawn(|daemon| Save::PLAIN.write(&daemon.fs, &absolute("video"), &random_bytes(1, 24 << 20)));
    let until = os::now() + Duration::from_secs(25);
    let add_rows = move |daemon: &Daemon| {
        let mut rows = Vec::new();
        while os::now() < until {
            sleep(2.0);
            let row = format!("row of {:?}\n", os::now());
            if files::add_row(&daemon.fs, &absolute("shop.db"), &row, Duration::ZERO).is_ok() {
                rows.push(row);
            }
        }
        rows
    };
    let writers: Vec<_> = cluster.members.iter().filter_map(|member| member.spawn(add_rows)).collect();
    let rows: Vec<String> = writers.into_iter().filter_map(os::Task::join).flatten().collect();
    copy.and_then(os::Task::join);
    cluster.end(HOME_UPLINK);
    cluster.sync_all();
    let database = read(alice, "shop.db");
    let missing = rows.iter().filter(|row| !database.contains(*row)).count();
    require!(
        Acknowledged,
        missing == 0,
        "the link never failed, but the database lacks {missing} of {} rows",
        rows.len()
    );
}
