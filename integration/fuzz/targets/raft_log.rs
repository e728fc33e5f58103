//! The replay of a Raft log from its WAL records. A log that opens has no gaps.
//!
//! The input is a series of records, each after one byte with its length.

use std::sync::Arc;

use nexus_drivers::disk::SimDisk;
use nexus_kernel::Result;
use nexus_zone::cluster::raft::{Flusher, GroupLog};
use nexus_zone::{SpaceClass, Wal};

use super::raft_entry::{VOTE, entries};
use super::wal::{self, ZONE};

pub(crate) fn open(wal: Arc<Wal>) -> Result<GroupLog> {
    GroupLog::open(Flusher::start(wal).unwrap(), ZONE)
}

/// Mutations seldom lengthen a varint to its full size, so one log starts with large indexes.
pub fn seeds() -> Vec<Vec<u8>> {
    vec![seed(0), seed(u64::MAX - 10)]
}

fn seed(first: u64) -> Vec<u8> {
    let wal = wal::open(&SimDisk::new()).unwrap();
    let (log, entries, mut input) = (open(wal.clone()).unwrap(), entries(first), Vec::new());
    log.save_vote(VOTE, Box::new(drop)).unwrap();
    log.append(entries.clone(), Box::new(drop)).unwrap();
    log.save_committed(entries[0].position).unwrap();
    log.truncate_after(Some(entries[1].position)).unwrap();
    log.purge(entries[0].position).unwrap();
    drop(log);
    let collect = &mut |_, record: &[u8]| {
        input.push(u8::try_from(record.len()).unwrap());
        input.extend(record);
        Ok(())
    };
    wal.replay_group(ZONE, collect).unwrap();
    input
}

pub fn run(mut input: &[u8]) -> bool {
    let wal = wal::open(&SimDisk::new()).unwrap();
    while let Some(&len @ 1..) = input.split_off_first()
        && let Some(record) = input.split_off(..usize::from(len))
    {
        wal.append_group(ZONE, SpaceClass::Normal, record).unwrap();
    }
    let Ok(log) = open(wal) else { return false };
    assert!(log.entries(0..u64::MAX).is_sorted_by(|a, b| a.position.index + 1 == b.position.index));
    true
}
