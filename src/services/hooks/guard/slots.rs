//! [`Slots`]: bounds the commands and webhooks that file operations wait for.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// The most calls of one hook at a time.
const MAX_RUNNING: usize = 8;
/// The most operations that wait for a slot of one user's hooks. Each holds a thread of its mount, which has more than these.
const MAX_WAITING: usize = 40;
const POLL: Duration = Duration::from_millis(100);

/// Each hook has slots of its own, so one that hangs delays only the operations on its files.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Pool {
    pub hook: i64,
    pub adder: String,
    /// How many hooks the caller itself runs for, so that a command never waits for a slot that its own caller holds.
    pub depth: usize,
}

#[derive(Default)]
pub(crate) struct Slots {
    pools: Mutex<HashMap<Pool, Usage>>,
    freed: Condvar,
}

#[derive(Default)]
struct Usage {
    waiting: usize,
    running: usize,
}

impl Slots {
    /// Runs `work` once the pool has room. Returns `None` if too many are waiting, or if the wait ends first.
    pub(super) fn run<T>(
        &self,
        pool: &Pool,
        timeout: Duration,
        may_continue: &dyn Fn() -> bool,
        work: impl FnOnce() -> T,
    ) -> Option<T> {
        let started = Instant::now();
        let mut pools = self.pools.lock();
        let is_full = |pools: &HashMap<Pool, Usage>| pools.get(pool).is_some_and(|usage| usage.running >= MAX_RUNNING);
        if is_full(&pools) {
            let of_adder = pools.iter().filter(|(other, _)| other.adder == pool.adder && other.depth == pool.depth);
            if of_adder.map(|(_, usage)| usage.waiting).sum::<usize>() >= MAX_WAITING {
                return None;
            }
            pools.entry(pool.clone()).or_default().waiting += 1;
            while is_full(&pools) && started.elapsed() < timeout && may_continue() {
                self.freed.wait_for(&mut pools, POLL);
            }
            pools.entry(pool.clone()).or_default().waiting -= 1;
            if is_full(&pools) {
                return None;
            }
        }
        pools.entry(pool.clone()).or_default().running += 1;
        let result = parking_lot::MutexGuard::unlocked(&mut pools, work);
        pools.entry(pool.clone()).or_default().running -= 1;
        pools.retain(|_, usage| usage.running + usage.waiting > 0);
        self.freed.notify_all();
        Some(result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_pool_holds_up_no_other_hook_and_no_nested_command() {
        fn pool(hook: i64, depth: usize) -> Pool {
            Pool { hook, adder: "ann".to_owned(), depth }
        }
        fn fill(slots: &Slots, count: usize) -> [bool; 3] {
            let has_room = |pool| slots.run(&pool, Duration::ZERO, &|| true, || ()).is_some();
            match count {
                0 => [pool(1, 0), pool(1, 1), pool(2, 0)].map(has_room),
                _ => slots.run(&pool(1, 0), Duration::ZERO, &|| true, || fill(slots, count - 1)).unwrap(),
            }
        }
        let slots = Slots::default();
        assert_eq!(fill(&slots, MAX_RUNNING), [false, true, true]);
        assert_eq!(fill(&slots, MAX_RUNNING - 1), [true; 3]);
        assert!(slots.pools.lock().is_empty());
    }
}
