//! Saves that a shutdown, an outage or a partition interrupts.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nexus::File;
use nexus_control::calls;
use nexus_sim_os::Task;

use super::{Scenario, is_kept, read, save, sleep, start, try_save};
use crate::cluster::daemon::Daemon;
use crate::cluster::faults::Fault;
use crate::cluster::files::{self, Save};
use crate::cluster::{Setup, Topology, wait_until};
use crate::plan::{pick, stream};
use crate::run::{Required, require};
use crate::workload::absolute;

const TIMEOUT: Duration = Duration::from_secs(120);

pub(super) fn all() -> Vec<Scenario> {
    vec![
        Scenario::new("shutdown-during-a-save-loses-no-line", shutdown),
        Scenario::new("editor-that-ends-before-writing-empties-its-file", editor_ends),
        Scenario::new("failed-save-keeps-a-colleagues-simultaneous-one", simultaneous),
        Scenario::new("only-text-that-a-partition-hid-is-kept", hidden_by_partition),
        Scenario::new("flush-ends-after-a-write-has-timed-out", timed_out_write),
        Scenario::new("write-that-commits-after-a-restart-keeps-its-content", late_commit),
    ]
}

/// The daemon is unmounted or killed at each stage of a save in place, online and offline. The editor lives on.
fn shutdown(seed: u64) {
    let random = &mut stream(seed, 2);
    let cluster = start(Setup::of(pick(random, &[Topology::Pair, Topology::Pair, Topology::Strong])));
    let alice = &cluster.members[0];
    for round in 0..8 {
        let path = format!("notes{round}");
        let old = format!("old line {round}\n");
        save(alice, &path, old.clone());
        cluster.sync_all();
        let is_offline = cluster.setup.topology.is_eventual() && random.bool();
        if is_offline {
            cluster.begin(Fault::OfflineByHand { host: 0 });
        }
        let editor = Save { pause: Duration::from_millis(20), ..Save::PLAIN };
        let text = format!("{old}new line\n");
        alice.spawn(move |daemon| {
            let saved = editor.write(&daemon.fs, &absolute(&path), text.as_bytes());
            tracing::info!("the save of {path} gives {saved:?}");
        });
        sleep(f64::from(round) * 0.006 * (1.0 + random.f64()));
        cluster.during(pick(random, &[Fault::Unmounted { host: 0 }, Fault::Killed { host: 0 }]), || sleep(1.0));
        if is_offline {
            cluster.end(Fault::OfflineByHand { host: 0 });
        }
        cluster.sync_all();
        sleep(3.0);
        require!(Acknowledged, is_kept(cluster, &old), "{old:?} is nowhere");
    }
}

/// No call fails, so this is the same as `: > notes`. Nothing is kept, and nobody is asked to resolve anything.
fn editor_ends(_: u64) {
    let cluster = start(Setup::of(Topology::Pair));
    let alice = &cluster.members[0];
    save(alice, "notes", "old line\n");
    alice.run(|daemon| File::create(&daemon.fs, absolute("notes"))?.close()).required("truncate");
    cluster.during(Fault::Unmounted { host: 0 }, || {});
    cluster.sync_all();
    require!(Scenario, read(&cluster.members[1], "notes").is_empty(), "the truncation is lost");
    require!(Unhealthy, alice.rejections().is_empty(), "a truncation that has succeeded is reported");
}

/// In a strong zone, a member that was cut off later overwrites three files. It keeps only the text of the one that it
/// has read meanwhile, and that a colleague has changed.
fn hidden_by_partition(_: u64) {
    const FILES: [&str; 3] = ["read-and-changed", "only-read", "only-changed"];
    let cluster = start(Setup::of(Topology::Strong));
    let (alice, carol) = (&cluster.members[0], &cluster.members[2]);
    for path in FILES {
        save(alice, path, "old");
    }
    cluster.sync_all();
    for path in FILES {
        read(carol, path);
    }
    cluster.during(Fault::Isolated { host: 2 }, || {
        sleep(5.0);
        save(alice, "read-and-changed", "missed");
        save(alice, "only-changed", "never seen");
        require!(
            Scenario,
            read(carol, "read-and-changed") + &read(carol, "only-read") == "oldold",
            "a read has changed"
        );
    });
    cluster.sync_all();
    for path in FILES {
        read(carol, path);
        save(carol, path, "new");
    }
    sleep(3.0);
    let kept: Vec<_> = carol.rejections().into_iter().flat_map(|rejection| rejection.files.into_values()).collect();
    require!(Unhealthy, kept == ["missed"], "the kept texts are {kept:?}");
}

