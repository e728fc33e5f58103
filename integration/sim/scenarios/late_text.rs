//! Saves over text that has arrived late, and the ordinary saves that must keep no copy.

use std::time::Duration;

use nexus::state::ConditionKind;
use nexus_sim_os::Task;

use super::{Scenario, is_kept, read, save, sleep, start, try_save};
use crate::cluster::faults::Fault;
use crate::cluster::files::{self, Method, Save};
use crate::cluster::{Cluster, Setup, Topology};
use crate::plan::{pick, stream};
use crate::run::{Required, require};
use crate::workload::absolute;

const LINE: &str = "the colleague's line\n";
const ABSENCES: [Fault; 4] = [
    Fault::OfflineByHand { host: 1 },
    Fault::Isolated { host: 1 },
    Fault::Asleep { host: 1 },
    Fault::Unmounted { host: 1 },
];

pub(super) fn all() -> Vec<Scenario> {
    vec![
        Scenario::new("late-text-outlasts-what-precedes-a-stale-save", stale_saves),
        Scenario::new("late-text-outlasts-a-late-commit", late_commit),
        Scenario::new("save-of-an-empty-file-outlasts-a-merge", save_across_merge),
        Scenario::new("save-outlasts-a-colleagues-merge", save_across_colleagues_merge),
        Scenario::new("own-and-retained-text-keeps-no-copy", ordinary_saves),
        Scenario::new("slow-member-keeps-no-copy", slow_member),
    ]
}

/// What happens to a file between the arrival of late text and the save of a stale editor.
#[derive(Clone, Copy, Debug)]
enum Meanwhile {
    Read,
    Append,
    Format,
    ColleagueEdits,
    Restart,
    Minutes,
}

impl Meanwhile {
    fn happen(self, cluster: &Cluster, path: &str) {
        let (alice, bob) = (&cluster.members[0], &cluster.members[1]);
        let target = absolute(path);
        match self {
            Meanwhile::Read => drop(read(bob, path)),
            Meanwhile::Append => {
                bob.run(move |daemon| files::append(&daemon.fs, &target, "more\n", true)).required("append");
            }
            Meanwhile::Format => save(bob, path, read(bob, path).replace("port = ", "port=")),
            Meanwhile::ColleagueEdits => save(alice, path, read(alice, path) + "another line\n"),
            Meanwhile::Restart => cluster.during(Fault::Unmounted { host: 1 }, || sleep(1.0)),
            Meanwhile::Minutes => sleep(200.0),
        }
        cluster.sync_all();
    }
}

/// Bob's editor reads a file, and he is away while Alice adds a line. After his return, the editor saves.
fn stale_saves(seed: u64) {
    use Meanwhile::*;
    let random = &mut stream(seed, 2);
    let cluster = start(Setup::of(pick(random, &[Topology::Pair, Topology::Witnessed])));
    let (alice, bob) = (&cluster.members[0], &cluster.members[1]);
    for meanwhile in [Read, Append, Format, ColleagueEdits, Restart, Minutes] {
        let (path, line) = (format!("config-{meanwhile:?}"), format!("{meanwhile:?}: {LINE}"));
        save(alice, &path, "port = 80\n");
        cluster.sync_all();
        let edited = read(bob, &path).replace("80", "90");
        let absence = pick(random, &ABSENCES);
        cluster.during(absence, || {
            save(alice, &path, format!("port = 80\n{line}"));
            sleep(6.0);
        });
        cluster.sync_all();
        meanwhile.happen(cluster, &path);
        let how = Save { method: pick(random, &[Method::Truncate, Method::Rename]), ..Save::SYNCED };
        try_save(bob, how, &path, edited).required("save");
        sleep(3.0);
        require!(Acknowledged, is_kept(cluster, &line), "after {absence:?} and {how:?}, {line:?} is nowhere");
        let is_error = bob.run(|daemon| daemon.reports(ConditionKind::ZoneChangesRejected));
        require!(Unhealthy, !is_error, "a save that may have been meant is an error");
    }
}

