//! The change feed, and metadata queries for clients without a replica.
//!
//! A fixed-size ring holds the most recent changes, whether or not anyone watches. Each watcher reads at its own speed
//! and can resume after a reconnect. Watchers exert no backpressure: one that falls behind the ring is told that it
//! missed changes.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::{StreamExt, stream};
use nexus_kernel::command::{HistoryOp, PatchName, RenameMode};
use nexus_kernel::machine;
use nexus_kernel::model::{self, keys};
use nexus_kernel::{Command, Error, Ino, MetaRead, Name, Outcome, ReadSet, Result, Table, Zone};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::ADMIN_TIMEOUT;
use super::handlers::refused;
use super::joined::JoinedZone;
use crate::cluster::raft::{Change, Listener, MemberId};
use crate::cluster::rpc;
use crate::cluster::rpc::{BoxStream, NamedChange, Query, QueryAnswer, WatchEvent};

/// Approximate capacity of the ring.
const RING_BYTES: usize = 512 << 10;
/// How much of the ring a dormant zone keeps.
const DORMANT_RING_BYTES: usize = 16 << 10;
/// Maximum number of inodes, and of names, in one event. A larger entry is reported as missed changes.
const MAX_CHANGES: usize = 4096;
/// Maximum number of concurrent watchers of a zone.
const MAX_WATCHERS: usize = 64;
/// How long a query waits for the replica to reach the requested index.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// Events that follow each other within this time are returned together.
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// Maximum number of events returned together.
const MAX_EVENTS: usize = 512;

/// A zone's recent changes and their watchers.
pub(crate) struct ChangeFeed {
    ring: Mutex<Ring>,
    /// The index after the last applied entry. `None` once the zone is closed.
    next: watch::Sender<Option<u64>>,
    watchers: AtomicUsize,
}

#[derive(Default)]
struct Ring {
    events: VecDeque<WatchEvent>,
    bytes: usize,
    /// The ring holds all changes from this index on.
    floor: u64,
    /// The event for the entry that is being applied.
    building: WatchEvent,
    is_replaced: bool,
}

fn bytes(event: &WatchEvent) -> usize {
    64 + 8 * event.inodes.len() + event.names.iter().map(|change| 64 + change.name.len()).sum::<usize>()
}

impl Ring {
    fn take(&mut self, change: &Change<'_>) {
        let building = &mut self.building;
        for ino in change.inodes {
            if building.inodes.last() != Some(ino) {
                building.inodes.push(*ino);
            }
        }
        building.names.extend(names(change.command, change.outcome));
        // The names in a staged patch are not known here.
        let is_staged = matches!(change.command, Command::History(op) if matches!(**op, HistoryOp::RunStaged { .. }));
        if is_staged || building.inodes.len() > MAX_CHANGES || building.names.len() > MAX_CHANGES {
            *building = WatchEvent { fell_behind: true, ..WatchEvent::default() };
        }
    }

    fn done(&mut self, next: u64) {
        let built = std::mem::take(&mut self.building);
        if std::mem::take(&mut self.is_replaced) {
            (self.events, self.bytes, self.floor) = (VecDeque::new(), 0, next);
            return;
        }
        if built == WatchEvent::default() {
            return;
        }
        self.bytes += bytes(&built);
        self.events.push_back(WatchEvent { next, ..built });
        self.evict_to(RING_BYTES);
    }

    fn evict_to(&mut self, limit_bytes: usize) {
        while self.bytes > limit_bytes
            && let Some(oldest) = self.events.pop_front()
        {
            self.bytes -= bytes(&oldest);
            self.floor = oldest.next;
        }
    }

    /// Returns the first event at or after the index `from`, if any.
    fn from(&self, from: u64) -> Option<WatchEvent> {
        if from < self.floor {
            return Some(WatchEvent { next: self.floor, fell_behind: true, ..WatchEvent::default() });
        }
        let place = self.events.partition_point(|event| event.next <= from);
        self.events.get(place).cloned()
    }
}

