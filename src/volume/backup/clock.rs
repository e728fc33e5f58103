//! [`BackupClock`]: dates backups and measures their age, although one clock may be wrong.
//!
//! A date is this machine's if the store's clock agrees. Otherwise it is the store's, unless the previous date and the
//! monotonic clock speak against that. Ages are in *elapsed time*, which follows the monotonic clock. It covers the time
//! while no daemon ran only if a bucket confirms that, since a directory may share this machine's clock.
//!
//! For example, the last backup was made at hour 100, and a moment later this machine says 900 while the store says
//! 100. The next backup is dated 100, and no backup ages. If instead both say 130 after a restart, and the store is a
//! bucket, it is dated 130, and the earlier backups are 30 hours older.

use std::time::{Duration, Instant};

use nexus_kernel::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::client::StoreClient;

/// Clocks that differ by no more than this agree.
const TOLERANCE_MS: u64 = 20_000;
/// How long a reading of the store's clock is used, unless the local one jumps.
const READING_LIFE: Duration = Duration::from_secs(24 * 3600);

/// A reading of the clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Moment {
    /// The Unix time.
    pub time_ms: i64,
    /// Has no fixed origin, and never jumps because of one clock.
    pub elapsed_ms: u64,
    /// Whether two machines agreed on the time.
    pub is_confirmed: bool,
}

/// What the two wall clocks show.
#[derive(Clone, Copy)]
struct Readings {
    local_ms: i64,
    store_ms: i64,
    are_independent: bool,
}

/// A value, and when it was current.
#[derive(Clone, Copy)]
struct Aging<T> {
    value: T,
    since: Instant,
}

impl<T> Aging<T> {
    fn new(value: T) -> Aging<T> {
        Aging { value, since: Instant::now() }
    }

    fn age_ms(&self) -> u64 {
        self.since.elapsed().as_millis() as u64
    }
}

/// The clock of the backups in one store.
#[derive(Default)]
pub(crate) struct BackupClock {
    last: Mutex<Option<Aging<Moment>>>,
    resumed: Mutex<Option<Moment>>,
    readings: Mutex<Option<Aging<Readings>>>,
}

impl BackupClock {
    /// Continues from the moment that an earlier process or another member has recorded. Repeating it has no effect.
    pub(crate) fn resume(&self, moment: Moment) {
        if self.resumed.lock().replace(moment) != Some(moment) {
            *self.last.lock() = Some(Aging::new(moment));
        }
    }

    /// Reads the clock. It rarely sends a request.
    pub(crate) fn read(&self, local: Timestamp, store: &dyn StoreClient) -> Moment {
        let local_ms = to_ms(local);
        let known = self.readings.lock().filter(|known| {
            let expected = known.value.local_ms.saturating_add_unsigned(known.age_ms());
            known.since.elapsed() < READING_LIFE && agree(local_ms, expected)
        });
        let readings = match known {
            Some(Aging { value, .. }) => {
                Readings { local_ms, store_ms: local_ms + value.store_ms - value.local_ms, ..value }
            }
            None => self.ask(local_ms, store),
        };
        let mut last = self.last.lock();
        let moment = advance(last.as_ref().map(extrapolate), readings);
        *last = Some(Aging::new(moment));
        moment
    }

    fn ask(&self, local_ms: i64, store: &dyn StoreClient) -> Readings {
        let since = Instant::now();
        let Some(store_ms) = store.time_ms() else {
            return Readings { local_ms, store_ms: local_ms, are_independent: false };
        };
        let store_ms = store_ms - since.elapsed().as_millis() as i64;
        let value = Readings { local_ms, store_ms, are_independent: store.is_bucket() };
        *self.readings.lock() = Some(Aging { value, since });
        value
    }

    /// The present according to the last reading and the monotonic clock.
    pub(crate) fn estimate(&self) -> Option<Moment> {
        self.last.lock().as_ref().map(extrapolate)
    }

