//! Behaviour that shows only after a timeout. Each has a case on a real mount too, which runs with `--full`.

use std::fs;
use std::time::Duration;

use nexus::state::ConditionKind;
use nexus_control::{SharedZoneStatus, ZoneRequest, calls};
use nexus_kernel::model::FsyncLevel;

use super::{Scenario, read, save, sleep, start, try_read, try_save};
use crate::cluster::daemon::Daemon;
use crate::cluster::faults::Fault;
use crate::cluster::files::{Save, random_bytes};
use crate::cluster::member::Member;
use crate::cluster::{Cluster, Setup, Topology, ZONE, wait_until};
use crate::run::{Required, require};
use crate::workload::absolute;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The store's host beside a pair of members.
const STORE_OF_PAIR: usize = 2;

pub(super) fn all() -> Vec<Scenario> {
    vec![
        Scenario::new("slow-store-is-waited-for-with-and-without-access", slow_store),
        Scenario::new("noticed-short-outage-fails-no-write", short_outage),
        Scenario::new("volume-outlasts-its-store-being-down", store_down),
        Scenario::new("survivors-replace-copies-of-a-gone-member", survivors_copy),
        Scenario::new("reads-are-current-when-a-partition-ends", healed),
        Scenario::new("only-writer-becomes-the-leader", writer_leads),
    ]
}

/// No object is finished for longer than a write waits without progress, which is 20 seconds with tiny sizes.
/// Meanwhile, `status` asks for a check of the store, which times out.
fn slow_store(seed: u64) {
    let cluster = pair_with_one_access(Setup { has_tiny_sizes: true, ..Setup::of(Topology::StrongPairWithStore) });
    // Each upload takes several requests, none of which times out.
    cluster.store().set_response_delay(Duration::from_secs(15));
    write_on_both(cluster, || {
        let before_status = (seed % 10) as f64;
        sleep(before_status);
        cluster.members[0].run(Daemon::status);
        sleep(24.0 - before_status);
        cluster.store().set_response_delay(Duration::ZERO);
    });
}

/// The check that `status` asks for gives up after five seconds, long before an upload would.
fn short_outage(_: u64) {
    let cluster = pair_with_one_access(Setup::of(Topology::StrongPairWithStore));
    let fault = Fault::Isolated { host: STORE_OF_PAIR };
    cluster.begin(fault);
    wait_until("the outage is reported", TIMEOUT, || reports(&cluster.members[0], ConditionKind::StoreUnreachable));
    write_on_both(cluster, || {
        sleep(5.0);
        cluster.end(fault);
    });
}

/// Starts a pair with small backlogs, whose second member has no access to the store.
fn pair_with_one_access(mut setup: Setup) -> &'static Cluster {
    setup.options.backlog_bytes = Some(1 << 20);
    let cluster = start(setup);
    let revoke = |daemon: &Daemon| daemon.request(ZoneRequest::RevokeStore { name: ZONE.to_owned() });
    cluster.members[1].run(revoke).required("revoke the access");
    cluster
}

/// Writes more than their backlogs on both members while `meanwhile` runs, and reads each file on the other member.
fn write_on_both(cluster: &Cluster, meanwhile: impl FnOnce()) {
    const BYTES: usize = 3 << 20;
    let mut writers = Vec::new();
    for (seed, member) in (0..).zip(&cluster.members) {
        let path = absolute(member.name);
        writers.push(member.spawn(move |daemon| Save::SYNCED.write(&daemon.fs, &path, &random_bytes(seed, BYTES))));
    }
    meanwhile();
    for (index, writer) in writers.into_iter().enumerate() {
        let name = cluster.members[index].name;
        let written = writer.and_then(|writer| writer.join());
        require!(Available, matches!(written, Some(Ok(()))), "the write of {name} gives {written:?}");
        expect(&cluster.members[1 - index], name, &random_bytes(index as u64, BYTES));
    }
}

/// Reads, local syncs and a mount work without the store. A flush fails and names it, and succeeds once it is back.
fn store_down(_: u64) {
    let cluster = start(Setup { fsync: Some(FsyncLevel::Local), ..Setup::of(Topology::Lone) });
    let alice = &cluster.members[0];
    let [sent, waiting, more] = [20, 5, 3].map(|mib| random_bytes(mib as u64, mib << 20));
    try_save(alice, Save::PLAIN, "sent", sent.clone()).required("save");
    alice.run(Daemon::flush).required("flush");
    try_save(alice, Save::PLAIN, "waiting", waiting.clone()).required("save");

    let store = cluster.store().host;
    store.change_link(|link| link.accepts_connections = false);
    store.break_connections();
    expect(alice, "sent", &sent);
    expect(alice, "waiting", &waiting);
    save(alice, "more", more.clone());
    let flushed = alice.run(Daemon::flush).map_err(|error| error.to_string());
    require!(BackedUp, flushed.as_ref().is_err_and(|error| error.contains("s3://")), "flush gives {flushed:?}");
    cluster.during(Fault::Unmounted { host: 0 }, || {});
    expect(alice, "sent", &sent);

    store.change_link(|link| link.accepts_connections = true);
    alice.run(Daemon::flush).required("flush once the store is back");
    let pending = alice.run(|daemon| daemon.status().store.map(|store| store.waiting_bytes));
    require!(BackedUp, pending == Some(0), "{pending:?} bytes still await their upload");
    cluster.during(Fault::Unmounted { host: 0 }, || {
        fs::remove_dir_all(alice.host.directory().join("data/cache")).required("delete the cache");
    });
    for (name, content) in [("sent", &sent), ("waiting", &waiting), ("more", &more)] {
        expect(alice, name, content);
    }
    fsck(alice);
}

