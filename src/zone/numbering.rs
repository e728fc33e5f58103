//! Keeps a zone from giving out an inode number twice, even after its state has gone back in time.
//!
//! Clients, grants and the audit log keep inode numbers outside the zone. A power loss, a restore, a repair or a data
//! directory that is copied back all make the zone forget numbers that they still have, and nothing in a copy shows that
//! it is one. Only the clock has gone on. So every second since a zone's *origin* stands for 131,072 numbers, and a zone
//! that is opened skips to the number of the present moment.
//!
//! For example, a volume is opened 10 s after its creation, and numbers its next files from 1,310,720. It is then
//! restored to an earlier state and opened at 15 s, so it goes on from 1,966,080. The two ranges could meet only if it had
//! created more than 131,072 files per second in between.
//!
//! A clock that is behind the zone's numbers, or decades ahead, says nothing. The zone then skips a random amount. That
//! is a fraction of the numbers that are left, so no clock and no number of restarts can use them up.

use std::hash::{DefaultHasher, Hash, Hasher};

use nexus_kernel::model::{self, keys};
use nexus_kernel::query::history::read;
use nexus_kernel::{Command, Ino, Result, Table, Timestamp, Zone};

/// How many numbers a second stands for.
const NUMBERS_PER_SEC: i128 = 1 << 17;
/// The highest number that the clock can lead to. It gets there after 34 years.
const MAX_CLOCK_NUMBER: u64 = Ino::MAX.0 / 2;
/// A random gap is at most this fraction of the numbers that are left: 2^28 at first.
const GAP_DIVISOR: u64 = 1 << 20;
/// The `sys` key of the origin of a zone that continues the numbers of another.
const ORIGIN_KEY: &str = "numbering-origin";

/// Returns how many numbers a zone must skip before it gives out the first after being opened.
pub fn numbers_to_skip(zone: &dyn Zone) -> Result<u64> {
    Ok(gap(zone.usage()?.next_ino, origin(zone)?, zone.now()))
}

/// Returns the command that makes a new zone continue the numbering of `source`, whose files it takes over.
pub fn continue_from(source: &dyn Zone) -> Result<Command> {
    Ok(Command::SetSys { key: ORIGIN_KEY.to_owned(), value: Some(model::encode(&origin(source)?)?.to_vec()) })
}

fn origin(zone: &dyn Zone) -> Result<Timestamp> {
    let stored = read(zone, |state| state.get(Table::Sys, &keys::sys(ORIGIN_KEY)))?;
    stored.map_or(Ok(zone.info().created), |value| model::decode("numbering origin", &value))
}

/// Returns how many numbers from `next` on may have been given out and forgotten.
pub fn gap(next: Ino, origin: Timestamp, now: Timestamp) -> u64 {
    let number_at = |time: Timestamp| {
        i128::from(time.sec) * NUMBERS_PER_SEC + i128::from(time.nsec) * NUMBERS_PER_SEC / 1_000_000_000
    };
    match u64::try_from(number_at(now) - number_at(origin)) {
        Ok(present) if next.0 < present && present <= MAX_CLOCK_NUMBER => present - next.0,
        _ => random_gap(Ino::MAX.0.saturating_sub(next.0) / GAP_DIVISOR, now),
    }
}

/// Returns a gap between a sixteenth of `max` and `max`. The nanoseconds of `now` are the source of randomness.
pub fn random_gap(max: u64, now: Timestamp) -> u64 {
    let mut hasher = DefaultHasher::new();
    now.hash(&mut hasher);
    let min = max / 16;
    min + hasher.finish() % (max - min + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORIGIN: Timestamp = Timestamp { sec: 1_800_000_000, nsec: 0 };
    const YEAR_SEC: i64 = 365 * 24 * 3600;

    fn first_number(next: u64, sec: i64, nsec: u32) -> u64 {
        next + gap(Ino(next), ORIGIN, Timestamp { sec: ORIGIN.sec + sec, nsec })
    }

    #[test]
    fn the_first_number_depends_on_the_time_and_not_on_the_state() {
        assert_eq!(first_number(2, 10, 0), 1_310_720);
        assert_eq!(first_number(1_000_000, 10, 0), 1_310_720);
        assert_eq!(first_number(2, 10, 500_000_000), 1_376_256);
    }

    #[test]
    fn a_wrong_clock_gives_a_different_gap_each_time() {
        let next = 1 << 30;
        for sec in [-ORIGIN.sec, 0, 60, 100 * YEAR_SEC, i64::MAX - ORIGIN.sec] {
            let one = first_number(next, sec, 1);
            let other = first_number(next, sec, 2);
            assert!(one.abs_diff(other) > 1000, "{sec}: {one} and {other}");
            assert!((1 << 23..=1 << 28).contains(&(one - next)), "{sec}: {one}");
        }
    }

    #[test]
    fn restarts_with_a_stopped_clock_do_not_use_the_numbers_up() {
        let next = (0..1_000_000).fold(2, |next, nsec| first_number(next, 0, nsec) + 1);
        assert!(next < Ino::MAX.0 / 2, "{next}");
        assert_eq!(first_number(Ino::MAX.0, 0, 0), Ino::MAX.0);
    }
}
