//! [`Driver`]: takes this node's member of one zone offline and back.
//!
//! One thread watches the quorum. Another does what may wait for it: renewing the base, merging, and following pins.
//! Both exit while the zone is quiescent and has nothing due, and [`Drivers`](super::Drivers) starts them again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nexus_content::Held;
use nexus_history::is_program;
use nexus_history::offline::branch::OfflineBranch;
use nexus_history::offline::merge::{self, Merged};
use nexus_history::offline::seed::Seed;
use nexus_history::offline::upload::Upload;
use nexus_history::offline::{Member, base};
use nexus_kernel::query::history::read;
use nexus_kernel::query::scan;
use nexus_kernel::util::text::printable;
use nexus_kernel::util::worker::Stop;
use nexus_kernel::{FileId, Ino, Result, Timestamp, Zone};
use nexus_zone::cluster::node::{JoinedZone, is_quorum_stalled};
use nexus_zone::cluster::raft::{LocalBranch, MergePause, ZoneMode, check_no_nested_zones};
use nexus_zone::cluster::replication::SharedContent;
use parking_lot::Mutex;

use super::conflicts;
use super::pins::{self, PinFollower, PinProgress};
use super::renewal::Renewal;
use crate::volume::engine::Engine;

pub(super) const TICK: Duration = Duration::from_millis(150);
/// How long a quorum has to respond. With two ticks and creating the branch, it makes up the promised two seconds.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1300);
/// How long a quorum has to commit the withdrawal of the changes in flight. Unlike a probe, that needs its disks.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a member that nobody is using stays online without a quorum. It outlasts an election.
const IDLE_OUTAGE: Duration = Duration::from_secs(4);
/// How often an offline member looks for a quorum that it hears nothing of.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A unit that has changed more recently than this may be in the middle of a transaction.
const UNIT_QUIET_SECS: u64 = 2;
/// How long a member that is back tries to take its locks again. The leader first has to release its old ones.
const RELOCK_TIME: Duration = Duration::from_secs(5);

pub(crate) struct Driver {
    engine: Arc<Engine>,
    content: Arc<SharedContent>,
    pub joined: Arc<JoinedZone>,
    pub member: Member,
    branch: Mutex<Option<Arc<OfflineBranch>>>,
    /// Held while the member goes offline, or disconnects.
    switching: Mutex<()>,
    /// Held by whatever relies on the member staying online or offline, and may wait for a quorum.
    working: Mutex<()>,
    /// The inodes whose changes were in flight when the member went offline, and have reached the zone since.
    late_commits: Mutex<BTreeSet<Ino>>,
    /// Why the member cannot go offline, or cannot merge.
    problem: Mutex<Option<String>>,
    pub pins: Mutex<PinProgress>,
    /// Whether the threads have nothing left to do.
    pub is_idle: AtomicBool,
    /// What the working thread has left for the next one.
    progress: Mutex<Option<Progress>>,
    /// When the working thread must run although the zone is quiescent.
    work_due: Mutex<Instant>,
}

/// What the working thread remembers.
struct Progress {
    pins: PinFollower,
    renewal: Renewal,
    state: Return,
}

/// What the working thread remembers between two merges.
#[derive(Default)]
struct Return {
    upload: Option<Upload>,
    /// The file that the last attempt waited for.
    blocker: Option<Ino>,
    relock_until: Option<Instant>,
    reap_after: Option<Instant>,
}

/// Notices that proposals cannot commit because other members have no room for them.
#[derive(Default)]
struct CommitWatch {
    /// The number of applied entries, and since when proposals have waited at that.
    waiting: Option<(u64, Instant)>,
}

impl CommitWatch {
    fn is_stuck(&mut self, joined: &JoinedZone) -> bool {
        let applied = joined.zone().replica().applied();
        let has_proposals = joined.zone().switch().has_proposals();
        self.waiting.take_if(|(seen, _)| !has_proposals || *seen != applied);
        if !has_proposals || self.waiting.get_or_insert((applied, Instant::now())).1.elapsed() < PROBE_TIMEOUT {
            return false;
        }
        self.waiting = None;
        // Without contact, asking the members would only delay going offline.
        joined.zone().switch().is_in_contact() && is_quorum_stalled(joined)
    }
}

