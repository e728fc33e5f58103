//! Zones: directories replicated among several daemons, each with its own data directory, mount and port.
//!
//! This file lists all cases and holds the basic ones: sharing, joining, failover, losing the quorum, and leaving.

mod absences;
mod admin;
mod conditions;
mod consistency;
mod content;
mod eventual;
mod membership;
mod networks;
mod snapshots;
mod store;

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use admin::{failed, lifecycle, nested, options, reports};
use conditions::{bandwidth, large, latency, many, quiescence, stress};
use consistency::{close_to_open, contention, delegation, invalidation, locks, unlinked, watch, write_behind};
use content::{buckets, damage, fsck, isolation, missing, replication};
pub use membership::released;
use membership::{certificates, cloned, nested_removal, open_join, recover, witness};
use nexus_harness::case::{Case, Invariant};
use nexus_harness::cluster::{Cluster, Node};
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::tool::{Tool, wait_until};

/// How long a restarted node may take to catch up, and a zone to elect a leader.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How long a change may take during a failover on a busy machine.
const FAILOVER: Duration = Duration::from_secs(10);
/// How long an operation may take that needs no other node.
const PROMPT: Duration = Duration::from_secs(5);

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    let mut cases = vec![
        Case::new("certificates are renewed automatically", certificates::renewed).long(),
        Case::new("a removed member's content is adopted once its replica is back", replication::inherited),
        Case::new("a zone is left, and destroyed for all", lifecycle::destroyed).long(),
        Case::new("slow links cause no timeouts", bandwidth::lines).long().requires(|_| bandwidth::needs_tbf()),
        Case::new("members work with high latency", latency::apart).long(),
        Case::new("a distant member of a fast zone batches its changes", latency::delegated),
        Case::new("replicas go to the nearest member", latency::nearest),
        Case::new("a distant member without a lease reads nothing stale", latency::denied_lease),
        Case::new("a directory is shared, and joined elsewhere", shared),
        Case::new("exactly one concurrent exclusive create wins", exclusive),
        Case::new("open with O_CREAT succeeds while the name is created and removed", |lab| {
            contention::together(lab, "names")
        }),
        Case::new("a lock on one file protects another", |lab| contention::together(lab, "counter")),
        Case::new("zone_outage=fail refuses changes at once", options::fails_at_once),
        Case::new("a process that waits for a quorum can be killed", contention::killed),
        Case::new("a zone that is left or destroyed frees its objects", buckets::objects_are_freed),
        Case::new("cached content is readable without its writer", buckets::warmed),
        Case::new("writes during a share are not lost", contention::shared_meanwhile),
        Case::new("a share stalls only its own directory", large::share_stalls_only_its_directory),
        Case::new("a slow join shows its progress, and can be repeated", large::join_is_repeated),
        Case::new("programs work across nodes", programs).long(),
        Case::new("the leader is killed or unmounted under load", leader_gone).proves(Invariant(1)).alone(),
        Case::new("many idle zones need no threads, and little disk and memory", many::idle_cost),
        Case::new("dormant zones close their connections, wake and fail over", many::dormant).long(),
        Case::new("many zones find their quorums in turns", many::in_turns).long().alone(),
        Case::new("a quiescent zone uses no CPU, and wakes", quiescence::quiescent).long().alone(),
        Case::new("without a quorum changes fail and nothing hangs", no_quorum).idle(),
        Case::new("the quorum timeout and errno are mount options", options::without_quorum).idle(),
        Case::new("a zone is not mounted again once the mount around it is gone", lifecycle::outer_mount_gone),
        Case::new("mount options apply to zones", options::within),
        Case::new("members leave, and are removed", leaving),
        Case::new("a lost disk loses nothing that was synced", replication::disk_lost),
        Case::new("the number of replicas follows the zone's setting", replication::restored),
        Case::new("members receive no content from outside their zone", isolation::stays),
        Case::new("members with the same bucket read from it", buckets::shared),
        Case::new("members with the same bucket and key read from it", buckets::shared_transformed).long(),
        Case::new("another member's large file is prefetched", buckets::ahead),
        Case::new("a search of an aged tree fetches little else", content::aged::search),
        Case::new("a member whose bucket is down reads other members' content", buckets::own_store_down),
        Case::new("content in an added store is readable by other members", buckets::added_store),
        Case::new("a write is visible locally at once, and soon everywhere", write_behind::seen),
        Case::new("writes and other changes of a file keep their order", write_behind::in_order),
        Case::new("untar takes one log entry per call that must be durable", write_behind::untar),
        Case::new("an editor's save takes three log entries", write_behind::editor_save),
        Case::new("lost writes are reported", write_behind::lost).idle(),
        Case::new("delegated changes are visible to all members", delegation::seen),
        Case::new("a delegation holder that is killed loses nothing", delegation::killed),
        Case::new("an unresponsive holder's delegation is revoked", delegation::replaced).proves(Invariant(1)).alone(),
        Case::new("a delegation holder without a quorum gets errors", delegation::without_quorum).idle(),
        Case::new("the only writer becomes the leader", delegation::leads).long(),
        Case::new("a file closed on another node is complete at open", close_to_open::closed),
        Case::new("a closed file is complete while its attributes change", close_to_open::while_attributes_change),
        Case::new("out-of-order writes are read correctly on other nodes", close_to_open::out_of_order),
        Case::new("the name of an open file resolves to its replacement", close_to_open::renamed_while_open),
        Case::new("paths resolve to their current targets", close_to_open::paths).alone(),
        Case::new("remote changes invalidate Linux's caches", invalidation::invalidated),
        Case::new("cached attributes are never older than a change already seen", invalidation::in_order),
        Case::new("locks apply on all nodes", locks::everywhere),
        Case::new("a failed node's locks are released after its lease", locks::lost).long().alone(),
        Case::new("a killed daemon's locks are released after a quick remount", locks::quick_remount),
        Case::new("a forced unmount releases its locks", locks::forced_unmount),
        Case::new("a file unlinked on another node stays usable while open", unlinked::removed).idle(),
        Case::new("a failed node's unlinked files are freed after its lease", unlinked::lost).long().alone(),
        Case::new("two nodes write one SQLite database", locks::sqlite),
        Case::new("two members and a witness survive any one failure", witness::of_two).long().alone(),
        Case::new("a witness forwards entries that only it has", witness::forwards_entries)
            .proves(Invariant(1))
            .alone(),
        Case::new("a witness's log is bounded", witness::within_bounds).long(),
        Case::new("zone watch reports changes", watch::reports_changes),
        Case::new("invalid shares and joins are rejected", refusals),
        Case::new("a zone that fails to open does not affect the volume", failed::closed),
        Case::new("missing content files are restored from replicas", missing::restored),
        Case::new("content lost in a power failure is restored from replicas", missing::lost_with_power),
        Case::new("damage: two damaged copies repair each other", damage::both_copies),
        Case::new("damage: content from before the share is verified and repaired", damage::from_before_share),
        Case::new("damage: without a good copy, reads fail and every check says so", damage::no_good_copy),
        Case::new("damage: deleted content and checksum files are restored", damage::deleted_files),
        Case::new("damage: an object in a bucket is replaced", damage::in_a_bucket),
        Case::new("damage: content without checksums is compared with its copy", damage::without_checksums),
        Case::new("wiped and cloned nodes are not members", cloned::wiped_and_copied).proves(Invariant(6)),
        Case::new("an interrupted share is atomic", failed::interrupted),
        Case::new("a directory of a zone becomes a nested zone", nested::within),
        Case::new("an interrupted nested share is atomic", nested::interrupted),
        Case::new("a nested zone moves with its parent directory", nested::moved),
        Case::new("a witness of a nested zone sees none of its files", nested::witnessed),
        Case::new("a removal names the nested zones that the member is still in", nested_removal::named),
        Case::new("a removal with --nested takes the member out of the zones below", nested_removal::removed),
        Case::new("an open nested zone is joined by path", open_join::by_path),
        Case::new("an open nested zone is joined by address and path", open_join::by_address),
        Case::new("a zone is created, mounted, trashed and destroyed", lifecycle::alone),
        Case::new("concurrent mounts of a zone do not undo each other", lifecycle::concurrent_mounts),
        Case::new("a zone that fails to open can be discarded", lifecycle::discarded),
        Case::new("a zone is recovered after losing its quorum for good", recover::without_quorum),
        Case::new("reports name paths, and listings are current", reports::paths),
        Case::new("share logs no deletions", reports::share_in_audit_log),
        Case::new(
            "share tells its directory from the same path in another namespace",
            reports::users_in_other_namespaces,
        ),
        Case::new("leave and destroy report work that is not merged", reports::unmerged_work).long(),
        Case::new("reports show a lost quorum", reports::quorum_lost),
        Case::new("fsck checks zones", fsck::checks_zones),
    ];
    cases.extend(absences::cases());
    cases.extend(networks::cases());
    cases.extend(admin::mode::cases());
    cases.extend(admin::owners::cases());
    cases.extend(consistency::commit_on_close::cases());
    cases.extend(content::inline::cases());
    cases.extend(content::losses::cases());
    cases.extend(content::repair::cases());
    cases.extend(content::room::cases());
    cases.extend(eventual::cases());
    cases.extend(snapshots::cases());
    cases.extend(store::cases());
    cases.extend(stress::cases());
    cases
}