/// Returns the directory entries that a command added and removed.
fn names(command: &Command, outcome: &Outcome) -> Vec<NamedChange> {
    let changed = outcome.inode.map(|(ino, _)| ino);
    let named = |parent: &Ino, name: &[u8], inode, removed| NamedChange {
        parent: *parent,
        name: Bytes::copy_from_slice(name),
        inode,
        removed,
    };
    match command.unfenced() {
        Command::Create { parent, name, ino, .. } | Command::Link { parent, name, ino, .. } => {
            vec![named(parent, name, Some(*ino), false)]
        }
        Command::Unlink { parent, name, .. } | Command::RemoveDir { parent, name, .. } => {
            vec![named(parent, name, outcome.removed.map(|removed| removed.ino), true)]
        }
        Command::Rename { parent, name, new_parent, new_name, mode, .. } => {
            let stays = *mode == RenameMode::Exchange;
            let source = if stays { None } else { changed };
            vec![named(parent, name, source, !stays), named(new_parent, new_name, changed, false)]
        }
        Command::History(op) => {
            let Some(patch) = op.patch() else { return Vec::new() };
            let listed = |removed| move |entry: &PatchName| named(&entry.parent, &entry.name, Some(entry.ino), removed);
            patch.unlink.iter().map(listed(true)).chain(patch.link.iter().map(listed(false))).collect()
        }
        _ => Vec::new(),
    }
}

/// Holds one of the watcher slots until it is dropped.
struct Watcher(Arc<ChangeFeed>);

impl Drop for Watcher {
    fn drop(&mut self) {
        self.0.watchers.fetch_sub(1, Ordering::AcqRel);
    }
}

impl ChangeFeed {
    /// Creates an empty feed.
    pub(super) fn new() -> Arc<ChangeFeed> {
        Arc::new(ChangeFeed {
            ring: Mutex::default(),
            next: watch::Sender::new(Some(0)),
            watchers: AtomicUsize::new(0),
        })
    }

    /// Sets the index of the first entry that the feed will receive.
    pub(super) fn begin(&self, next: u64) {
        self.ring.lock().floor = next;
        self.next.send_replace(Some(next));
    }

    /// The names that were removed from entry `from` on, oldest first, each with its event's `next`.
    pub(super) fn removed_names(&self, from: u64) -> Vec<(u64, NamedChange)> {
        let ring = self.ring.lock();
        let done = ring.events.iter().filter(|event| event.next > from).map(|event| (event.next, event));
        let names = done.chain([(u64::MAX, &ring.building)]).flat_map(|(next, event)| {
            event.names.iter().filter(|named| named.removed).map(move |named| (next, named.clone()))
        });
        names.collect()
    }

    /// Forgets all but the newest changes, unless somebody is watching.
    pub(super) fn shrink(&self) {
        if self.watchers.load(Ordering::Acquire) == 0 {
            let mut ring = self.ring.lock();
            ring.evict_to(DORMANT_RING_BYTES);
            ring.events.shrink_to_fit();
        }
    }

    /// Ends all watch streams.
    pub(super) fn close(&self) {
        self.next.send_replace(None);
    }

    /// Streams the changes from the index `from`, or from now. Returns `None` if there are too many watchers or the
    /// feed is closed.
    fn watch(self: &Arc<ChangeFeed>, from: Option<u64>) -> Option<BoxStream<WatchEvent>> {
        if self.watchers.fetch_add(1, Ordering::AcqRel) >= MAX_WATCHERS {
            self.watchers.fetch_sub(1, Ordering::AcqRel);
            return None;
        }
        let (watcher, mut updates) = (Watcher(self.clone()), self.next.subscribe());
        let start = from.or(*updates.borrow_and_update());
        let first = WatchEvent { next: start?, ..WatchEvent::default() };
        let events = stream::unfold((watcher, updates, first.next), |(watcher, mut updates, at)| async move {
            loop {
                let next = *updates.borrow_and_update();
                next?;
                let found = watcher.0.ring.lock().from(at);
                if let Some(event) = found {
                    let at = event.next;
                    return Some((event, (watcher, updates, at)));
                }
                updates.changed().await.ok()?;
            }
        });
        Some(Box::pin(stream::once(std::future::ready(first)).chain(events)))
    }
}

/// A listener that records changes in the feed and forwards them to another listener.
pub(crate) struct FeedListener {
    /// The wrapped listener.
    pub listener: Arc<dyn Listener>,
    /// The feed.
    pub feed: Arc<ChangeFeed>,
}

