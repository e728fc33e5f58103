//! [`NameLeases`]: how long Linux may still use the names that a replicated zone has given it.
//!
//! Whoever is granted a lock must not find a name that the last holder has removed. Linux cannot be made to drop the name
//! of an open file, and a lock file is open. So the grant waits until that name has expired. The name is then not cached
//! again, which makes it a single wait.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::adapter::view::{FILE_TTL, NAME_TTL};

/// Linux counts in jiffies of up to 10 ms. It rounds a lifetime up, and uses a name during the last one.
const CLOCK_SLACK: Duration = Duration::from_millis(20);
/// The most names that are not cached because a lock had to wait for them.
const MAX_CONTESTED: usize = 64;

/// The names that Linux may cache for longer than [`NAME_TTL`].
#[derive(Default)]
pub(crate) struct NameLeases(Mutex<State>);

#[derive(Default)]
struct State {
    /// By node id.
    leases: HashMap<u64, Lease>,
    swept: Option<Instant>,
    contested: VecDeque<u64>,
}

#[derive(Clone, Copy)]
struct Lease {
    name_hash: u64,
    since: Instant,
    is_opened: bool,
}

impl NameLeases {
    /// Records that `name` in `dir` leads to `node`. Returns for how much of `ttl` Linux may cache that.
    pub(crate) fn grant(&self, dir: u64, name: &[u8], node: u64, ttl: Duration) -> Duration {
        if ttl <= NAME_TTL {
            return ttl;
        }
        let name_hash = BuildHasherDefault::<DefaultHasher>::default().hash_one((dir, name));
        let now = Instant::now();
        let mut state = self.0.lock();
        if state.contested.contains(&name_hash) {
            return Duration::ZERO;
        }
        if state.swept.is_none_or(|at| now >= at + FILE_TTL) {
            state.leases.retain(|_, lease| now < lease.since + 2 * FILE_TTL);
            state.leases.shrink_to_fit();
            state.swept = Some(now);
        }
        state.leases.insert(node, Lease { name_hash, since: now, is_opened: false });
        ttl
    }

    /// Records an open. Linux counts from when the caller's thread runs again, which this is the first sign of.
    pub(crate) fn opened(&self, node: u64) {
        if let Some(lease) = self.0.lock().leases.get_mut(&node).filter(|lease| !lease.is_opened) {
            lease.since = Instant::now();
            lease.is_opened = true;
        }
    }

    /// Returns when Linux stops using the name that `node` lost at `lost`, and has that name not cached again.
    pub(crate) fn recall(&self, node: u64, lost: Instant) -> Instant {
        let mut state = self.0.lock();
        let mut end = lost + NAME_TTL;
        if let Some(lease) = state.leases.get(&node).copied() {
            end = end.max(lease.since + FILE_TTL);
            if !state.contested.contains(&lease.name_hash) {
                state.contested.push_front(lease.name_hash);
                state.contested.truncate(MAX_CONTESTED);
            }
        }
        end + CLOCK_SLACK
    }
}
