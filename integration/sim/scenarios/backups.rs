//! Stores that lose objects or fill up, and keys that are retired. Either the newest backup restores, or `status` says that it
//! will not (I27), and nothing intact is deleted (I28).

use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use nexus::backup::{KeyRole, Verdict, key_usage, list_backups, list_versions, prepare_view};
use nexus::state::ConditionKind;
use nexus_control::{BackupRequest, Request, ZoneRequest, calls};
use nexus_errors::CodedResult;
use nexus_sim_os as os;

use super::{Scenario, save, sleep, start, try_save};
use crate::checks::backups::{restore, spare_host};
use crate::cluster::daemon::Daemon;
use crate::cluster::faults::Fault;
use crate::cluster::files::{Save, random_bytes};
use crate::cluster::store::{BUCKET, ObjectKind};
use crate::cluster::{Cluster, KEYS_VARIABLE, Setup, Topology, ZONE};
use crate::run::{Required, require, violation};
use crate::workload::absolute;

const FILE: &str = "accounts";
const FILE_BYTES: usize = 200 << 10;
const MONTH_SECONDS: u64 = 30 * 24 * 3600;
/// Freeing a store and backing up again takes fewer uploads than this.
const FREEING_UPLOADS: u32 = 7;

pub(super) fn all() -> Vec<Scenario> {
    use Topology::{Lone, StrongPairWithStore as Zone};
    vec![
        Scenario::new("lost-backup-is-noticed", |_| lost_backup(Lone)),
        Scenario::new("lost-backup-is-noticed-in-a-zone", |_| lost_backup(Zone)),
        Scenario::new("each-object-can-be-lost", |_| lose_each_object(Lone)),
        Scenario::new("each-object-can-be-lost-in-a-zone", |_| lose_each_object(Zone)),
        Scenario::new("full-store-can-be-freed", |_| gc_on_full_store(Lone)),
        Scenario::new("full-store-can-be-freed-in-a-zone", |_| gc_on_full_store(Zone)),
        Scenario::new("deleting-frees-a-full-store", |_| delete_on_full_store(Lone)),
        Scenario::new("deleting-frees-a-full-store-in-a-zone", |_| delete_on_full_store(Zone)),
        Scenario::new("futile-gc-leaves-room-for-the-next", |_| futile_gc(Lone)),
        Scenario::new("futile-gc-leaves-room-for-the-next-in-a-zone", |_| futile_gc(Zone)),
        Scenario::new("full-store-frees-itself", |_| early_expiry(Lone)),
        Scenario::new("full-store-frees-itself-in-a-zone", |_| early_expiry(Zone)),
        Scenario::new("full-store-keeps-a-set-time", |_| set_time_stays(Lone)),
        Scenario::new("full-store-keeps-a-set-time-in-a-zone", |_| set_time_stays(Zone)),
        Scenario::new("nearly-full-store-is-not-flooded", |_| nearly_full_store(Lone)),
        Scenario::new("nearly-full-store-is-not-flooded-in-a-zone", |_| nearly_full_store(Zone)),
        Scenario::new("store-can-fill-at-each-step", |_| fill_at_each_step(Lone)),
        Scenario::new("store-can-fill-at-each-step-in-a-zone", |_| fill_at_each_step(Zone)),
        Scenario::new("keys-are-retired-safely", |_| retire_key()),
        Scenario::new("many-backups-open-quickly", |_| many_backups()),
    ]
}

/// Saves each version of the file, and backs it up.
fn back_up_versions(cluster: &Cluster, versions: std::ops::Range<u64>) {
    for version in versions {
        save(&cluster.members[0], FILE, random_bytes(version, FILE_BYTES));
        cluster.members[0].run(Daemon::flush).required("flush");
    }
}

/// Saves a version without waiting for the store.
fn save_version(cluster: &Cluster, version: u64) {
    try_save(&cluster.members[0], Save::PLAIN, FILE, random_bytes(version, FILE_BYTES)).required("save");
}

fn keep_for_a_month(cluster: &Cluster) {
    let (keep_sec, keep_tiers) = (MONTH_SECONDS, Vec::new());
    let request: Request = match cluster.setup.topology {
        Topology::Lone => BackupRequest::Keep { name: "default".to_owned(), keep_sec, keep_tiers }.into(),
        _ => ZoneRequest::KeepBackups { name: ZONE.to_owned(), keep_sec, keep_tiers }.into(),
    };
    cluster.members[0].run(move |daemon| daemon.request(request)).required("set the time to keep backups");
}