impl Driver {
    /// Creates the driver, and takes the member offline if an earlier process left it so.
    pub(crate) fn new(
        engine: Arc<Engine>,
        content: Arc<SharedContent>,
        joined: Arc<JoinedZone>,
        member: Member,
    ) -> Result<Driver> {
        let branch = OfflineBranch::open(&member)?.map(Arc::new);
        branch.iter().for_each(|branch| joined.zone().switch().resume(branch.clone()));
        let (switching, working, problem, is_idle) = Default::default();
        let driver = Driver {
            engine,
            content,
            joined,
            member,
            branch: Mutex::new(branch),
            switching,
            working,
            problem,
            is_idle,
            late_commits: Mutex::default(),
            pins: Mutex::default(),
            progress: Mutex::default(),
            work_due: Mutex::new(Instant::now()),
        };
        driver.hold_recent_blobs();
        driver.joined.zone().review_late_text();
        if driver.branch().is_some() {
            driver.request_pin_check();
        }
        Ok(driver)
    }

    /// Whether the member is offline, or may have to go offline. A quiescent group wakes when it loses its quorum.
    pub(super) fn needs_watching(&self) -> bool {
        let zone = self.joined.zone();
        let (started, returned) = zone.switch().activity();
        let rest = zone.group().rest();
        returned < started || !rest.is_quiescent() || zone.switch().is_offline() && !rest.is_parked()
    }

    /// Whether the working thread must run although the zone needs no watching.
    pub(super) fn is_work_due(&self, now: Instant) -> bool {
        let is_due = now >= *self.work_due.lock();
        is_due && (!self.joined.zone().group().rest().is_parked() || self.is_checking_pins())
    }

    /// Makes the working thread run once more.
    pub(super) fn request_work(&self) {
        *self.work_due.lock() = Instant::now();
    }

    /// Makes the working thread find out soon whether all pinned content is here.
    pub(super) fn request_pin_check(&self) {
        if pins::may_exist(&self.engine, &self.joined) {
            self.pins.lock().request_check();
            self.request_work();
        }
    }

    fn is_checking_pins(&self) -> bool {
        self.is_eventual() && self.pins.lock().is_behind()
    }

    pub(super) fn is_eventual(&self) -> bool {
        self.joined.zone().settings().get().mode == ZoneMode::Eventual
    }

    pub(super) fn branch(&self) -> Option<Arc<OfflineBranch>> {
        self.branch.lock().clone()
    }

    pub(super) fn problem(&self) -> Option<String> {
        self.problem.lock().clone()
    }

    /// Keeps garbage collection from the content that only the branch still needs, if there is a branch.
    fn hold_recent_blobs(&self) {
        let holder = format!("offline branch of {}", self.joined.id());
        match self.branch().map(|branch| branch.absence().recent_blobs).filter(|blobs| !blobs.is_empty()) {
            Some(blobs) => self.engine.zones.hold(&holder, Held::Blobs(blobs)),
            None => drop(self.engine.zones.release(&holder)),
        }
    }

    fn report(&self, problem: Option<String>) {
        let mut known = self.problem.lock();
        if let Some(new) = problem.as_ref().filter(|_| problem != *known) {
            tracing::warn!("zone {}: {new}", self.joined.name());
        }
        *known = problem;
    }

    /// Goes offline at the user's request, and stays so.
    pub(super) fn disconnect(&self) -> Result<()> {
        let _working = self.working.lock();
        let zone = self.joined.zone();
        if self.branch().is_none() && zone.switch().probe(PROBE_TIMEOUT).is_some() {
            // Only a base keeps content while the replica goes on following the zone.
            let renewed = zone.sync().and_then(|()| Renewal::now(&self.member));
            renewed.or_else(|error| if zone.switch().is_offline() { Ok(()) } else { Err(error) })?;
        }
        self.go_offline(true)?;
        self.branch().map_or(Ok(()), |branch| branch.update(|absence| absence.by_hand = true))
    }

