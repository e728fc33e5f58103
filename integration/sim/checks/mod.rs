//! The checks of what the product stores and says. Those here come once the faults and the work have ended.

pub(crate) mod backups;
pub(crate) mod departure;
mod kept;

use std::sync::Arc;
use std::time::Duration;

use nexus::state::ConditionKind;
use nexus_control::calls;
use nexus_errors::CodedResult;
use nexus_sim_os as os;

use crate::cluster::daemon::Daemon;
use crate::cluster::faults::Fault;
use crate::cluster::files::{Tree, read_tree};
use crate::cluster::member::Member;
use crate::cluster::{Cluster, TOP, Topology, ZONE};
use crate::run::Check;
use crate::run::{Violation, end, require, violation};
use crate::workload::World;
use crate::workload::owner::read_snapshot;

/// How long the members may take to agree and to be healthy.
const CONVERGENCE_TIME: Duration = Duration::from_secs(300);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The most that all members together may send: for each byte that programs have written, for each second, and once.
const SENT_PER_WRITTEN_BYTE: u64 = 12;
const SENT_BYTES_PER_SECOND: u64 = 60_000;
const SENT_BYTES_BASE: u64 = 1 << 20;
/// A scrub reads all objects, changed or not. For each it sends two signed requests: one for its length, one for its bytes.
const SENT_BYTES_PER_SCRUBBED_OBJECT: u64 = 2 * 600;

pub(crate) fn after_the_faults(world: &Arc<World>) {
    let World { cluster, oracle, .. } = &**world;
    // A volume that was mounted on a disk without a free byte is read-only, and `status` asks to mount it again.
    for member in &cluster.members {
        let errors = member.run(Daemon::errors);
        if errors.iter().any(|error| error.kind == ConditionKind::DiskFull && error.opened_read_only) {
            let mounted = member.unmount().and_then(|()| {
                member.host.power_on();
                member.boot()
            });
            mounted.unwrap_or_else(|error| end(Some(failure(Check::Available, member, "mount", error))));
        }
    }
    // The manual asks for a scrub once a lost object is back.
    if oracle.lock().timeline.has_had(|fault| matches!(fault, Fault::ObjectLost { .. })) {
        for member in cluster.full_members() {
            eventually(|| member.run(Daemon::scrub).map_err(|error| failure(Check::Converges, member, "scrub", error)));
        }
    }
    let tree = eventually(|| agreed_tree(cluster));
    tracing::info!("the members agree");
    check_bytes_sent(world);
    oracle.lock().versions.commit_all();
    kept::check(world, &tree);
    for member in cluster.full_members() {
        check_snapshots(world, member);
        let mut findings = command(member, "fsck --deep", |daemon| daemon.call(calls::check(true))).findings;
        // A note is no damage, and does not make fsck fail.
        findings.retain(|finding| !finding.starts_with("note: "));
        require!(Converges, findings.is_empty(), "{} is healthy, but fsck finds {findings:?}", member.name);
    }
    let flushed = os::now();
    command(&cluster.members[0], "flush", Daemon::flush);
    backups::start_restore(world, Some(flushed));
    for restore in std::mem::take(&mut *world.restores.lock()) {
        restore.join();
    }
}

/// Repeats an attempt until it succeeds. After [`CONVERGENCE_TIME`], its failure ends the run.
fn eventually<T>(mut attempt: impl FnMut() -> Result<T, Violation>) -> T {
    let deadline = os::now() + CONVERGENCE_TIME;
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(violation) if os::now() > deadline => end(Some(violation)),
            Err(violation) => tracing::info!("not yet: {}", violation.message),
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
}

fn failure(check: Check, member: &Member, what: &str, error: impl std::fmt::Display) -> Violation {
    Violation { check, message: format!("after the faults, {what} on {} gives: {error}", member.name) }
}

/// Runs a command that must succeed, now that the members are healthy.
fn command<T: Send + 'static>(member: &Member, name: &str, run: fn(&Daemon) -> CodedResult<T>) -> T {
    member.run(run).unwrap_or_else(|error| end(Some(failure(Check::Available, member, name, error))))
}

/// Returns the files, if all members are in sync, healthy and equal.
fn agreed_tree(cluster: &Cluster) -> Result<Tree, Violation> {
    let is_zone = cluster.setup.topology != Topology::Lone;
    for member in cluster.full_members().iter().filter(|_| is_zone) {
        member
            .run(|daemon| daemon.sync(RETRY_INTERVAL))
            .map_err(|error| failure(Check::Converges, member, "sync", error))?;
    }
    for member in &cluster.members {
        if let Some(error) =
            member.run(Daemon::errors).iter().find(|error| error.kind != ConditionKind::ZoneChangesRejected)
        {
            return Err(failure(Check::Unhealthy, member, "status", &error.message));
        }
    }
    let mut states = Vec::new();
    for member in cluster.full_members() {
        let state = member.run(move |daemon| -> CodedResult<State> {
            let digest = if is_zone { daemon.call(calls::zone_digest(ZONE.to_owned()))? } else { String::new() };
            Ok(State { digest, tree: read_tree(&daemon.fs, TOP)? })
        });
        states.push(state.map_err(|error| failure(Check::Converges, member, "reading", error))?);
        if states.last() != states.first() {
            return Err(failure(
                Check::Converges,
                member,
                "comparing",
                "other files or another digest than on the first",
            ));
        }
    }
    Ok(states.swap_remove(0).tree)
}

#[derive(PartialEq)]
struct State {
    digest: String,
    tree: Tree,
}

fn check_bytes_sent(world: &World) {
    let sent: u64 = world.cluster.members.iter().map(|member| member.host.sent_bytes()).sum();
    let written = world.oracle.lock().written_bytes;
    let seconds = os::now().as_secs();
    for member in &world.cluster.members {
        for (receiver, bytes) in member.host.sent_bytes_by_receiver() {
            tracing::info!("{} has sent {bytes} bytes to {}", member.name, receiver.name());
        }
    }
    let for_scrubs = world.oracle.lock().scrubbed_objects * SENT_BYTES_PER_SCRUBBED_OBJECT;
    let limit = written * SENT_PER_WRITTEN_BYTE + seconds * SENT_BYTES_PER_SECOND + for_scrubs + SENT_BYTES_BASE;
    tracing::info!("they may send {limit} bytes, {for_scrubs} of them for scrubs");
    require!(Converges, sent <= limit, "the members have sent {sent} bytes in {seconds} s, for {written} written");
}

/// A snapshot never changes (I9).
fn check_snapshots(world: &World, member: &Member) {
    let snapshots = world.oracle.lock().snapshots.clone();
    for (name, snapshot) in snapshots.into_iter().filter(|(_, snapshot)| !snapshot.is_removed) {
        let owner = world.cluster.members[snapshot.member].name;
        let wanted = name.clone();
        match member.run(move |daemon| read_snapshot(&daemon.fs, owner, &wanted)) {
            Ok(files) => require!(Acknowledged, files == snapshot.files, "{name} has changed on {}", member.name),
            Err(error) => violation!(Acknowledged, "{} cannot read {name}: {error}", member.name),
        }
    }
}