/// Such a write may still commit, so its segment cannot be sealed until the member has a quorum again.
fn timed_out_write(_: u64) {
    let cluster = start(Setup::of(Topology::Strong));
    let alice = &cluster.members[0];
    save(alice, "log", "");
    let is_cut_off = Arc::new(AtomicBool::new(false));
    let has_opened = Arc::new(AtomicBool::new(false));
    // An append commits by itself, and a plain write through the buffer.
    let (go_on, opened) = (is_cut_off.clone(), has_opened.clone());
    let writer = alice.spawn(move |daemon| {
        let mut file = File::create(&daemon.fs, absolute("notes")).required("create");
        opened.store(true, Ordering::Relaxed);
        wait_until("the member is cut off", TIMEOUT, || go_on.load(Ordering::Relaxed));
        let written = file.write_all(b"text").and_then(|()| file.sync_all());
        written.is_err() && files::append(&daemon.fs, &absolute("log"), "line\n", true).is_err()
    });
    wait_until("the file is open", TIMEOUT, || has_opened.load(Ordering::Relaxed));
    cluster.during(Fault::Isolated { host: 0 }, || {
        is_cut_off.store(true, Ordering::Relaxed);
        require!(Scenario, writer.and_then(|writer| writer.join()) == Some(true), "a write succeeds without a quorum");
    });
    cluster.sync_all();
    try_save(alice, Save::SYNCED, "later", "text").required("save");
    let flush = alice.spawn(Daemon::flush).expect("the daemon is running");
    wait_until("flush has ended", TIMEOUT, || flush.has_ended());
    flush.join().expect("the daemon is running").required("flush");
}

/// A member is killed while its write is in the leader's log, where it cannot commit without that member. It commits only
/// after the next daemon has looked for content that nothing refers to.
fn late_commit(seed: u64) {
    let random = &mut stream(seed, 2);
    let cluster = start(Setup { delay: Duration::from_millis(10), ..Setup::of(Topology::Pair) });
    let (alice, bob) = (&cluster.members[0], &cluster.members[1]);
    save(alice, "log", "");
    for round in 0..12 {
        cluster.sync_all();
        bob.spawn(|daemon| files::append(&daemon.fs, &absolute("log"), "line\n".repeat(20_000).as_str(), false));
        sleep(0.02 * (f64::from(round) + random.f64()));
        cluster.during(Fault::Killed { host: 1 }, || sleep(0.2));
        bob.run(|daemon| daemon.call(calls::gc())).required("run gc");
        cluster.sync_all();
        let findings = bob.run(|daemon| daemon.call(calls::check(true))).required("run fsck").findings;
        require!(Acknowledged, findings.is_empty(), "fsck finds {findings:?}");
    }
}

/// Bob empties a file at each stage of Alice's save in place, and his machine stops before he writes.
fn simultaneous(seed: u64) {
    let cluster = start(Setup::of(pick(&mut stream(seed, 2), &[Topology::Pair, Topology::Strong])));
    let (alice, bob) = (&cluster.members[0], &cluster.members[1]);
    cluster.begin(Fault::Delay { host: 1, delay: Duration::from_millis(40) });
    for round in 0..12 {
        let path = format!("notes{round}");
        let text = format!("line {round} of alice\n");
        save(alice, &path, "old line\n");
        cluster.sync_all();
        let quick = Save { pause: Duration::from_millis(250), ..Save::SYNCED };
        let (target, bytes) = (absolute(&path), text.clone());
        let saved = alice.spawn(move |daemon| quick.write(&daemon.fs, &target, bytes.as_bytes()));
        sleep(f64::from(round) * 0.03);
        let slow = Save { pause: Duration::from_secs(60), ..Save::PLAIN };
        bob.spawn(move |daemon| slow.write(&daemon.fs, &absolute(&path), b"never written").is_ok());
        sleep(3.0);
        require!(Scenario, matches!(saved.and_then(Task::join), Some(Ok(()))), "alice cannot save {text:?}");
        cluster.during(Fault::Killed { host: 1 }, || sleep(1.0));
        cluster.sync_all();
        sleep(3.0);
        require!(Acknowledged, is_kept(cluster, &text), "{text:?} is nowhere");
    }
}
