//! [`Width`]: how many segments go to a store at once. A long line is only full with many on their way; on one that is
//! full, more would only have each wait longer, and whoever else needs it.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// Segments at once while they arrive within [`QUICK`].
pub const MANY: usize = 12;
/// Else.
const FEW: usize = 3;
/// Until one has arrived. Of twelve that share 1 Mbit/s, some stand still for so long that they are given up.
const AT_FIRST: usize = 6;
const QUICK: Duration = Duration::from_secs(4);
/// That fewer bytes arrive soon tells nothing of a line.
const TELLING: u64 = 4 << 20;

/// What is known of the line to a store.
pub struct Width(AtomicUsize);

impl Default for Width {
    fn default() -> Width {
        Width(AtomicUsize::new(AT_FIRST))
    }
}

impl Width {
    /// How many at present.
    pub fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// A request has brought so many bytes there in that time; none if it has failed.
    pub fn sent(&self, bytes: u64, took: Duration) {
        if took >= QUICK || bytes >= TELLING {
            self.0.store(if took < QUICK { MANY } else { FEW }, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_line_is_narrow_until_much_arrives_soon() {
        let width = Width::default();
        let after = [(1, QUICK / 9), (0, QUICK), (1, QUICK / 9), (TELLING, QUICK / 2)].map(|(bytes, took)| {
            width.sent(bytes, took);
            width.get()
        });
        assert_eq!(after, [AT_FIRST, FEW, FEW, MANY]);
    }
}