    /// Corrects a time of this machine, if its clock is known to be wrong.
    pub(crate) fn correct(&self, local: Timestamp) -> Timestamp {
        match self.skew_s().and(self.estimate()) {
            Some(moment) => from_ms(moment.time_ms),
            None => local,
        }
    }

    /// Says that the two clocks disagree, if they do.
    pub(crate) fn warning(&self) -> Option<String> {
        let skew_s = self.skew_s()?;
        let side = if skew_s > 0 { "ahead of" } else { "behind" };
        Some(format!("this machine's clock is {} s {side} the store's: correct the one that is wrong", skew_s.abs()))
    }

    fn skew_s(&self) -> Option<i64> {
        let Readings { local_ms, store_ms, .. } = (*self.readings.lock())?.value;
        (!agree(local_ms, store_ms)).then_some((local_ms - store_ms) / 1000)
    }
}

fn extrapolate(last: &Aging<Moment>) -> Moment {
    let age_ms = last.age_ms();
    let Moment { time_ms, elapsed_ms, is_confirmed } = last.value;
    Moment { time_ms: time_ms.saturating_add_unsigned(age_ms), elapsed_ms: elapsed_ms + age_ms, is_confirmed }
}

/// `expected` is the earliest that the present can be: it lacks the time while no daemon ran.
fn advance(expected: Option<Moment>, Readings { local_ms, store_ms, are_independent }: Readings) -> Moment {
    let is_confirmed = are_independent && agree(local_ms, store_ms);
    // The store is wrong if it disagrees with the expected time, and either this machine agrees with that time, or the
    // store is behind it while this machine is past it.
    let is_store_wrong = expected.is_some_and(|Moment { time_ms, .. }| {
        !agree(store_ms, time_ms) && (agree(local_ms, time_ms) || (store_ms..local_ms).contains(&time_ms))
    });
    let time_ms = if agree(local_ms, store_ms) || is_store_wrong { local_ms } else { store_ms };
    let expected = expected.unwrap_or_default();
    let mut elapsed_ms = expected.elapsed_ms;
    // Time that the monotonic clock has not seen counts only if two machines agreed both before and after it.
    if is_confirmed && expected.is_confirmed {
        elapsed_ms += u64::try_from(time_ms - expected.time_ms).unwrap_or(0);
    }
    Moment { time_ms, elapsed_ms, is_confirmed }
}

fn agree(one_ms: i64, other_ms: i64) -> bool {
    one_ms.abs_diff(other_ms) <= TOLERANCE_MS
}

/// Converts a time to Unix milliseconds.
pub(crate) fn to_ms(time: Timestamp) -> i64 {
    time.sec.saturating_mul(1000).saturating_add(i64::from(time.nsec / 1_000_000))
}

/// Converts Unix milliseconds to a time.
pub(crate) fn from_ms(time_ms: i64) -> Timestamp {
    Timestamp { sec: time_ms.div_euclid(1000), nsec: time_ms.rem_euclid(1000) as u32 * 1_000_000 }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;

    /// The time and the elapsed time, in hours, after a moment at hour 100.
    fn after(local: i64, store: i64, are_independent: bool) -> (i64, i64) {
        let last = Moment { time_ms: 100 * HOUR, elapsed_ms: 0, is_confirmed: are_independent };
        let now = advance(Some(last), Readings { local_ms: local * HOUR, store_ms: store * HOUR, are_independent });
        (now.time_ms / HOUR, now.elapsed_ms as i64 / HOUR)
    }

    #[test]
    fn one_wrong_clock_neither_dates_nor_ages_a_backup() {
        for (local, store) in [(900, 100), (1, 100), (100, 900), (100, 1)] {
            assert_eq!(after(local, store, true), (100, 0), "{local} {store}");
        }
        for (local, store) in [(900, 102), (1, 102), (102, 1)] {
            assert_eq!(after(local, store, true), (102, 0), "{local} {store}, after a restart");
        }
    }

    #[test]
    fn downtime_counts_only_if_two_machines_agree() {
        assert_eq!(after(130, 130, true), (130, 30));
        assert_eq!(after(130, 130, false), (130, 0));
    }
}