    /// Removes the branch with all its changes.
    pub(super) fn discard(&self) -> Result<()> {
        let _working = self.working.lock();
        let (Some(branch), switch) = (self.branch(), self.joined.zone().switch()) else { return Ok(()) };
        self.joined.served().sync()?;
        self.go_online(&branch, switch.pause(), &BTreeSet::new())
    }

    fn go_offline(&self, by_hand: bool) -> Result<()> {
        let _switching = self.switching.lock();
        let zone = self.joined.zone();
        if zone.switch().is_offline() {
            zone.switch().disconnect();
            return Ok(());
        }
        self.engine.dir.format().allow_history()?;
        let switched = zone.switch().go_offline(
            |state| Seed::read(&self.member, state),
            |seed, in_flight| {
                // After a power loss, the replica must still have the base.
                zone.checkpoint()?;
                let (branch, results) =
                    OfflineBranch::create(&self.member, seed, zone.replica().session(), in_flight, by_hand)?;
                let branch: Arc<dyn LocalBranch> = self.branch.lock().insert(Arc::new(branch)).clone();
                self.hold_recent_blobs();
                Ok((branch, results))
            },
        );
        if zone.switch().is_offline() {
            tracing::info!("zone {}: offline; changes go to a local branch", self.joined.name());
            self.report(None);
            self.request_pin_check();
            self.engine.fs.offline_locks().make_local(self.joined.index())?;
        }
        switched
    }

    fn go_offline_or_report(&self) {
        if let Err(error) = self.go_offline(false) {
            self.report(Some(format!("cannot go offline: {error}")));
        }
    }

    /// Leaves the branch. `own_files` are the zone's inodes that have got this member's content.
    fn go_online(&self, branch: &OfflineBranch, pause: MergePause<'_>, own_files: &BTreeSet<Ino>) -> Result<()> {
        let _switching = self.switching.lock();
        let zone = self.joined.zone();
        self.engine.fs.offline_locks().make_local(self.joined.index())?;
        let changed_by_others = || Ok(&branch.zone_changes()?.inodes - own_files);
        let late_commits = std::mem::take(&mut *self.late_commits.lock());
        if let Err(error) = zone.mark_late_text(branch, changed_by_others, &late_commits) {
            tracing::warn!("zone {}: cannot protect the merged text from stale saves: {error}", self.joined.name());
        }
        // Once programs change the zone again, no restart may bring the branch back.
        branch.remove()?;
        zone.switch().reconnect();
        pause.go_online();
        zone.review_late_text();
        self.engine.fs.invalidate_zone(self.joined.index());
        *self.branch.lock() = None;
        self.hold_recent_blobs();
        self.report(None);
        Ok(())
    }

    /// Goes offline when the quorum is lost, and reconnects when it is back.
    pub(super) fn watch(&self, stop: &Stop) {
        let switch = self.joined.zone().switch();
        let (mut started, mut outage, mut probed) = (0, None::<Instant>, None::<Instant>);
        // A call may have waited for a tick before this thread was started.
        let mut pause = Duration::ZERO;
        let mut commits = CommitWatch::default();
        while stop.sleep(pause) && self.needs_watching() {
            pause = TICK;
            if self.joined.is_outdated() {
                continue;
            }
            if switch.is_disconnected() {
                let is_due = switch.is_in_contact() || probed.is_none_or(|at| at.elapsed() >= PROBE_INTERVAL);
                if is_due && self.branch().is_some_and(|branch| !branch.absence().by_hand) {
                    self.reconnect().unwrap_or_else(|error| self.report(Some(format!("cannot reconnect: {error}"))));
                    probed = Some(Instant::now());
                }
                continue;
            }
            let (began, (now_started, returned)) = (Instant::now(), switch.activity());
            let is_stalled = returned < std::mem::replace(&mut started, now_started);
            let can_merge = !self.engine.fs.is_read_only() && !self.joined.is_removed() && !self.joined.is_ended();
            let may_switch = switch.is_offline() || self.is_eventual() && can_merge;
            if may_switch && (switch.needs_merge() || commits.is_stuck(&self.joined)) && !stop.is_due() {
                self.go_offline_or_report();
                continue;
            }
            if !may_switch || switch.is_in_contact() && !is_stalled || switch.is_connected(PROBE_TIMEOUT) {
                outage = None;
                continue;
            }
            let (now_started, returned) = switch.activity();
            if (returned < now_started || outage.get_or_insert(began).elapsed() >= IDLE_OUTAGE) && !stop.is_due() {
                self.go_offline_or_report();
                outage = None;
            }
        }
    }