/// Asserts a file's content twice: through the page cache, and bypassing it.
fn expect(path: &Path, content: &[u8]) -> Check {
    expect_cached(path, content)?;
    rustix::fs::fadvise(File::open(path)?, 0, None, rustix::fs::Advice::DontNeed)?;
    expect_cached(path, content)
}

fn expect_cached(path: &Path, content: &[u8]) -> Check {
    let read = fs::read(path).during(path.display())?;
    ensure!(read == content, "{} has {} bytes, not the {} expected", path.display(), read.len(), content.len());
    Ok(())
}

fn errno(result: std::io::Result<()>) -> Option<i32> {
    result.err().and_then(|error| error.raw_os_error())
}

fn shared(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 3)?;
    let [a, b, c] = cluster.nodes.as_slice() else { fail!("three nodes") };
    expect(&b.path("before"), b"from before")?;
    expect(&c.path("before"), b"from before")?;
    // Large and small content reaches every node, and overwrites are visible.
    let large: Vec<u8> = (0..5_000_000u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    for (node, name) in [(a, "of a"), (b, "of b"), (c, "of c")] {
        fs::create_dir(node.path(name))?;
        fs::write(node.path(name).join("large"), &large)?;
        fs::write(node.path(name).join("small"), name)?;
    }
    for node in [a, b, c] {
        for name in ["of a", "of b", "of c"] {
            expect(&node.path(name).join("large"), &large)?;
            expect(&node.path(name).join("small"), name.as_bytes())?;
        }
    }
    for round in 0..20 {
        let (writer, reader) = (cluster.at(round % 3)?, cluster.at((round + 1) % 3)?);
        let text = format!("round {round}");
        fs::write(writer.path("again"), &text)?;
        expect(&reader.path("again"), text.as_bytes())?;
        fs::rename(reader.path("again"), reader.path("moved"))?;
        let old = writer.path("again");
        wait_until("a name removed on another node disappears", PROMPT, || Ok(!old.exists()))?;
        fs::rename(writer.path("moved"), writer.path("again"))?;
    }
    // A zone is a separate file system.
    let outside = a.mount.point().join("outside");
    fs::write(&outside, "x")?;
    ensure!(errno(fs::rename(&outside, a.path("x"))) == Some(libc::EXDEV), "renamed into the zone");
    ensure!(errno(fs::hard_link(a.path("before"), a.mount.point().join("y"))) == Some(libc::EXDEV), "linked out");
    ensure!(fs::metadata(&outside)?.dev() != fs::metadata(a.path("before"))?.dev(), "one device");
    Tool::shell("mv outside zone/ && test ! -e outside && cat zone/outside").within(a.mount.point()).ok()?;
    expect(&c.path("outside"), b"x")?;
    ensure!(fs::remove_dir(&a.zone).is_err(), "a zone's directory was removed");
    cluster.agree(TIMEOUT)?;
    // Everything survives a restart.
    let mut cluster = cluster;
    for node in &mut cluster.nodes {
        node.stop()?;
    }
    for node in &mut cluster.nodes {
        node.mount.start()?;
    }
    for node in &cluster.nodes {
        wait_until("the zone is mounted again", TIMEOUT, || Ok(node.path("before").exists()))?;
        expect(&node.path("of b").join("large"), &large)?;
    }
    fs::write(cluster.at(2)?.path("in the morning"), "well")?;
    expect(&cluster.at(0)?.path("in the morning"), b"well")?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

fn exclusive(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 3)?;
    const NAMES: usize = 60;
    let won: Vec<AtomicU64> = (0..NAMES).map(|_| AtomicU64::new(0)).collect();
    let failed = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for node in &cluster.nodes {
            let (won, failed) = (&won, &failed);
            scope.spawn(move || {
                for (name, won) in won.iter().enumerate() {
                    let made = OpenOptions::new().write(true).create_new(true).open(node.path(&format!("name {name}")));
                    match made {
                        Ok(_) => drop(won.fetch_add(1, Ordering::Relaxed)),
                        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {}
                        Err(_) => failed.store(true, Ordering::Relaxed),
                    }
                }
            });
        }
    });
    ensure!(!failed.load(Ordering::Relaxed), "an exclusive create failed with an error other than EEXIST");
    for (name, won) in won.iter().enumerate() {
        let won = won.load(Ordering::Relaxed);
        ensure!(won == 1, "name {name} was created by {won} nodes");
    }
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

