//! Raft snapshot transfer: streams a zone's state as chunks of key-value pairs, in key order.
//!
//! A witness receives only the records that it keeps.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use nexus_kernel::ports::metastore::{Durability, Key, MetaSnapshot, WriteBatch};
use nexus_kernel::{Error, Metastore, Result, Table};
use serde::{Deserialize, Serialize};

use super::witness;
use crate::cluster::raft::log::entry::{decode, encode};

/// The approximate size of a chunk.
const CHUNK_BYTES: usize = 512 << 10;
/// Greater than every key.
const LAST: [u8; 600] = [0xff; 600];

#[derive(Serialize, Deserialize)]
struct Chunk {
    pairs: Vec<(u8, Bytes, Bytes)>,
}

/// The sending side of a Raft snapshot.
pub struct Outgoing {
    state: Arc<dyn MetaSnapshot>,
    /// The table index and key to resume from.
    next: Option<(usize, Vec<u8>)>,
    to_witness: bool,
}

impl Outgoing {
    /// Sends all of `state`.
    pub fn new(state: Arc<dyn MetaSnapshot>) -> Outgoing {
        Outgoing { state, next: Some((0, Vec::new())), to_witness: false }
    }

    /// Sends only the records of `state` that a witness keeps.
    pub(crate) fn to_witness(state: Arc<dyn MetaSnapshot>) -> Outgoing {
        Outgoing { to_witness: true, ..Outgoing::new(state) }
    }

    /// Returns the next encoded chunk, or `None` after the last.
    pub fn piece(&mut self) -> Result<Option<Bytes>> {
        let mut piece = Chunk { pairs: Vec::new() };
        let mut bytes = 0;
        while let Some((place, start)) = self.next.take() {
            let Some(table) = Table::ALL.get(place).copied() else { break };
            if self.to_witness && table != Table::Sys {
                self.next = Some((place + 1, Vec::new()));
                continue;
            }
            let mut resume = None;
            self.state.scan(table, &start, &LAST, &mut |key, value| {
                if self.to_witness && !witness::keeps(table, key) {
                    return ControlFlow::Continue(());
                }
                bytes += key.len() + value.len() + 8;
                piece.pairs.push((table as u8, Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
                if bytes < crate::or_tiny(CHUNK_BYTES, 4 << 10) {
                    return ControlFlow::Continue(());
                }
                resume = Some([key, &[0]].concat());
                ControlFlow::Break(())
            })?;
            match resume {
                Some(key) => {
                    self.next = Some((place, key));
                    break;
                }
                None => self.next = Some((place + 1, Vec::new())),
            }
        }
        if piece.pairs.is_empty() { Ok(None) } else { encode("snapshot", &piece).map(|bytes| Some(bytes.into())) }
    }
}

/// The receiving side of a Raft snapshot.
pub struct Incoming {
    staged: Arc<dyn Metastore>,
    at_witness: bool,
}

impl Incoming {
    /// Receives into an empty metastore.
    pub fn new(staged: Arc<dyn Metastore>) -> Incoming {
        Incoming { staged, at_witness: false }
    }

    /// Receives into an empty metastore, dropping the records that a witness does not keep.
    pub(super) fn at_witness(staged: Arc<dyn Metastore>) -> Incoming {
        Incoming { staged, at_witness: true }
    }

    /// Stores an encoded chunk.
    pub fn take(&mut self, piece: &[u8]) -> Result<()> {
        let Chunk { pairs } = decode("snapshot", piece)?;
        let mut batch = WriteBatch::default();
        for (table, key, value) in pairs {
            let table = Table::ALL.into_iter().find(|known| *known as u8 == table);
            let table =
                table.ok_or_else(|| Error::UnknownVersion("a Raft snapshot contains an unknown table".into()))?;
            batch.writes.push((table, Key::from(&key[..]), Some(value)));
        }
        if self.at_witness {
            witness::retain_kept(&mut batch.writes);
        }
        self.staged.commit(&batch, Durability::Buffered)
    }

    /// Makes the received state durable and returns its metastore.
    pub(crate) fn finish(self) -> Result<Arc<dyn Metastore>> {
        self.staged.commit(&WriteBatch::default(), Durability::Durable)?;
        Ok(self.staged)
    }
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;
    use nexus_drivers::metastore::MemoryMetastore;

    use super::*;

    #[test]
    fn snapshot_transfers_the_whole_state() {
        let from: Arc<dyn Metastore> = Arc::new(MemoryMetastore::new());
        let mut random = Rng::with_seed(9);
        for _ in 0..40 {
            let mut batch = WriteBatch::default();
            for _ in 0..100 {
                let table = Table::ALL[random.usize(..9)];
                let key: Vec<u8> = (0..1 + random.u64(..60)).map(|_| random.u8(..)).collect();
                let value = vec![random.u8(..); random.usize(..2000)];
                batch.writes.push((table, Key::from(&key[..]), Some(value.into())));
            }
            from.commit(&batch, Durability::Buffered).unwrap();
        }
        let to: Arc<dyn Metastore> = Arc::new(MemoryMetastore::new());
        let (mut out, mut into) = (Outgoing::new(from.snapshot().unwrap()), Incoming::new(to));
        let mut pieces = 0;
        while let Some(piece) = out.piece().unwrap() {
            into.take(&piece).unwrap();
            assert!(into.take(&piece[..piece.len() - 1]).is_err());
            pieces += 1;
        }
        assert!(pieces > 3, "{pieces} pieces");
        let to = into.finish().unwrap();
        let digest = |store: &Arc<dyn Metastore>| crate::digest::digest(&*store.snapshot().unwrap()).unwrap();
        assert_eq!(digest(&from), digest(&to));
    }

    #[test]
    fn witness_snapshot_has_only_membership_records() {
        let from: Arc<dyn Metastore> = Arc::new(MemoryMetastore::new());
        let pair = |table, key: &[u8]| (table, Key::from(key), Some(Bytes::from_static(b"x")));
        let writes = vec![
            pair(Table::Inode, b"zone/ca"),
            pair(Table::Dentry, b"12345678name"),
            pair(Table::Sys, b"applied"),
            pair(Table::Sys, b"member/0a"),
            pair(Table::Sys, b"mount/7"),
            pair(Table::Sys, b"zone/ca"),
        ];
        from.commit(&WriteBatch { writes, ..WriteBatch::default() }, Durability::Buffered).unwrap();
        let found = |outgoing: Outgoing, at_witness: bool| {
            let to: Arc<dyn Metastore> = Arc::new(MemoryMetastore::new());
            let mut into = if at_witness { Incoming::at_witness(to) } else { Incoming::new(to) };
            let mut outgoing = outgoing;
            while let Some(piece) = outgoing.piece().unwrap() {
                into.take(&piece).unwrap();
            }
            let state = into.finish().unwrap().snapshot().unwrap();
            let mut found = Vec::new();
            for table in Table::ALL {
                state
                    .scan(table, &[], &LAST, &mut |key, _| {
                        found.push(String::from_utf8_lossy(key).into_owned());
                        ControlFlow::Continue(())
                    })
                    .unwrap();
            }
            found
        };
        let kept = ["applied", "member/0a", "zone/ca"];
        assert_eq!(found(Outgoing::to_witness(from.snapshot().unwrap()), false), kept);
        assert_eq!(found(Outgoing::new(from.snapshot().unwrap()), true), kept);
    }
}