    /// Allows proposals again if a quorum responds, once it is known what became of those that were in flight.
    fn reconnect(&self) -> Result<()> {
        let zone = self.joined.zone();
        let is_current = |entries| entries == 0 || zone.replica().wait_applied(entries - 1, PROBE_TIMEOUT);
        if !zone.switch().probe(PROBE_TIMEOUT).is_some_and(is_current) || is_quorum_stalled(&self.joined) {
            return Ok(());
        }
        // A change that committed after it was counted as lost would look like another member's, and conflict.
        if let Some(absence) = self.branch().map(|branch| branch.absence())
            && let Some((last, _)) = absence.in_flight.last()
            && !zone.switch().withdraw(absence.session, *last, WITHDRAW_TIMEOUT)?
        {
            return Ok(());
        }
        let _switching = self.switching.lock();
        if let Some(branch) = self.branch() {
            let earlier_base = branch.absence().base;
            branch.keep_failed_in_flight(|session, seqs| zone.switch().first_failure(session, seqs))?;
            branch.resolve_in_flight(|session, id| zone.switch().has_committed(session, id))?;
            self.late_commits.lock().extend(branch.changed_inodes_since(earlier_base)?);
        }
        zone.switch().reconnect();
        Ok(())
    }

    /// Does what may wait for a quorum, until the zone is quiescent and nothing is due.
    pub(super) fn work(&self, stop: &Stop) {
        let mut progress = self.progress.lock();
        let Progress { pins, renewal, state } = progress.get_or_insert_with(|| Progress {
            pins: PinFollower::new(self.engine.clone(), self.content.clone(), self.joined.clone()),
            renewal: Renewal::new(),
            state: Return::default(),
        });
        while stop.sleep(TICK) {
            // Set before the work, so that a request during it is not lost.
            let interval = Renewal::settled_interval(&self.member);
            *self.work_due.lock() = Instant::now() + interval;
            if self.is_eventual() {
                pins.tick(&self.pins);
            }
            let is_checking = self.is_checking_pins();
            if self.engine.fs.is_read_only() {
                if is_checking || pins.has_work() || self.needs_watching() { continue } else { return }
            }
            let working = self.working.lock();
            let result = match self.branch() {
                Some(branch) => {
                    *renewal = Renewal::new();
                    self.offline_tick(&branch, state)
                        .map_err(|error| format!("cannot merge its offline changes: {error}"))
                }
                None => {
                    state.upload = None;
                    self.online_tick(renewal, state)
                        .map_err(|error| format!("cannot prepare for offline work: {error}"))
                }
            };
            drop(working);
            match result {
                Ok(()) => {}
                // Losing the quorum is no fault.
                Err(_) if self.joined.zone().switch().is_disconnected() => {}
                Err(problem) => {
                    self.report(Some(problem));
                    stop.sleep(RETRY_DELAY);
                    continue;
                }
            }
            if self.joined.zone().group().rest().is_parked() && !is_checking {
                return self.request_work();
            }
            let has_work = is_checking || state.relock_until.is_some() || pins.has_work() || self.needs_watching();
            if !has_work && renewal.is_settled(self.joined.zone().replica().applied()) {
                return;
            }
        }
    }

    fn online_tick(&self, renewal: &mut Renewal, state: &mut Return) -> Result<()> {
        let zone = self.joined.zone();
        if let Some(until) = state.relock_until {
            let is_last = Instant::now() >= until;
            let refused = self.engine.fs.offline_locks().make_shared(self.joined.index(), is_last)?;
            state.relock_until = (refused > 0 && !is_last).then_some(until);
            if refused > 0 && is_last {
                tracing::warn!(
                    "zone {}: {refused} locks are lost, because other members hold them",
                    self.joined.name()
                );
            }
        }
        if !zone.switch().is_in_contact() || zone.is_paused()? || self.joined.is_removed() {
            return Ok(());
        }
        let is_eventual = self.is_eventual();
        if renewal.tick(&self.member, zone.replica().applied(), is_eventual)? {
            // A follower may not know the newest members yet.
            if zone.is_leader() {
                let is_member = |id| zone.group().status().membership.members.keys().any(|member| member.0 == id);
                self.member.release_departed(is_member)?;
            }
            self.is_idle.store(!is_eventual && read(&**zone, base::all)?.is_empty(), Ordering::Relaxed);
            if is_eventual {
                read(&**zone, check_no_nested_zones)?;
            }
            self.report(None);
        }
        Ok(())
    }

