//! Which events a seed has, and in which order.

use std::fmt;

use clap::ValueEnum;
use nexus_harness::failure::{Check, fail};
use nexus_harness::random::Random;

use super::members::{COUNT, Mode, Setup, Storage};

/// A comma-separated list of events. If it is set, runs leave out all others, which narrows a failure down.
const ONLY_VARIABLE: &str = "NEXUS_TEST_EVENTS";

/// Something that happens to a zone between rounds of file work.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Event {
    /// The shared directory has more metadata than the memtable of a daemon without tiny sizes holds.
    LargeShare,
    /// A member saves a file, and is suspended at once.
    Pause,
    /// A member is cut off from the others.
    Partition,
    /// A member is killed, and started again later.
    Crash,
    /// A member returns over a slow link, and its user at once edits a file that has changed meanwhile.
    SlowReturn,
    /// A member's disk fills up.
    FullDisk,
    /// A byte flips in a writer's open segment.
    FlipSegment,
    /// A byte flips in a writer's sealed blob.
    FlipBlob,
    /// A byte flips in a replica.
    FlipReplica,
    /// A byte flips in every copy.
    FlipAll,
    /// A machine is lost, and a new one takes its place.
    Replace,
    /// A member leaves, and a new one takes its place.
    Leave,
    /// All members collect garbage.
    Gc,
    /// The zone is backed up.
    Backup,
    /// All machines are lost, and the zone is restored from the store.
    Restore,
    /// The leader is suspended while it collects garbage in the zone's store, and continues after it is deposed.
    PauseCollector,
    /// The leader is killed while it collects garbage in the zone's store.
    KillCollector,
    /// The zone's store is down.
    Outage,
    /// The zone keeps its backups for a while, and each is mounted from its store.
    KeptBackups,
}

/// The events that need a zone with a store.
const STORE_EVENTS: [Event; 4] = [Event::PauseCollector, Event::KillCollector, Event::Outage, Event::KeptBackups];
/// The events that need a zone without one, since a store leaves content on the members' disks for only a moment.
const DISK_EVENTS: [Event; 4] = [Event::FlipSegment, Event::FlipBlob, Event::FlipReplica, Event::FlipAll];

/// The events of the short runs without a store. Together they are all, and nine consecutive seeds have each in each mode.
const THIRDS: [&[Event]; 3] = [
    &[Event::Pause, Event::FlipReplica, Event::FullDisk, Event::Leave, Event::Gc],
    &[Event::SlowReturn, Event::FlipBlob, Event::FlipAll, Event::Replace, Event::Crash],
    &[Event::LargeShare, Event::Partition, Event::FlipSegment, Event::Backup, Event::Restore],
];

/// How much happens in a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Length {
    /// A third of the events, or those that need a store.
    Short,
    /// All events, with more work between them.
    Long,
}

/// Whether the zone has a store of its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    WithoutStore,
    WithStore,
}

/// One run. It depends on nothing but the seed, the length and the kind.
#[derive(Debug)]
pub struct Plan {
    pub seed: u64,
    pub length: Length,
    pub setup: Setup,
    pub events: Vec<Event>,
}

impl Plan {
    pub fn new(seed: u64, length: Length, kind: Kind) -> Check<Plan> {
        let mut random = Random::new(seed);
        let storage = match kind {
            Kind::WithoutStore => Storage::Disks { keeper: random.below(COUNT as u64) as usize },
            Kind::WithStore => Storage::Bucket { without_access: seed.is_multiple_of(2).then_some(COUNT - 1) },
        };
        let setup = Setup { mode: Mode::of_seed(seed), storage, is_tiny: true };
        let all = match (length, kind) {
            (Length::Short, Kind::WithoutStore) => third_of(seed).to_vec(),
            (Length::Short, Kind::WithStore) => STORE_EVENTS.to_vec(),
            (Length::Long, Kind::WithoutStore) => all_except(&STORE_EVENTS),
            (Length::Long, Kind::WithStore) => all_except(&DISK_EVENTS),
        };
        let mut events = shuffled(all, &mut random);
        if kind == Kind::WithStore {
            // Only a restore shows what the other events have done to the backups.
            events.push(Event::Restore);
        }
        Ok(Plan { seed, length, setup, events: selected(events)? })
    }
}

pub fn shuffled<E>(mut left: Vec<E>, random: &mut Random) -> Vec<E> {
    let mut events = Vec::new();
    while !left.is_empty() {
        events.push(left.swap_remove(random.below(left.len() as u64) as usize));
    }
    events
}

/// Leaves out the events that [`ONLY_VARIABLE`] does not name, if it is set.
pub fn selected<E: ValueEnum + PartialEq>(mut events: Vec<E>) -> Check<Vec<E>> {
    if let Ok(list) = std::env::var(ONLY_VARIABLE) {
        let wanted = list.split_terminator(',').map(parse).collect::<Check<Vec<E>>>()?;
        events.retain(|event| wanted.contains(event));
    }
    Ok(events)
}

fn all_except(excluded: &[Event]) -> Vec<Event> {
    Event::value_variants().iter().copied().filter(|event| !excluded.contains(event)).collect()
}

/// The seed also chooses the mode by its remainder, so the thirds shift by one after seeds 3, 6 and so on.
fn third_of(seed: u64) -> &'static [Event] {
    let index = (seed % 3 + seed.saturating_sub(1) / 3) % 3;
    THIRDS.get(index as usize).copied().unwrap_or_default()
}

fn parse<E: ValueEnum>(name: &str) -> Check<E> {
    match E::from_str(name, false) {
        Ok(event) => Ok(event),
        Err(_) => fail!("{ONLY_VARIABLE} has the unknown event {name:?}; names look like `flip-blob`"),
    }
}

impl fmt::Display for Length {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_runs_have_every_event_in_three_seeds_and_in_every_mode_in_nine() {
        for event in &all_except(&STORE_EVENTS) {
            assert!((1..=3).any(|seed| third_of(seed).contains(event)), "{event:?}");
            for mode in [Mode::Strong, Mode::Fast, Mode::Eventual] {
                let has_both = |seed| Mode::of_seed(seed) == mode && third_of(seed).contains(event);
                assert!((1..=9).any(has_both), "{event:?} in {mode}");
            }
        }
    }
}
