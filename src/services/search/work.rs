//! The loop of the background threads, and the [`Lease`] that lets one node at a time work on an index.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use nexus_kernel::{Error as KernelError, ReadSet};

use super::Search;
use super::reader::existing;
use super::store::{self, Index, Progress};
use crate::db::Sql;
use crate::error::{Error, Result};
use crate::event_bus::Topic;

pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node leaves an index alone after a failure.
const BACKOFF: Duration = Duration::from_secs(15);
const LEASE: Duration = Duration::from_secs(15);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3);
/// Ends the work without a failure: another node has the lease, or the service stops.
const INTERRUPTED: Error = Error::Volume(KernelError::Interrupted);

/// A kind of work.
#[derive(Clone, Copy)]
pub(crate) enum Work {
    Words,
    Vectors,
}

impl Work {
    fn of(self, index: &mut Index) -> &mut Progress {
        match self {
            Work::Words => &mut index.words,
            Work::Vectors => &mut index.vectors,
        }
    }
}

/// Calls `step` for each index whenever something may have changed, until the service stops. It returns whether more
/// work may be waiting. `after_round` follows the steps for all indexes.
pub(super) fn run(
    search: &Search,
    work: Work,
    step: fn(&Search, &Index) -> Result<bool>,
    mut after_round: impl FnMut(),
) {
    let (bus, mut failed) = (&search.parts.bus, HashMap::<_, Instant>::new());
    loop {
        let seen = bus.count(Topic::Log);
        if search.is_stopping() {
            return;
        }
        failed.retain(|_, time| time.elapsed() < BACKOFF);
        // `status` reports a record store that is away.
        let indexes = search.parts.db.read().and_then(|mut sql| store::indexes(&mut sql)).unwrap_or_default();
        search
            .counts
            .stalled
            .store(indexes.iter().filter(|index| index.is_stalled()).count() as u64, Ordering::Relaxed);
        for index in indexes {
            // A request for a scan ends the backoff.
            let attempt = (index.id, index.scans_wanted, index.is_removed);
            match if failed.contains_key(&attempt) || search.is_stopping() { Ok(false) } else { step(search, &index) } {
                Ok(true) => bus.wake(Topic::Log),
                Ok(false) | Err(Error::Volume(KernelError::Interrupted)) => {}
                Err(error) => {
                    tracing::debug!("cannot update an index: {error}");
                    let failures = match work {
                        Work::Words => &search.counts.index_failures,
                        Work::Vectors => &search.counts.embedding_failures,
                    };
                    failures.fetch_add(1, Ordering::Relaxed);
                    failed.insert(attempt, Instant::now());
                }
            }
        }
        after_round();
        bus.wait(Topic::Log, seen, POLL_INTERVAL);
    }
}

/// The right to do one kind of work on an index. Every transaction checks it, so a node that was replaced changes nothing.
pub(crate) struct Lease<'a> {
    pub search: &'a Search,
    /// As of the last transaction.
    pub index: Index,
    work: Work,
    /// Whether it was taken to delete the index. Other work ends when the index is removed.
    is_purge: bool,
    term: Duration,
    renewed: Instant,
}

impl<'a> Lease<'a> {
    /// Runs `body` with the lease, and records its failure. `longest_wait` is how long it may go without renewing.
    pub(super) fn hold(
        search: &'a Search,
        index: &Index,
        work: Work,
        longest_wait: Duration,
        body: impl FnOnce(&mut Lease<'a>) -> Result<()>,
    ) -> Result<()> {
        let mut lease = Lease {
            search,
            index: index.clone(),
            work,
            is_purge: index.is_removed,
            term: LEASE + longest_wait,
            renewed: Instant::now(),
        };
        let node = search.parts.host.node();
        let clock = search.parts.clock();
        let is_free = |index: &mut Index| {
            work.of(index).lease.as_ref().is_none_or(|(holder, until_ms)| *holder == node || *until_ms < clock.now_ms())
        };
        if !is_free(&mut lease.index) {
            return Err(INTERRUPTED);
        }
        lease.transact(&is_free, |_, _| Ok(()))?;
        let result = body(&mut lease);
        let released = lease.commit(|_, current| {
            // A later request for a scan is waiting for the next attempt.
            let is_news = |error: &&Error| **error != INTERRUPTED && current.scans_wanted == index.scans_wanted;
            *work.of(current) =
                Progress { lease: None, error: result.as_ref().err().filter(is_news).map(Error::to_string) };
            Ok(())
        });
        result.and(released)
    }

    /// Runs a transaction, and renews the lease.
    pub(super) fn commit(&mut self, change: impl FnMut(&mut Sql<'_>, &mut Index) -> Result<()>) -> Result<()> {
        let (work, node) = (self.work, self.search.parts.host.node());
        self.transact(&|index| work.of(index).lease.as_ref().is_some_and(|(holder, _)| *holder == node), change)
    }

    fn transact(
        &mut self,
        may_hold: &dyn Fn(&mut Index) -> bool,
        mut change: impl FnMut(&mut Sql<'_>, &mut Index) -> Result<()>,
    ) -> Result<()> {
        self.index = self.search.parts.db.transact(|sql| {
            let found = existing(store::index(sql, self.index.id))?;
            let mut index = found.and_then(|mut index| may_hold(&mut index).then_some(index)).ok_or(INTERRUPTED)?;
            self.work.of(&mut index).lease =
                Some((self.search.parts.host.node(), sql.clock().now_ms() + self.term.as_millis() as i64));
            // Locking the row first keeps short transactions from aborting a long one again and again.
            store::put_index(sql, &index)?;
            change(sql, &mut index)?;
            store::put_index(sql, &index).map(|()| index)
        })?;
        self.renewed = Instant::now();
        Ok(())
    }

    /// Renews the lease if that is due. Fails if the work should end.
    pub(super) fn keep(&mut self) -> Result<()> {
        if self.search.is_stopping() || self.index.is_removed && !self.is_purge {
            return Err(INTERRUPTED);
        }
        if self.renewed.elapsed() < RENEWAL_INTERVAL { Ok(()) } else { self.commit(|_, _| Ok(())) }
    }

    /// Waits until this node's replicas have all that another node may have logged or indexed.
    pub(super) fn catch_up(&self, zones: &[[u8; 16]]) -> Result<()> {
        let tree = &self.search.parts.tree;
        let mut open = zones.iter().filter_map(|id| tree.zone_index(id));
        open.try_for_each(|index| Ok(tree.zone(index)?.read_barrier(ReadSet::Anything)?))
    }
}