impl Listener for FeedListener {
    fn applied(&self, change: &Change<'_>) {
        self.feed.ring.lock().take(change);
        self.listener.applied(change);
    }

    fn inherited(&self, command: &Command) {
        self.listener.inherited(command);
    }

    fn receives_history(&self) {
        self.listener.receives_history();
    }

    fn publishes(&self, command: Option<&Command>) {
        self.listener.publishes(command);
    }

    fn replaced(&self) {
        self.feed.ring.lock().is_replaced = true;
        self.listener.replaced();
    }

    fn lost(&self, ino: Ino) {
        self.listener.lost(ino);
    }

    fn undone(&self, inodes: &[Ino]) {
        self.listener.undone(inodes);
    }

    fn reached(&self, next: u64) {
        self.feed.ring.lock().done(next);
        self.feed.next.send_if_modified(|next_index| match next_index {
            Some(index) => {
                *index = next;
                true
            }
            None => false,
        });
        self.listener.reached(next);
    }
}

/// Serves a linearizable query. Blocks, so it must not be called from an async task.
pub(super) fn query(
    joined: &JoinedZone,
    at_least: u64,
    query: &Query,
) -> std::result::Result<QueryAnswer, rpc::RpcError> {
    if joined.is_witness() {
        return Err(rpc::RpcError::Denied("a witness has none of the zone's files".into()));
    }
    let replica = joined.zone().replica();
    joined.zone().read_barrier(ReadSet::Anything).map_err(|error| refused(&error))?;
    if at_least > 0 && !replica.wait_applied(at_least - 1, CATCH_UP_TIMEOUT) {
        return Err(rpc::RpcError::Unavailable("this member is behind".into()));
    }
    let (index, mut records) = (replica.applied(), Vec::new());
    let read = joined.zone().read(&mut |state| {
        records = read(state, query)?;
        Ok(())
    });
    match read {
        Ok(()) => Ok(QueryAnswer { index, records }),
        Err(Error::NotDirectory | Error::NotFound) => Ok(QueryAnswer { index, records: Vec::new() }),
        Err(error) => Err(refused(&error)),
    }
}

/// Streams changes from the local feed.
pub(super) fn watch(
    joined: &JoinedZone,
    from: Option<u64>,
) -> std::result::Result<BoxStream<WatchEvent>, rpc::RpcError> {
    if joined.is_witness() {
        return Err(rpc::RpcError::Denied("a witness has none of the zone's files".into()));
    }
    joined
        .recent_changes()
        .feed()
        .watch(from)
        .ok_or_else(|| rpc::RpcError::Unavailable("too many watchers of this zone".into()))
}

/// Implements [`JoinedZone::changes`].
pub(super) fn next_changes(
    joined: &JoinedZone,
    from: Option<u64>,
    by: Option<MemberId>,
    at_most: Duration,
) -> Result<Vec<WatchEvent>> {
    let failed = |error: &dyn std::fmt::Display| Error::Unavailable(error.to_string());
    joined.block_on(async {
        let mut events: BoxStream<Result<WatchEvent>> = match by.filter(|id| *id != joined.member()) {
            None => Box::pin(watch(joined, from).map_err(|error| failed(&error))?.map(Ok)),
            Some(id) => {
                let members = joined.zone().group().status().membership.members;
                let client = joined.links().client(id, members.get(&id).ok_or(Error::NotFound)?)?;
                let events = client.watch(from, ADMIN_TIMEOUT).await.map_err(|error| failed(&error))?;
                Box::pin(events.map(move |event| event.map_err(|error| failed(&error))))
            }
        };
        let (mut found, mut limit) = (Vec::new(), at_most.max(ADMIN_TIMEOUT));
        while found.len() < MAX_EVENTS
            && let Ok(Some(event)) = tokio::time::timeout(limit, events.next()).await
        {
            found.push(event?);
            limit = if found.len() == 1 { at_most } else { BATCH_DELAY };
        }
        Ok(found)
    })
}

/// Prefixes a record with a big-endian number.
fn numbered(number: u64, record: &[u8]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(8 + record.len());
    bytes.put_u64(number);
    bytes.put_slice(record);
    bytes.freeze()
}