fn programs(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 2)?;
    let [a, b] = cluster.nodes.as_slice() else { fail!("two nodes") };
    let git = "git -c user.name=x -c user.email=x@y -c init.defaultBranch=main -c safe.directory='*'";
    Tool::shell(&format!(
        "mkdir repo && cd repo && {git} init -q && echo 1 > f && {git} add f && {git} commit -qm one"
    ))
    .within(&a.zone)
    .ok()?;
    for round in 2..6 {
        let node = if round % 2 == 0 { b } else { a };
        let line = format!("cd repo && {git} status --porcelain && echo {round} >> f && {git} commit -qam {round}");
        let output = Tool::shell(&line).within(&node.zone).ok()?;
        ensure!(output.trim().is_empty(), "round {round}: the tree is not clean: {output}");
    }
    Tool::shell(&format!("cd repo && {git} fsck --strict && test $({git} rev-list --count HEAD) = 5"))
        .within(&b.zone)
        .ok()?;
    Tool::shell("mkdir tree && for i in $(seq 200); do echo $i > tree/$i; done && tar cf t.tar tree")
        .within(&a.zone)
        .ok()?;
    Tool::shell("mkdir copy && tar xf t.tar -C copy && diff -r tree copy/tree && rm -r tree").within(&b.zone).ok()?;
    // A directory's name may stay cached a moment longer.
    wait_until("the removed tree disappears on the other node", TIMEOUT, || Ok(!a.zone.join("tree").exists()))?;
    Tool::shell("find copy -type f | wc -l | grep -qx 200 && cp -a copy again && diff -r copy again")
        .within(&a.zone)
        .ok()?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

