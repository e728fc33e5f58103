//! [`Quota`]: a limit on something in all, and for each principal or address.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

#[derive(Default)]
struct Counts {
    total: usize,
    by_key: HashMap<String, usize>,
}

pub(crate) struct Quota {
    max_total: usize,
    max_each: usize,
    counts: Arc<Mutex<Counts>>,
}

/// One unit of a quota, until it is dropped.
pub(crate) struct Ticket(Arc<Mutex<Counts>>, String);

impl Quota {
    pub(super) fn new(max_total: usize, max_each: usize) -> Quota {
        Quota { max_total, max_each, counts: Arc::default() }
    }

    pub(super) fn take(&self, key: &str) -> Option<Ticket> {
        let mut counts = self.counts.lock();
        if counts.total >= self.max_total || counts.by_key.get(key).copied().unwrap_or(0) >= self.max_each {
            return None;
        }
        counts.total += 1;
        *counts.by_key.entry(key.to_owned()).or_default() += 1;
        Some(Ticket(self.counts.clone(), key.to_owned()))
    }

    /// Says which limit `key` has met. `what` is the plural of the thing that is counted.
    pub(super) fn explain(&self, key: &str, what: &str) -> String {
        match self.counts.lock().total >= self.max_total {
            true => format!("too many {what}: the server has reached its limit of {}", self.max_total),
            false => format!("too many {what}: {key} has reached the limit of {}", self.max_each),
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut counts = self.0.lock();
        counts.total -= 1;
        match counts.by_key.get_mut(&self.1) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(counts.by_key.remove(&self.1)),
        }
    }
}