/// Runs a program on another machine.
fn elsewhere<T: Send + 'static>(program: impl FnOnce(os::Host) -> T + Send + 'static) -> T {
    static HOSTS: AtomicU32 = AtomicU32::new(0);
    let host = spare_host(&format!("spare{}", HOSTS.fetch_add(1, Ordering::Relaxed)));
    let result = host.spawn(move || program(host)).join().expect("nothing kills that host");
    host.kill();
    result
}

/// Restores a copy of the store, and requires the file to be one of `versions`.
fn require_restores(cluster: &'static Cluster, versions: &[u64], when: &str) {
    let bucket = cluster.store().copy();
    let restored = elsewhere(move |_| -> CodedResult<Option<Vec<u8>>> {
        let Some(daemon) = restore(cluster, &bucket)?.map(std::mem::ManuallyDrop::new) else { return Ok(None) };
        Ok(Some(daemon.fs.read(absolute(FILE))?))
    });
    match restored {
        Ok(Some(bytes)) if versions.iter().any(|version| bytes == random_bytes(*version, FILE_BYTES)) => {}
        Ok(Some(_)) => violation!(BackedUp, "{when}, the newest backup has none of the versions {versions:?}"),
        Ok(None) => violation!(BackedUp, "{when}, there is no backup"),
        Err(error) => violation!(BackedUp, "{when}, the newest backup does not restore: {error}"),
    }
}

/// What `restore --list` says.
fn verdicts(cluster: &'static Cluster) -> Vec<Verdict> {
    let listed = elsewhere(move |host| list_backups(&cluster.config(host, Some(BUCKET))));
    listed.required("list the backups").into_iter().map(|backup| backup.verdict).collect()
}

fn flushes_and_is_healthy(daemon: &Daemon) -> bool {
    daemon.flush().is_ok() && daemon.errors().is_empty()
}

/// The store loses the oldest backup and then the newest, while nothing changes.
fn lost_backup(topology: Topology) {
    // On a slow link, `flush` sees a new backup well before any record that follows it.
    let cluster = start(Setup { delay: Duration::from_millis(100), ..Setup::of(topology) });
    let store = cluster.store();
    back_up_versions(cluster, 0..3);
    for choose in [<[String]>::first, <[String]>::last] {
        store.lose_key(choose(&store.keys_of(ObjectKind::Backup)).expect("there are backups"));
        require!(BackedUp, cluster.members[0].run(flushes_and_is_healthy), "no new chain is begun");
        require_restores(cluster, &[2], "after flush");
    }
}

fn lose_each_object(topology: Topology) {
    let cluster = start(Setup::of(topology));
    let (alice, store) = (&cluster.members[0], cluster.store());
    keep_for_a_month(cluster);
    back_up_versions(cluster, 0..3);
    for key in store.keys() {
        store.lose_key(&key);
        let intact = store.keys();
        let says_all_is_well = alice.run(|daemon| {
            let _ = daemon.scrub();
            let _ = daemon.call(calls::gc());
            flushes_and_is_healthy(daemon)
        });
        if says_all_is_well {
            require_restores(cluster, &[2], &format!("without {key}"));
        }
        let left = store.keys();
        let deleted = intact.iter().find(|key| !left.contains(key));
        require!(BackedUp, deleted.is_none(), "the loss of {key} has deleted {deleted:?}");

        store.return_lost();
        for member in cluster.full_members() {
            member.run(Daemon::scrub).required("scrub");
        }
        let is_whole =
            alice.run(|daemon| flushes_and_is_healthy(daemon) && !daemon.reports(ConditionKind::BackupContentLost));
        require!(
            Unhealthy,
            is_whole,
            "{key} is back, but status says {:?}",
            alice.run(Daemon::status).health.conditions
        );
        let verdicts = verdicts(cluster);
        // A backup that was made while a live file had lost content stays marked.
        let is_restorable = |verdict: &Verdict| matches!(verdict, Verdict::Complete | Verdict::Incomplete);
        let is_whole = verdicts.iter().all(is_restorable) && verdicts.last() == Some(&Verdict::Complete);
        require!(BackedUp, is_whole, "{key} is back: {verdicts:?}");
    }
}

/// Earlier backups of one file fill the store, and `gc` is to drop them.
fn gc_on_full_store(topology: Topology) {
    let cluster = start(Setup::of(topology));
    back_up_versions(cluster, 0..5);
    cluster.begin(Fault::StoreFull { free_bytes: 0 });
    save_version(cluster, 5);
    if let Err(error) = cluster.members[0].run(|daemon| daemon.call(calls::gc()).and_then(|_| daemon.flush())) {
        violation!(Available, "gc cannot free a full store: {error}");
    }
    require_restores(cluster, &[5], "after gc");
}