/// Creates and syncs files until `stop` is set, and counts them. Returns the acknowledged names and the longest latency.
fn create_files(dir: &Path, who: &str, stop: &AtomicBool, count: &AtomicUsize) -> (Vec<String>, Duration) {
    let (mut made, mut longest, mut number) = (Vec::new(), Duration::ZERO, 0u64);
    while !stop.load(Ordering::Relaxed) {
        let name = format!("{who} {number}");
        number += 1;
        let start_time = Instant::now();
        let done = File::create_new(dir.join(&name)).and_then(|mut file| {
            file.write_all(name.as_bytes())?;
            file.sync_all()
        });
        longest = longest.max(start_time.elapsed());
        if done.is_ok() {
            made.push(name);
            count.fetch_add(1, Ordering::Relaxed);
        }
    }
    (made, longest)
}

/// Creates files in all `dirs` concurrently, and runs `happens` after half a second. Stops when every directory has
/// got enough further files to show that the zone works again, or after six seconds. Returns the acknowledged names and the longest latency.
fn write_during(dirs: &[PathBuf], who: &str, happens: impl FnOnce() -> Check) -> Check<(Vec<String>, Duration)> {
    const ENOUGH_FILES: usize = 50;
    let stop = AtomicBool::new(false);
    let counts: Vec<AtomicUsize> = dirs.iter().map(|_| AtomicUsize::new(0)).collect();
    let (mut acknowledged, mut slowest) = (Vec::new(), Duration::ZERO);
    std::thread::scope(|scope| {
        let mut makers = Vec::new();
        for (index, (dir, count)) in dirs.iter().zip(&counts).enumerate() {
            let stop = &stop;
            makers.push(scope.spawn(move || create_files(dir, &format!("{who} maker {index}"), stop, count)));
        }
        std::thread::sleep(Duration::from_millis(500));
        let happened = happens();
        counts.iter().for_each(|count| count.store(0, Ordering::Relaxed));
        // The callers judge a slow zone by its latency.
        let _ = wait_until("files are created again", Duration::from_secs(6), || {
            Ok(counts.iter().all(|count| count.load(Ordering::Relaxed) >= ENOUGH_FILES))
        });
        stop.store(true, Ordering::Relaxed);
        for maker in makers {
            if let Ok((made, longest)) = maker.join() {
                acknowledged.extend(made);
                slowest = slowest.max(longest);
            }
        }
        happened
    })?;
    Ok((acknowledged, slowest))
}

