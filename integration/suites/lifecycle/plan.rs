//! Which events a seed has, and in which order.

use std::fmt;

use clap::ValueEnum;
use nexus_harness::failure::{Check, fail};
use nexus_harness::random::Random;

use super::members::{COUNT, Mode, Setup};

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
}

/// The events of the short runs. Together they are all, and nine consecutive seeds have each in each mode.
const THIRDS: [&[Event]; 3] = [
    &[Event::Pause, Event::FlipReplica, Event::FullDisk, Event::Leave, Event::Gc],
    &[Event::SlowReturn, Event::FlipBlob, Event::FlipAll, Event::Replace, Event::Crash],
    &[Event::LargeShare, Event::Partition, Event::FlipSegment, Event::Backup, Event::Restore],
];

/// How much happens in a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Length {
    /// A third of the events.
    Short,
    /// All events, with more work between them.
    Long,
}

/// One run. It depends on nothing but the seed and the length.
#[derive(Debug)]
pub struct Plan {
    pub seed: u64,
    pub length: Length,
    pub setup: Setup,
    pub events: Vec<Event>,
}

impl Plan {
    pub fn new(seed: u64, length: Length) -> Check<Plan> {
        let mut random = Random::new(seed);
        let setup = Setup { mode: Mode::of_seed(seed), keeper: random.below(COUNT as u64) as usize, is_tiny: true };
        let mut left = match length {
            Length::Short => third_of(seed).to_vec(),
            Length::Long => Event::value_variants().to_vec(),
        };
        let mut events = Vec::new();
        while !left.is_empty() {
            events.push(left.swap_remove(random.below(left.len() as u64) as usize));
        }
        if let Ok(list) = std::env::var(ONLY_VARIABLE) {
            let wanted = list.split_terminator(',').map(parse).collect::<Check<Vec<_>>>()?;
            events.retain(|event| wanted.contains(event));
        }
        Ok(Plan { seed, length, setup, events })
    }
}

/// The seed also chooses the mode by its remainder, so the thirds shift by one after seeds 3, 6 and so on.
fn third_of(seed: u64) -> &'static [Event] {
    let index = (seed % 3 + seed.saturating_sub(1) / 3) % 3;
    THIRDS.get(index as usize).copied().unwrap_or_default()
}

fn parse(name: &str) -> Check<Event> {
    match Event::from_str(name, false) {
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
        for event in Event::value_variants() {
            assert!((1..=3).any(|seed| third_of(seed).contains(event)), "{event:?}");
            for mode in [Mode::Strong, Mode::Fast, Mode::Eventual] {
                let has_both = |seed| Mode::of_seed(seed) == mode && third_of(seed).contains(event);
                assert!((1..=9).any(has_both), "{event:?} in {mode}");
            }
        }
    }
}