/// Live files fill the store, and one of them is deleted.
fn delete_on_full_store(topology: Topology) {
    let cluster = start(Setup::of(topology));
    let alice = &cluster.members[0];
    save(alice, "video", random_bytes(9, 5 * FILE_BYTES));
    alice.run(Daemon::flush).required("flush");
    back_up_versions(cluster, 0..1);
    cluster.begin(Fault::StoreFull { free_bytes: 0 });
    alice.run(|daemon| daemon.fs.remove_file(absolute("video"))).required("delete");
    sleep(100.0);
    if let Err(error) = alice.run(|daemon| daemon.call(calls::gc())) {
        violation!(Available, "gc cannot free a full store: {error}");
    }
    back_up_versions(cluster, 1..2);
    require_restores(cluster, &[1], "after gc");
}

/// A collection frees less than its own backup takes.
fn futile_gc(topology: Topology) {
    let cluster = start(Setup::of(topology));
    let alice = &cluster.members[0];
    save(alice, "video", random_bytes(9, 5 * FILE_BYTES));
    back_up_versions(cluster, 0..1);
    save(alice, "note", "short");
    alice.run(Daemon::flush).required("flush");
    alice.run(|daemon| daemon.call(calls::gc())).required("gc with room");
    cluster.begin(Fault::StoreFull { free_bytes: 0 });
    for path in ["note", "video"] {
        alice.run(move |daemon| daemon.fs.remove_file(absolute(path))).required("delete");
        sleep(100.0);
        if let Err(error) = alice.run(|daemon| daemon.call(calls::gc())) {
            violation!(Available, "gc fails after the deletion of {path}: {error}");
        }
        let has_ballast = cluster.store().keys().iter().any(|key| key.ends_with("BALLAST"));
        require!(Available, has_ballast, "after the deletion of {path}, nothing is set aside for the next gc");
    }
    require_restores(cluster, &[0], "after gc");
}

/// Nobody runs a command.
fn early_expiry(topology: Topology) {
    let cluster = start(Setup::of(topology));
    back_up_versions(cluster, 0..10);
    cluster.begin(Fault::StoreFull { free_bytes: 0 });
    save_version(cluster, 10);
    sleep(400.0);
    require_restores(cluster, &[10], "minutes after a save");
    let has_notice = cluster.members[0].run(|daemon| daemon.reports(ConditionKind::BackupsDropped));
    require!(Unhealthy, has_notice, "backups were dropped without a notice");
    let kept = verdicts(cluster);
    require!(BackedUp, kept.len() > 3 && kept.iter().all(|verdict| *verdict == Verdict::Complete), "{kept:?} stay");
}

fn set_time_stays(topology: Topology) {
    let cluster = start(Setup::of(topology));
    keep_for_a_month(cluster);
    back_up_versions(cluster, 0..5);
    let before = verdicts(cluster);
    cluster.begin(Fault::StoreFull { free_bytes: 0 });
    save_version(cluster, 5);
    let says_all_is_well = cluster.members[0].run(|daemon| {
        let _ = daemon.call(calls::gc());
        flushes_and_is_healthy(daemon)
    });
    require!(BackedUp, !says_all_is_well, "flush succeeds on a full store");
    require!(BackedUp, verdicts(cluster) == before, "a time that the user has set is shortened");
    require_restores(cluster, &[4], "on a full store");
}

/// The store has room for a probe, but not for the content that waits.
fn nearly_full_store(topology: Topology) {
    const WAITING_BYTES: usize = 4 << 20;
    // A volume must send its whole blob at each attempt, but a zone can make smaller objects.
    let max_copies = if topology == Topology::Lone { 16 } else { 6 };
    let cluster = start(Setup::of(topology));
    let alice = &cluster.members[0];
    keep_for_a_month(cluster);
    back_up_versions(cluster, 0..1);
    cluster.during(Fault::StoreFull { free_bytes: 50 << 10 }, || {
        let sent_to_store = || -> u64 {
            let senders = cluster.members.iter().map(|member| member.host.sent_bytes_by_receiver());
            senders.filter_map(|sent| sent.get(&cluster.store().host).copied()).sum()
        };
        let before = sent_to_store();
        save_version(cluster, 1);
        try_save(alice, Save::PLAIN, "video", random_bytes(2, WAITING_BYTES)).required("save");
        sleep(600.0);
        let copies = (sent_to_store() - before) / WAITING_BYTES as u64;
        require!(Converges, copies <= max_copies, "the content is sent {copies} times in ten minutes");
        require!(Unhealthy, !alice.run(flushes_and_is_healthy), "all is said to be well on a full store");
    });
    let began = os::now();
    alice.run(Daemon::flush).required("flush with room");
    let took = os::now() - began;
    require!(Available, took < Duration::from_secs(10), "flush takes {took:?} once there is room");
    require_restores(cluster, &[1], "once there is room");
}

