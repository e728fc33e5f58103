//! [`Scrubber`]: verifies all content, on demand and in the background, and has what is damaged repaired.

mod backups;
mod cycle;
pub(super) mod from_cache;
mod health;

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use nexus_content::Scrubbed;
use nexus_content::integrity::{Scrubbable, scrub_step};
use nexus_kernel::util::worker::{Stop, Worker};
use nexus_kernel::{BlobId, ContentStore, Result};
use parking_lot::Mutex;

use self::backups::BackupCycle;
use self::cycle::{Cycle, Place};
pub(super) use self::health::conditions;
use super::backup::remote::Backups;
use super::backup::remote::scrub::RetiredContent;
use super::engine::Engine;
use super::zones::ZoneManager;

/// The approximate number of bytes that one step of a scrub on demand reads.
const STEP_BYTES: u64 = 64 << 20;
/// How soon the thread notices new damage or a new policy.
const TICK: Duration = Duration::from_secs(1);
/// While damage remains, the delay between rounds of repairs doubles up to this.
const MAX_REPAIR_DELAY: Duration = Duration::from_secs(20);
/// A round stops asking stores for missing objects after this many that are still missing.
const MAX_FRUITLESS_LOOKUPS: usize = 16;

/// Which content the background scrub verifies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ScrubScope {
    /// All of it. Content in remote stores is downloaded at a 64th of the rate, and a quarter as often.
    #[default]
    All,
    /// Only what is in the data directory.
    Local,
    /// None. Damage that reads find is still repaired.
    Off,
}

/// How a volume verifies its content.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VerifyPolicy {
    /// Whether reads of local files outside replicated zones are verified too.
    pub verify_reads: bool,
    /// What the background scrub verifies.
    pub scrub: ScrubScope,
    /// The most that the background scrub reads, in bytes per second.
    pub scrub_bytes_per_s: u64,
    /// The time from the end of one background scrub to the start of the next.
    pub scrub_interval: Duration,
}

impl Default for VerifyPolicy {
    fn default() -> VerifyPolicy {
        VerifyPolicy {
            verify_reads: false,
            scrub: ScrubScope::All,
            scrub_bytes_per_s: 8 << 20,
            scrub_interval: Duration::from_secs(7 * 24 * 3600),
        }
    }
}

/// Verifies this node's blobs, and its copies of other members' blobs.
pub(super) struct Scrubber {
    // First, so that the thread ends before what it uses is dropped.
    thread: Mutex<Option<Worker>>,
    backups_thread: Mutex<Option<Worker>>,
    shared: Arc<Shared>,
}

struct Shared {
    engine: Arc<Engine>,
    zones: Arc<ZoneManager>,
    policy: Arc<Mutex<VerifyPolicy>>,
    backups: OnceLock<Arc<Backups>>,
}

/// When the next round of repairs is due.
struct RepairSchedule {
    /// The count of damage events before the last round.
    events: u64,
    /// The number of rounds since that count changed.
    rounds: u32,
    /// `None` if no defect is known.
    due: Option<Instant>,
    /// The missing object at which the next round begins to look.
    next_missing: BlobId,
}

impl Scrubber {
    pub(super) fn new(engine: Arc<Engine>, zones: Arc<ZoneManager>) -> Scrubber {
        let shared = Arc::new(Shared { engine, zones, policy: Arc::default(), backups: OnceLock::new() });
        Scrubber { thread: Mutex::new(None), backups_thread: Mutex::new(None), shared }
    }

    /// Starts the background threads.
    pub(super) fn start(&self, backups: Option<Arc<Backups>>) -> Result<()> {
        let shared = self.shared.clone();
        *self.thread.lock() = Some(Worker::spawn("nexus-scrub", move |stop| shared.run(stop))?);
        self.start_on_backups(backups)
    }

    /// Starts the thread that verifies the backups.
    pub(super) fn start_on_backups(&self, backups: Option<Arc<Backups>>) -> Result<()> {
        if let Some(backups) = backups {
            self.shared.backups.get_or_init(|| backups.clone());
            let Shared { engine, policy, .. } = &*self.shared;
            let path = engine.path().join("scrub.backups");
            let cycle = BackupCycle { backups, policy: policy.clone(), clock: engine.clock.clone(), path };
            *self.backups_thread.lock() = Some(Worker::spawn_detachable("nexus-scrub", move |stop| cycle.run(stop))?);
        }
        Ok(())
    }

    /// Stops the background threads and waits for them.
    pub(super) fn stop(&self) {
        self.backups_thread.lock().take();
        let thread = self.thread.lock().take();
        drop(thread);
    }

    pub(super) fn policy(&self) -> VerifyPolicy {
        *self.shared.policy.lock()
    }

