//! Adapts a [`GroupLog`] to openraft's log storage traits.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use nexus_kernel::{Lsn, Result as KernelResult};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};

use super::types::{
    RaftEntry, RaftLogId, RaftVote, TypeConfig, entry, io_error, log_id, position, raft_entry, raft_vote, vote,
};
use crate::cluster::raft::log::disk_full::DiskFullGate;
use crate::cluster::raft::log::entry::{Entry, Payload};
use crate::cluster::raft::log::group_log::GroupLog;

/// The size at which an AppendEntries request takes no further entry. A request that arrives incomplete is resent in
/// full, and must stay below the 16 MiB message limit.
const MESSAGE_BYTES: usize = 256 << 10;

/// One member's Raft log storage. openraft stops a group on any storage error, so writes wait while the disk is full.
#[derive(Clone)]
pub(crate) struct LogStore {
    log: Arc<GroupLog>,
    disk_full: Arc<DiskFullGate>,
}

impl LogStore {
    /// Wraps `log`. Writes wait at `disk_full` when there is no space.
    pub(crate) fn new(log: Arc<GroupLog>, disk_full: Arc<DiskFullGate>) -> LogStore {
        LogStore { log, disk_full }
    }

    async fn write<T>(&self, write: impl FnMut() -> KernelResult<T>) -> Result<T, io::Error> {
        self.disk_full.retry_async(write).await.map_err(|error| io_error(&error))
    }
}

/// Waits for the result of a WAL sync.
async fn durable(receiver: tokio::sync::oneshot::Receiver<KernelResult<()>>) -> Result<(), io::Error> {
    match receiver.await {
        Ok(done) => done.map_err(|error| io_error(&error)),
        Err(_) => Err(io::Error::other("the WAL is closed")),
    }
}

/// The leading entries that fit into one request, and at least one.
fn message_of(entries: Vec<Entry>) -> impl Iterator<Item = Entry> {
    let mut bytes = 0;
    entries.into_iter().take_while(move |entry| {
        let fits = bytes < MESSAGE_BYTES;
        if let Payload::Proposals(batch) = &entry.payload {
            bytes += batch.len();
        }
        fits
    })
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> Result<Vec<RaftEntry>, io::Error> {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(before) => before.saturating_add(1),
            Bound::Unbounded => self.log.state().purged.map_or(0, |purged| purged.index + 1),
        };
        let end = match range.end_bound() {
            Bound::Included(last) => last.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        let entries = self.log.entries(start..end).into_iter().map(raft_entry);
        entries.collect::<KernelResult<_>>().map_err(|error| io_error(&error))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<RaftEntry>, io::Error> {
        let entries = message_of(self.log.entries(start..end)).map(raft_entry);
        entries.collect::<KernelResult<_>>().map_err(|error| io_error(&error))
    }

    async fn read_vote(&mut self) -> Result<Option<RaftVote>, io::Error> {
        Ok(self.log.state().vote.map(raft_vote))
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let state = self.log.state();
        Ok(LogState { last_purged_log_id: state.purged.map(log_id), last_log_id: state.last.map(log_id) })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, saved: &RaftVote) -> Result<(), io::Error> {
        let saved = vote(saved);
        let saving = || {
            let (sender, receiver) = tokio::sync::oneshot::channel();
            self.log.save_vote(saved, Box::new(move |done| drop(sender.send(done))))?;
            Ok(receiver)
        };
        durable(self.write(saving).await?).await
    }

    async fn save_committed(&mut self, committed: Option<RaftLogId>) -> Result<(), io::Error> {
        match committed {
            Some(committed) => self.write(|| self.log.save_committed(position(&committed))).await,
            None => Ok(()),
        }
    }

    async fn read_committed(&mut self) -> Result<Option<RaftLogId>, io::Error> {
        // This may lag behind the state machine, which includes all purged entries.
        Ok(self.log.state().committed.map(log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<_> = entries.into_iter().map(|theirs| entry(&theirs)).collect();
        let mut last = Lsn(0);
        for entry in &entries {
            last = self.write(|| self.log.add(entry)).await?;
        }
        let flushed = move |done: KernelResult<()>| callback.io_completed(done.map_err(|error| io_error(&error)));
        self.log.flush(last, Box::new(flushed));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<RaftLogId>) -> Result<(), io::Error> {
        let cut = self.write(|| self.log.truncate_after(last.as_ref().map(position))).await?;
        // Sync the truncation. A Raft snapshot may replace the truncated entries and is durable at once, so they would
        // contradict it if they reappeared after a power cut.
        let (sender, receiver) = tokio::sync::oneshot::channel();
        self.log.flush(cut, Box::new(move |done| drop(sender.send(done))));
        durable(receiver).await
    }

    async fn purge(&mut self, upto: RaftLogId) -> Result<(), io::Error> {
        self.write(|| self.log.purge(position(&upto))).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::raft::Position;

    #[test]
    fn a_message_is_bounded_in_bytes_and_never_empty() {
        let taken = |len: usize| {
            let payload = Payload::Proposals(vec![0; len].into());
            message_of(vec![Entry { position: Position { term: 1, index: 1 }, payload }; 256]).count()
        };
        assert_eq!([100, MESSAGE_BYTES / 4, 4 * MESSAGE_BYTES].map(taken), [256, 4, 1]);
    }
}