    fn offline_tick(&self, branch: &Arc<OfflineBranch>, state: &mut Return) -> Result<()> {
        let (fs, index, switch) = (&self.engine.fs, self.joined.index(), self.joined.zone().switch());
        branch.copy_adopted_content();
        if state.reap_after.is_none_or(|at| at <= Instant::now()) {
            let mut orphans = scan::orphans(&**branch, Ino(1), usize::MAX)?;
            if let Some(used) = Some(&orphans).filter(|all| !all.is_empty()).and_then(|all| fs.in_use(index, all, TICK))
            {
                orphans.retain(|ino| used.binary_search(ino).is_err());
                branch.reap(orphans)?;
            }
            state.reap_after = Some(Instant::now() + 3 * TICK);
        }
        if self.joined.is_outdated() {
            self.report(Some("its changes cannot be merged, because this node's data directory is outdated".into()));
            return Ok(());
        }
        if self.joined.is_removed() || self.joined.is_ended() {
            self.report(Some(
                "its changes cannot be merged, because this node is no longer a member: copy them out with `cp -a`"
                    .into(),
            ));
            return Ok(());
        }
        if switch.is_disconnected() || !switch.is_offline() || branch.absence().by_hand {
            state.blocker = None;
            self.report(None);
            return Ok(());
        }
        // A running program reads its pages by inode number, which would lead to the zone's version.
        let may_run = |ino| is_program(fs, branch.clone(), ino).unwrap_or(true);
        let is_used =
            |ino| fs.has_writers(FileId::new(index, ino)) || fs.is_open(FileId::new(index, ino)) && may_run(ino);
        if state.blocker.is_some_and(is_used) {
            return Ok(());
        }
        let late_commits = self.late_commits.lock().clone();
        self.joined.zone().announce_late_commits(&late_commits)?;
        // The branch may have been discarded, and another one begun, since the last tick.
        state.upload.take_if(|upload| !upload.is_of(branch));
        let upload = state.upload.get_or_insert_with(|| Upload::new(&self.member, branch.clone(), fs.clone(), index));
        upload.send_in_steps(&|| self.joined.zone().batch_bytes())?;
        self.joined.served().sync()?;
        // Before the pause, or a change that waits for its end would reach the zone without the lock.
        let mut locked = fs.offline_locks().begin_merge(index);
        let (pause, now) = (switch.pause(), branch.now());
        locked.compare(&branch.open_base()?, &**branch, &*self.member.shared)?;
        let is_recent = |ctime: Timestamp| now.sec.abs_diff(ctime.sec) < UNIT_QUIET_SECS;
        match merge::merge(upload, &|ino, unit_ctime| is_used(ino) || unit_ctime.is_some_and(is_recent))? {
            Merged::Postponed(ino, path) => {
                state.blocker = Some(ino);
                let path = printable(&path);
                self.report(Some(format!("the merge waits for programs to close \"{path}\", which it has to replace")));
            }
            Merged::Done(found) => {
                if let Err(error) = merge::carry_open_orphans(upload) {
                    tracing::warn!(
                        "zone {}: open files without a name may have become stale: {error}",
                        self.joined.name()
                    );
                }
                self.go_online(branch, pause, upload.own_files())?;
                locked.merged(&*self.member.shared);
                tracing::info!("zone {}: online; the offline changes are merged", self.joined.name());
                conflicts::announce(&**self.joined.zone(), &found);
                *state = Return { relock_until: Some(Instant::now() + RELOCK_TIME), ..Return::default() };
            }
        }
        Ok(())
    }
}
