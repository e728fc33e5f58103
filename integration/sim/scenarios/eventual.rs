//! Members that are full or slow, and what `zone sync --wait` promises.

use std::time::Duration;

use nexus_sim_os as os;

use super::{Scenario, read, save, sleep, start, try_read, try_save};
use crate::cluster::daemon::{Daemon, Synced};
use crate::cluster::faults::Fault;
use crate::cluster::files::{self, Save, random_bytes};
use crate::cluster::{Cluster, Setup, Topology};
use crate::run::{Required, require, violation};
use crate::workload::absolute;

/// An uplink of 8 Mbit/s on the first member.
pub(super) const HOME_UPLINK: Fault =
    Fault::SlowUplink { host: 0, bytes_per_second: 1_000_000, queue: Duration::from_millis(300) };

pub(super) fn all() -> Vec<Scenario> {
    vec![
        Scenario::new("full-colleague-fails-no-save", |_| full_colleague(Topology::Pair)),
        Scenario::new("full-colleague-fails-no-save-with-a-witness", |_| full_colleague(Topology::Witnessed)),
        Scenario::new("in-sync-has-the-content", in_sync),
        Scenario::new("busy-uplink-splits-no-database", busy_uplink),
        Scenario::new("busy-uplink-lets-small-commits-pass", small_commits),
    ]
}

/// With the colleague's machine off, the same save succeeds.
fn full_colleague(topology: Topology) {
    let cluster = start(Setup::of(topology));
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

/// In a strong zone, the member that copies a video also saves small files, as do the others.
fn small_commits(_: u64) {
    let cluster = start(Setup::of(Topology::Strong));
    cluster.begin(HOME_UPLINK);
    let video = random_bytes(1, 24 << 20);
    let copy = cluster.members[0].spawn(move |daemon| Save::SYNCED.write(&daemon.fs, &absolute("video"), &video));
    let mut longest = Duration::ZERO;
    for round in 0..4 {
        for member in &cluster.members {
            sleep(1.0);
            let began = os::now();
            save(member, &format!("{}{round}", member.name), "a line\n");
            longest = longest.max(os::now() - began);
        }
    }
    tracing::info!("the slowest small save took {longest:?}");
    require!(Available, longest < Duration::from_secs(10), "a small save waits {longest:?} beside a large copy");
    copy.and_then(os::Task::join).expect("the daemon runs").required("copy the video");
}