/// The writer is killed for good. Each of the other two then gets all its content, also that from before the share.
fn survivors_copy(_: u64) {
    const SMALL_FILES: u64 = 50;
    let cluster: &Cluster = Box::leak(Box::new(Cluster::boot(Setup::of(Topology::Strong))));
    let alice = &cluster.members[0];
    for number in 0..SMALL_FILES {
        try_save(alice, Save::PLAIN, &format!("small {number}"), random_bytes(number, 3000)).required("save");
        let private = move |daemon: &Daemon| Save::PLAIN.write(&daemon.fs, &format!("/private {number}"), b"private");
        alice.run(private).required("save outside the zone");
    }
    cluster.share();
    cluster.join(1);
    cluster.join(2);
    let large = random_bytes(7, 3_000_000);
    try_save(alice, Save::PLAIN, "large", large.clone()).required("save");
    wait_until("all content has two copies", TIMEOUT, || is_replicated(alice));

    cluster.begin(Fault::Killed { host: 0 });
    let survivors = &cluster.members[1..];
    let has_all = |member: &Member| member.run(|daemon| zone(daemon).mirror_bytes) >= 3_150_000;
    wait_until("both survivors have all content", 2 * TIMEOUT, || {
        survivors.iter().all(has_all) && is_replicated(&survivors[0])
    });
    for (alone, other) in [(1, 2), (2, 1)] {
        cluster.during(Fault::Unmounted { host: other }, || {
            let member = &cluster.members[alone];
            expect(member, "large", &large);
            for number in 0..SMALL_FILES {
                expect(member, &format!("small {number}"), &random_bytes(number, 3000));
            }
        });
    }
    survivors.iter().for_each(fsck);
}

/// Files stay readable in a partition, and the first open after it sees what has changed meanwhile.
fn healed(_: u64) {
    let mut setup = Setup::of(Topology::Strong);
    setup.options.zone_timeout = Duration::from_secs(60);
    let cluster = start(setup);
    let (alice, carol) = (&cluster.members[0], &cluster.members[2]);
    try_save(carol, Save::PLAIN, "list", "one\n").required("save");
    cluster.during(Fault::Isolated { host: 2 }, || {
        try_save(alice, Save::PLAIN, "list", "one\ntwo\n").required("save beside the partition");
        expect(carol, "list", b"one\n");
        let has_error = |daemon: &Daemon| daemon.errors().iter().any(|error| error.kind == ConditionKind::ZoneNoQuorum);
        wait_until("the lost quorum is reported", TIMEOUT, || carol.run(has_error));
    });
    let text = read(carol, "list");
    require!(Acknowledged, text == "one\ntwo\n", "after the partition, carol reads {text:?}");
    cluster.members.iter().for_each(fsck);
}

fn writer_leads(_: u64) {
    let cluster = start(Setup::of(Topology::Strong));
    for member in &cluster.members[1..] {
        let mut number = 0;
        wait_until("the writer is the leader", TIMEOUT, || {
            for _ in 0..20 {
                try_save(member, Save::PLAIN, &format!("{} {number}", member.name), "").required("create a file");
                number += 1;
            }
            member.run(|daemon| zone(daemon).role == "leader")
        });
    }
    let digest = |member: &Member| member.run(|daemon| daemon.call(calls::zone_digest(ZONE.to_owned())));
    wait_until("all members have the same state", TIMEOUT, || {
        let digests: Vec<String> = cluster.members.iter().map(|member| digest(member).required("digest")).collect();
        digests.iter().all(|digest| *digest == digests[0])
    });
    cluster.members.iter().for_each(fsck);
}

fn expect(member: &Member, path: &str, content: &[u8]) {
    let read = try_read(member, path).required(&format!("read {path} on {}", member.name));
    require!(Acknowledged, read == content, "{} reads other bytes from {path}", member.name);
}

fn reports(member: &Member, kind: ConditionKind) -> bool {
    member.run(move |daemon| daemon.reports(kind))
}

/// What `zone status` shows.
fn zone(daemon: &Daemon) -> SharedZoneStatus {
    daemon.call(calls::probe_zones()).required("get the zone's status").zones.swap_remove(0)
}

fn is_replicated(member: &Member) -> bool {
    let zone = member.run(zone);
    zone.lacking_bytes == 0 && zone.under_replicated_bytes == 0
}

fn fsck(member: &Member) {
    let findings = member.run(|daemon| daemon.call(calls::check(true))).required("run fsck").findings;
    require!(Converges, findings.is_empty(), "fsck on {} finds {findings:?}", member.name);
}