/// While a full store is being freed, somebody else takes the room that there is, at each upload in turn.
fn fill_at_each_step(topology: Topology) {
    let cluster = start(Setup::of(topology));
    for step in 0..FREEING_UPLOADS {
        let last = u64::from(step) * 10 + 3;
        back_up_versions(cluster, last - 3..last);
        let is_flushed = cluster.during(Fault::StoreFull { free_bytes: 0 }, || {
            cluster.store().fill_after(Some(step));
            save_version(cluster, last);
            cluster.members[0].run(|daemon| daemon.call(calls::gc()).and_then(|_| daemon.flush()).is_ok())
        });
        cluster.store().fill_after(None);
        let versions = if is_flushed { vec![last] } else { vec![last - 1, last] };
        require_restores(cluster, &versions, &format!("full at upload {step}"));
        cluster.members[0].run(Daemon::flush).required("flush with room");
    }
}

/// Mounts the volume again with the keys that have these numbers.
fn use_keys(cluster: &Cluster, numbers: &[u8]) {
    cluster.during(Fault::Unmounted { host: 0 }, || set_keys(numbers));
}

fn set_keys(numbers: &[u8]) {
    let lines = numbers.iter().map(|number| format!("key{number}:{}\n", format!("{number:02x}").repeat(32)));
    os::set_environment(KEYS_VARIABLE, &lines.collect::<String>());
}

/// The number of objects that need the second of three keys.
fn users_of_earlier_key(cluster: &'static Cluster) -> u64 {
    let usage = elsewhere(move |host| key_usage(&cluster.config(host, Some(BUCKET)).cloud.expect("it has a store")));
    usage.required("count the keys").iter().filter(|key| key.role == KeyRole::Earlier).map(|key| key.objects).sum()
}

fn retire_key() {
    set_keys(&[1]);
    let cluster = start(Setup { is_encrypted: true, ..Setup::of(Topology::Lone) });
    let alice = &cluster.members[0];
    back_up_versions(cluster, 0..1);
    use_keys(cluster, &[2, 1]);
    back_up_versions(cluster, 1..2);
    use_keys(cluster, &[3, 2, 1]);
    alice.run(Daemon::flush).required("flush");
    require!(BackedUp, users_of_earlier_key(cluster) > 0, "the key of a live file is said to be unused");

    use_keys(cluster, &[3, 1]);
    require!(BackedUp, !alice.run(flushes_and_is_healthy), "all is said to be well without the key of a live file");

    use_keys(cluster, &[3, 2, 1]);
    back_up_versions(cluster, 2..3);
    alice.run(|daemon| daemon.call(calls::gc())).required("gc");
    require!(BackedUp, users_of_earlier_key(cluster) == 0, "the key is still needed after its content has expired");
    use_keys(cluster, &[3, 1]);
    require!(Unhealthy, alice.run(flushes_and_is_healthy), "a key that nothing needs is missed");
    require_restores(cluster, &[2], "without the retired key");
}

/// Computing takes no simulated time, so this counts the rounds of requests.
fn many_backups() {
    const BACKUPS: usize = 150;
    // It dwarfs the stalls that some seeds give the threads.
    const ROUND_TRIP: Duration = Duration::from_secs(1);
    let cluster = start(Setup::of(Topology::Lone));
    for version in 0..BACKUPS {
        try_save(&cluster.members[0], Save::PLAIN, FILE, version.to_string()).required("save");
        cluster.members[0].run(Daemon::flush).required("flush");
    }
    cluster.store().set_response_delay(ROUND_TRIP);
    elsewhere(move |host| {
        let config = cluster.config(host, Some(BUCKET));
        let began = os::now();
        prepare_view(&config, None).required("load the newest backup");
        let loading = os::now() - began;
        let versions = list_versions(&config, Path::new(&absolute(FILE))).required("list the versions").versions.len();
        let listing = os::now() - began - loading;
        tracing::info!("loading takes {loading:?}, and listing {versions} versions {listing:?}");
        require!(BackedUp, versions == BACKUPS, "{versions} versions are listed");
        require!(
            Available,
            loading.max(listing) < 40 * ROUND_TRIP,
            "loading takes {loading:?}, and listing {listing:?}"
        );
    });
}