    pub(super) fn set_policy(&self, policy: VerifyPolicy) {
        *self.shared.policy.lock() = policy;
        self.shared.engine.content.set_verify_reads(policy.verify_reads);
    }

    /// Verifies the next batch of blobs with ids above `after`, as fast as possible.
    pub(super) fn step(&self, after: BlobId, backups: Option<Arc<Backups>>) -> Result<Scrubbed> {
        let mut scrubbed = scrub_step(
            &[
                &self.shared.engine.integrity(),
                &self.shared.zones.replica_integrity(),
                self.shared.zones.stored_objects(),
                &RetiredContent(backups.clone()),
            ],
            after,
            STEP_BYTES,
        )?;
        if scrubbed.after.is_none() {
            scrubbed.damage.extend(self.shared.zones.scrub_backups()?);
            if let Some(backups) = backups {
                scrubbed.damage.extend(backups.loss_after_scrub()?);
            }
        }
        Ok(scrubbed)
    }
}

impl Shared {
    fn run(&self, stop: &Stop) {
        let own = self.engine.integrity();
        let replicas = self.zones.replica_integrity();
        let objects = self.zones.objects_to_scrub();
        let mut cycles =
            [Place::Local, Place::Remote].map(|place| Cycle::load(place, self.engine.path(), self.now_s()));
        let mut repairs =
            RepairSchedule { events: 0, rounds: 0, due: Some(Instant::now()), next_missing: BlobId::NONE };
        let mut pause = TICK;
        while stop.sleep(pause) {
            self.repair_if_due(&mut repairs, stop);
            let policy = *self.policy.lock();
            pause = TICK;
            let retired = RetiredContent(self.backups.get().cloned());
            // Listing the objects takes the job of scrubbing them, which the local cycle must not do.
            let holders: [&[&dyn Scrubbable]; 2] = [&[&own, &replicas], &[&own, &replicas, &objects, &retired]];
            for (cycle, holders) in cycles.iter_mut().zip(holders) {
                if let Some(wait) = cycle.advance(holders, &policy, self.now_s()) {
                    pause = pause.min(wait);
                }
            }
        }
        cycles.iter_mut().for_each(Cycle::save);
    }

    fn now_s(&self) -> u64 {
        u64::try_from(self.engine.clock.now().sec).unwrap_or(0)
    }

    fn recheck(&self, blob: BlobId) {
        if let Err(error) = self.engine.integrity().recheck(blob) {
            tracing::debug!("cannot verify blob {:016x} again: {error}", blob.0);
        }
    }

    /// Asks the stores whether missing objects have returned. They take turns, from `next` on.
    fn look_for(&self, missing: &BTreeSet<BlobId>, next: &mut BlobId, stop: &Stop) {
        let mut fruitless = 0;
        for blob in missing.range(*next..).chain(missing.range(..*next)) {
            *next = *blob;
            if fruitless == MAX_FRUITLESS_LOOKUPS || stop.is_due() {
                return;
            }
            self.recheck(*blob);
            if !self.engine.integrity().missing_ranges(*blob).is_empty() {
                fruitless += 1;
            }
        }
    }

    /// Runs a round of repairs after new damage, and from time to time while any remains.
    fn repair_if_due(&self, schedule: &mut RepairSchedule, stop: &Stop) {
        let events = self.engine.content.damage_events() + self.zones.replica_integrity().damage_events();
        if events != schedule.events {
            *schedule = RepairSchedule { events, rounds: 0, due: Some(Instant::now()), ..*schedule };
        }
        if schedule.due.is_none_or(|due| Instant::now() < due) {
            return;
        }
        schedule.rounds = schedule.rounds.saturating_add(1);
        let integrity = self.engine.integrity();
        let mut blobs = integrity.damaged_blobs();
        let mut missing = BTreeSet::from_iter(self.engine.content.missing());
        blobs.extend(&missing);
        missing.retain(|blob| integrity.is_remote(*blob));
        for blob in blobs.iter().take_while(|_| !stop.is_due()) {
            // Downloads cost money, so they become ever rarer.
            if !integrity.is_remote(*blob) || schedule.rounds.is_power_of_two() && !missing.contains(blob) {
                self.recheck(*blob);
            }
            from_cache::repair(&self.engine, *blob);
        }
        self.look_for(&missing, &mut schedule.next_missing, stop);
        let is_repaired = self.zones.repair_content();
        let delay = MAX_REPAIR_DELAY.min(TICK.saturating_mul(2u32.saturating_pow(schedule.rounds)));
        schedule.due = (!is_repaired || !blobs.is_empty()).then(|| Instant::now() + delay);
    }
}