fn read(state: &dyn MetaRead, query: &Query) -> Result<Vec<Bytes>> {
    let inode = |ino: Ino| state.get(Table::Inode, &keys::ino(ino));
    match query {
        Query::Inode(ino) => Ok(inode(*ino)?.into_iter().collect()),
        Query::Lookup(parent, name) => {
            let Some(info) = state.zone_info()? else { return Ok(Vec::new()) };
            let name = Name::new(name)?;
            let found = machine::find_dentry(state, info.hash_seed, *parent, name.as_bytes())?;
            let Some((_, dentry)) = found else { return Ok(Vec::new()) };
            let attributes = inode(dentry.ino)?;
            Ok(std::iter::once(numbered(dentry.ino.0, &[])).chain(attributes).collect())
        }
        Query::ReadDir(dir, after, limit) => {
            let (start, end) = keys::prefix(dir.0);
            let start = match after {
                0 => start,
                after => keys::dentry(*dir, after.saturating_add(1)),
            };
            let mut found = Vec::new();
            state.scan(Table::Dentry, &start, &end, &mut |key, value| {
                if let Ok((_, position)) = keys::parse_pair(key) {
                    found.push(numbered(position, value));
                }
                if found.len() < *limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
            Ok(found)
        }
        Query::Extents(ino, offset, limit) => {
            let found = machine::extents(state, *ino, *offset, u64::MAX, *limit)?;
            found.into_iter().map(|(at, extent)| Ok(numbered(at, &model::encode(&extent)?))).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apply_entry(feed: &Arc<ChangeFeed>, inodes: &[Ino], next: u64) {
        let (command, outcome) = (Command::ReserveInos { count: 1 }, Outcome::default());
        let change = Change { command: &command, outcome: &outcome, inodes, ours: false };
        let listener = FeedListener { listener: Arc::new(crate::cluster::raft::NoopListener), feed: feed.clone() };
        listener.applied(&change);
        listener.reached(next);
    }

    #[tokio::test]
    async fn watchers_resume_and_learn_of_missed_changes() {
        let feed = ChangeFeed::new();
        feed.begin(10);
        let mut slow = feed.watch(None).unwrap();
        assert_eq!(slow.next().await.unwrap(), WatchEvent { next: 10, ..WatchEvent::default() });
        apply_entry(&feed, &[Ino(5)], 11);
        // An entry that changes nothing produces no event.
        apply_entry(&feed, &[], 12);
        apply_entry(&feed, &[Ino(6)], 13);
        let event = slow.next().await.unwrap();
        assert_eq!((event.next, event.inodes), (11, vec![Ino(5)]));
        // Other watchers can resume from that index, repeatedly.
        for _ in 0..2 {
            let mut again = feed.watch(Some(11)).unwrap();
            again.next().await.unwrap();
            assert_eq!(again.next().await.unwrap().next, 13);
        }
        let many: Vec<Ino> = (1..=MAX_CHANGES as u64).map(Ino).collect();
        for index in 14..60 {
            apply_entry(&feed, &many, index);
        }
        assert!(feed.ring.lock().bytes <= RING_BYTES);
        let missed = slow.next().await.unwrap();
        assert!(missed.fell_behind && missed.inodes.is_empty() && missed.next > 13 && missed.next < 59, "{missed:?}");
        assert_eq!(slow.next().await.unwrap().next, missed.next + 1);
        // An entry with too many changes.
        apply_entry(&feed, &[many.as_slice(), &[Ino(9)]].concat(), 60);
        let mut last = feed.watch(Some(59)).unwrap();
        last.next().await.unwrap();
        assert_eq!(last.next().await.unwrap(), WatchEvent { next: 60, fell_behind: true, ..WatchEvent::default() });
        // A Raft snapshot was installed.
        feed.ring.lock().is_replaced = true;
        apply_entry(&feed, &[], 90);
        assert_eq!(last.next().await.unwrap(), WatchEvent { next: 90, fell_behind: true, ..WatchEvent::default() });
        feed.close();
        assert_eq!(last.next().await, None);
        assert!(feed.watch(None).is_none());
    }

    #[test]
    fn the_number_of_watchers_is_limited() {
        let feed = ChangeFeed::new();
        let mut watches: Vec<_> = (0..MAX_WATCHERS).map(|_| feed.watch(None).unwrap()).collect();
        assert!(feed.watch(None).is_none());
        watches.pop();
        assert!(feed.watch(None).is_some());
    }
}
