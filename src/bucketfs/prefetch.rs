//! [`SequentialReads`]: prefetches the next files of a directory whose files are read in order.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use nexus_drivers::object_store::ObjectInfo;

use crate::client::VersionReader;
use crate::stat_cache::StatCache;

/// The most objects that are prefetched, and the largest size of each.
const MAX_PREFETCHED: usize = 16;
const MAX_PREFETCH_BYTES: u64 = 1 << 20;
/// A read counts as sequential if it is of one of this many next files, since a reader may skip some.
const MAX_SKIP: usize = 4;
/// How long prefetched content waits for its reader. Opening the file revalidates its ETag, so this is independent of
/// the refresh interval.
const PREFETCH_TTL: Duration = Duration::from_secs(10);
/// The number of sequential reads that starts prefetching.
const MIN_SEQUENTIAL_READS: usize = 2;

/// Detects that the files of a directory are read in order, and holds what is prefetched for the next ones.
#[derive(Default)]
pub(crate) struct SequentialReads {
    last: String,
    /// The number of files read in order so far.
    count: usize,
    /// Prefetched objects that nobody has opened yet, with the time of the prefetch.
    ready: VecDeque<(ObjectInfo, VersionReader, Instant)>,
}

impl SequentialReads {
    /// Records a read of `object`. Returns the objects to prefetch, and this one's reader if it was prefetched.
    pub(crate) fn read(&mut self, object: &ObjectInfo, cache: &StatCache) -> (Vec<ObjectInfo>, Option<VersionReader>) {
        let is_sequential = cache.after(&self.last).take(MAX_SKIP).any(|next| next.key == object.key);
        self.count = if is_sequential { self.count + 1 } else { 0 };
        self.last.clone_from(&object.key);
        let at = self.ready.iter().position(|(ready, ..)| ready.key == object.key && ready.etag == object.etag);
        let prefetched = at.and_then(|at| self.ready.remove(at)).map(|(_, content, _)| content);
        if self.count < MIN_SEQUENTIAL_READS {
            return (Vec::new(), prefetched);
        }
        let next = cache.after(&object.key).take((2 * self.count).min(MAX_PREFETCHED));
        let is_wanted = |next: &&ObjectInfo| {
            let is_prefetched = self.ready.iter().any(|(ready, ..)| ready.key == next.key);
            (1..=MAX_PREFETCH_BYTES).contains(&next.size) && next.etag.is_some() && !is_prefetched
        };
        (next.filter(is_wanted).cloned().collect(), prefetched)
    }

    /// Holds a prefetched object until it is opened. Returns the readers that have expired.
    pub(crate) fn keep(&mut self, object: ObjectInfo, content: VersionReader) -> Vec<VersionReader> {
        self.ready.push_back((object, content, Instant::now()));
        let is_old = |(.., since): &(ObjectInfo, VersionReader, Instant)| since.elapsed() > PREFETCH_TTL;
        let mut old = Vec::new();
        while self.ready.len() > 2 * MAX_PREFETCHED || self.ready.front().is_some_and(is_old) {
            old.extend(self.ready.pop_front().map(|(_, content, _)| content));
        }
        old
    }
}