/// The leader fails three times under load: twice by SIGKILL, and once by an unmount.
fn leader_gone(lab: &Lab) -> Check {
    let mut cluster = Cluster::new(lab, 3)?;
    for round in 0..3 {
        let leader = cluster.leader()?;
        let (others, gone): (Vec<_>, Vec<_>) =
            cluster.nodes.iter_mut().enumerate().partition(|(index, _)| *index != leader);
        let gone = gone.into_iter().next().map(|(_, node)| node);
        let go = |node: &mut Node| if round < 2 { node.mount.kill() } else { node.stop() };
        let dirs: Vec<PathBuf> = others.iter().map(|(_, node)| node.zone.clone()).collect();
        let (acknowledged, slowest) = write_during(&dirs, &format!("round {round}"), || gone.map_or(Ok(()), go))?;
        println!("    {} files, the slowest took {slowest:?}", acknowledged.len());
        ensure!(slowest < FAILOVER, "a file took {slowest:?} when the leader was gone");
        ensure!(acknowledged.len() > 20, "only {} files were created", acknowledged.len());
        {
            let node = cluster.at_mut(leader)?;
            node.mount.start()?;
            wait_until("the zone is mounted again", TIMEOUT, || Ok(node.path("before").exists()))?;
        }
        cluster.agree(TIMEOUT)?;
        for node in &cluster.nodes {
            for name in &acknowledged {
                ensure!(node.path(name).exists(), "{name} was acknowledged, and is not on every node");
            }
        }
        if let Some(name) = acknowledged.last() {
            expect(&cluster.at(leader)?.path(name), name.as_bytes())?;
        }
    }
    cluster.finish()
}