/// Bob rewrites his own merged file twice, saves Alice's late text with an edit, and deletes another file of hers.
fn ordinary_saves(seed: u64) {
    let random = &mut stream(seed, 2);
    let cluster = start(Setup::of(pick(random, &[Topology::Pair, Topology::Witnessed])));
    let (alice, bob) = (&cluster.members[0], &cluster.members[1]);
    for path in ["own", "retained", "deleted"] {
        save(alice, path, "first\n");
    }
    cluster.sync_all();
    cluster.during(pick(random, &ABSENCES[..2]), || {
        save(bob, "own", "written offline\n");
        save(alice, "retained", format!("first\n{LINE}"));
        save(alice, "deleted", LINE);
    });
    cluster.sync_all();
    for method in [Method::Rename, Method::Truncate] {
        let how = Save { method, ..Save::SYNCED };
        try_save(bob, how, "own", format!("saved by {method:?}\n")).required("save");
        try_save(bob, how, "retained", format!("saved by {method:?}\n{LINE}")).required("save");
    }
    bob.run(|daemon| daemon.fs.remove_file(absolute("deleted"))).required("delete");
    require_no_copies(cluster);
}

/// Bob is far away, so Alice and the witness commit her saves before they reach him. He is never absent, and then
/// replaces her files.
fn slow_member(_: u64) {
    let cluster = start(Setup::of(Topology::Witnessed));
    let (alice, bob) = (&cluster.members[0], &cluster.members[1]);
    let paths: Vec<String> = (0..40).map(|number| format!("notes-{number}")).collect();
    cluster.sync_all();
    cluster.during(Fault::Delay { host: 1, delay: Duration::from_millis(60) }, || {
        for burst in paths.chunks(20) {
            // The zone is idle before each burst.
            sleep(5.0);
            for path in burst {
                save(alice, path, LINE.repeat(500));
            }
        }
        cluster.sync_all();
    });
    for path in &paths {
        save(bob, path, "replaced\n");
    }
    require_no_copies(cluster);
}

fn require_no_copies(cluster: &Cluster) {
    sleep(10.0);
    for member in cluster.full_members() {
        let lists: Vec<String> = member.rejections().into_iter().map(|rejection| rejection.list).collect();
        require!(Unhealthy, lists.is_empty(), "{} keeps copies without a reason: {lists:?}", member.name);
    }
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
    sleep(3.0);
    require!(Acknowledged, is_kept(cluster, "the colleague's line"), "the colleague's line is nowhere");
}

/// Alice replaces an empty file while Bob is away. His save has emptied it again when the merge comes, and writes afterwards.
fn save_across_merge(_: u64) {
    let cluster = start(Setup::of(Topology::Pair));
    let (alice, bob) = (&cluster.members[0], &cluster.members[1]);
    save(alice, "notes", "");
    cluster.sync_all();
    let away = Fault::OfflineByHand { host: 1 };
    cluster.begin(away);
    try_save(alice, Save { method: Method::Rename, ..Save::SYNCED }, "notes", "replaced\n").required("save");
    save(bob, "notes", "written offline\n");
    let how = Save { method: Method::Truncate, pause: Duration::from_secs(20), ..Save::SYNCED };
    let saving = bob.spawn(move |daemon| how.write(&daemon.fs, &absolute("notes"), LINE.as_bytes()));
    sleep(1.0);
    cluster.end(away);
    require!(Scenario, matches!(saving.and_then(Task::join), Some(Ok(()))), "bob cannot save");
    cluster.sync_all();
    sleep(3.0);
    require!(Acknowledged, is_kept(cluster, LINE), "the saved line is nowhere");
}

/// Alice has replaced the file offline. Her merge comes while Bob's save has emptied it, and he writes afterwards.
fn save_across_colleagues_merge(_: u64) {
    let cluster = start(Setup::of(Topology::Pair));
    let (alice, bob) = (&cluster.members[0], &cluster.members[1]);
    save(alice, "notes", "");
    cluster.sync_all();
    let away = Fault::OfflineByHand { host: 0 };
    cluster.begin(away);
    try_save(alice, Save { method: Method::Rename, ..Save::SYNCED }, "notes", "replaced\n").required("save");
    let how = Save { method: Method::Truncate, pause: Duration::from_secs(20), ..Save::SYNCED };
    let saving = bob.spawn(move |daemon| how.write(&daemon.fs, &absolute("notes"), LINE.as_bytes()));
    sleep(1.0);
    cluster.end(away);
    require!(Scenario, matches!(saving.and_then(Task::join), Some(Ok(()))), "bob cannot save");
    cluster.sync_all();
    sleep(3.0);
    require!(Acknowledged, is_kept(cluster, LINE), "the saved line is nowhere");
}