fn no_quorum(lab: &Lab) -> Check {
    let mut cluster = Cluster::new(lab, 3)?;
    let names = ["kept 1", "kept 2"];
    for name in names {
        fs::write(cluster.at(0)?.path(name), name)?;
    }
    cluster.agree(TIMEOUT)?;
    cluster.at_mut(1)?.mount.kill()?;
    cluster.at_mut(2)?.mount.kill()?;
    let alone = &cluster.at(0)?;
    let point = alone.mount.point().to_owned();
    let zone = alone.zone.clone();
    let writing = std::thread::spawn(move || {
        let start_time = Instant::now();
        (fs::create_dir(zone.join("not agreed on")), start_time.elapsed())
    });
    // Operations that need no other node still work.
    let start_time = Instant::now();
    Tool::new("stat").arg("-f").arg(&alone.zone).ok()?;
    fs::metadata(alone.path("kept 1")).during("stat without a quorum")?;
    fs::write(point.join("elsewhere"), "x")?;
    ensure!(start_time.elapsed() < PROMPT, "it took {:?}", start_time.elapsed());
    let Ok((refused, took)) = writing.join() else { fail!("the writer panicked") };
    ensure!(refused.is_err(), "a change succeeded without a quorum");
    ensure!(took < TIMEOUT, "it took {took:?} until a change was refused");
    println!("    refused after {took:?}: {refused:?}");
    cluster.at_mut(1)?.mount.start()?;
    wait_until("writes succeed again", TIMEOUT, || Ok(fs::write(cluster.at(0)?.path("with two"), "x").is_ok()))?;
    cluster.at_mut(2)?.mount.start()?;
    for node in &cluster.nodes {
        wait_until("the zone is mounted", TIMEOUT, || Ok(node.path("with two").exists()))?;
        for name in names {
            expect(&node.path(name), name.as_bytes())?;
        }
    }
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

fn leaving(lab: &Lab) -> Check {
    let mut cluster = Cluster::new(lab, 3)?;
    let gone = cluster.nodes.pop();
    let Some(mut gone) = gone else { fail!("no third node") };
    gone.zone(&["leave", "zone"]).ok()?;
    ensure!(fs::read_dir(&gone.zone)?.next().is_none(), "files of a zone remain after it was left");
    ensure!(gone.zones()?.is_empty(), "it is still listed");
    fs::remove_dir(&gone.zone).during("removing the former mount point")?;
    fs::write(cluster.at(0)?.path("without the third"), "x")?;
    expect(&cluster.at(1)?.path("without the third"), b"x")?;
    ensure!(cluster.at(0)?.status()?.members.len() == 2, "it is still a member");
    // With a new invitation, it rejoins under a new identity.
    let invite = cluster.at(1)?.invite()?;
    gone.join(&invite).ok()?;
    expect(&gone.path("without the third"), b"x")?;
    let member = gone.member()?;
    gone.mount.kill()?;
    // A dead member cannot be made the leader, and the attempt does not depose the present one.
    let leader = cluster.at(cluster.leader()?)?;
    let refused = leader.zone(&["transfer-leader", "zone", &member]).run()?;
    ensure!(refused.code == 1 && refused.err.contains("does not respond"), "a transfer to a dead member: {refused:?}");
    ensure!(leader.leads()?, "a refused transfer has deposed the leader");
    cluster.at(0)?.zone(&["remove-member", "zone", &member]).ok()?;
    fs::write(cluster.at(1)?.path("after the removal"), "x")?;
    // A member that was removed while it was down is not readmitted.
    gone.mount.start()?;
    // Even before it knows that, it cannot take the members that refuse it for lost.
    wait_until("a recovery is refused", TIMEOUT, || {
        let refused = gone.zone(&["recover", "zone", "--yes"]).run()?;
        ensure!(refused.code != 0, "a removed member has split the zone: {refused:?}");
        Ok(refused.err.contains("was removed from"))
    })?;
    let zone = cluster.at(0)?.status()?;
    ensure!(zone.members.len() == 2, "{zone:?}");
    ensure!(!gone.path("after the removal").exists(), "a removed member receives changes");
    // It learns that it was removed, and rejects changes.
    wait_until("it knows that it was removed", TIMEOUT, || {
        Ok(gone.zone(&["status", "zone"]).ok()?.contains("REMOVED"))
    })?;
    let start_time = Instant::now();
    ensure!(
        fs::write(gone.path("x"), "x").is_err() && start_time.elapsed() < PROMPT,
        "a removed member's write did not fail promptly"
    );
    let advice = gone.command("doctor .").run()?.out;
    ensure!(advice.contains("zone leave ZONE") && !advice.contains("zone destroy"), "{advice}");
    // Its stale replica cannot be mounted elsewhere, or used to invite.
    let invite = cluster.at(0)?.invite()?;
    let elsewhere = gone.mount.point().join("elsewhere");
    for early in [gone.mount.join(&invite, &elsewhere), gone.zone(&["invite", "zone"])] {
        let early = early.run()?;
        ensure!(early.code != 0 && early.err.contains("was removed from"), "{early:?}");
    }
    gone.zone(&["leave", "zone"]).ok()?;
    ensure!(gone.zones()?.is_empty(), "the stale replica is still listed");
    gone.stop()?;
    // The last member cannot leave, because the files would be lost.
    cluster.at(1)?.zone(&["leave", "zone"]).ok()?;
    let last = cluster.at(0)?.zone(&["leave", "zone"]).run()?;
    ensure!(last.code != 0 && last.err.contains("last member"), "{last:?}");
    expect(&cluster.at(0)?.path("after the removal"), b"x")?;
    cluster.finish()
}

fn refusals(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 2)?;
    let [a, b] = cluster.nodes.as_slice() else { fail!("two nodes") };
    let refused = |tool: Tool, words: &str| -> Check {
        let done = tool.run()?;
        ensure!(done.code != 0 && done.err.contains(words), "not refused with {words:?}: {done:?}");
        Ok(())
    };
    let invite = a.zone(&["invite", "zone", "--ttl", "1s"]).ok()?.trim().to_owned();
    std::thread::sleep(Duration::from_millis(1100));
    let elsewhere = b.mount.point().join("elsewhere");
    let join = |invite: &str| b.mount.join(invite, &elsewhere);
    refused(join(&invite), "expired")?;
    refused(join("nexus://127.0.0.1:1/join/AAAA"), "invitation")?;
    refused(join(invite.split_at(invite.len() - 3).0), "invitation")?;
    let outside = lab.scratch.join("no mount of ours");
    refused(b.mount.program().arg("join").arg(&invite).arg(&outside), "not on a Nexus mount")?;
    ensure!(!outside.exists(), "a failed join left a directory behind");
    refused(a.mount.share(a.mount.point()), "root")?;
    // A file with a hard link outside the directory.
    let dir = a.mount.point().join("dir");
    fs::create_dir(&dir)?;
    fs::write(dir.join("in"), "x")?;
    fs::hard_link(dir.join("in"), a.mount.point().join("out"))?;
    refused(a.mount.share(&dir), "hard link")?;
    expect(&dir.join("in"), b"x")?;
    fs::remove_file(a.mount.point().join("out"))?;
    // An open file.
    let held = File::open(dir.join("in"))?;
    refused(a.mount.share(&dir), "in use")?;
    drop(held);
    // Names that an invitation cannot carry.
    for name in ["", "two\nlines"] {
        refused(a.mount.share(&dir).args(["--name", name]), "control characters")?;
    }
    ensure!(a.zones()?.zones.iter().all(|zone| zone.members.len() != 1), "a rejected share created a zone");
    a.mount.share(&dir).ok()?;
    expect(&dir.join("in"), b"x")?;
    refused(a.mount.program().arg("join").arg(&dir), "already")?;
    refused(a.zone(&["status", "nosuch"]), "zone ls")?;
    cluster.finish()
}
