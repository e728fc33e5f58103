//! Tests of backing up and restoring a changing metastore.

use std::sync::Arc;

use bytes::Bytes;
use fastrand::Rng;
use nexus_drivers::metastore::MemoryMetastore;
use nexus_kernel::model::keys;
use nexus_kernel::ports::metastore::{Durability, Key, WriteBatch};
use nexus_kernel::ports::zone::APPLIED_KEY;
use nexus_kernel::{Metastore, Table, Timestamp};

use super::{Changes, Header, Recorder, apply, read_header, verify, write};

fn pairs(metastore: &dyn Metastore) -> Vec<(Table, Vec<u8>, Vec<u8>)> {
    let (state, mut found) = (metastore.snapshot().unwrap(), Vec::new());
    for table in Table::ALL {
        let visit = &mut |key: &[u8], value: &[u8]| {
            found.push((table, key.to_vec(), value.to_vec()));
            std::ops::ControlFlow::Continue(())
        };
        state.scan(table, &[], &[0xff; 9], visit).unwrap();
    }
    found.retain(|(table, key, _)| (*table, key.as_slice()) != (Table::Sys, &keys::sys(APPLIED_KEY)));
    found
}

fn change(metastore: &dyn Metastore, random: &mut Rng) {
    let mut batch = WriteBatch::default();
    for _ in 0..random.u64(..200) {
        let table = Table::ALL[random.usize(..9)];
        let key = Key::from(&random.u64(..3000).to_be_bytes());
        let value = Bytes::from(random.u64(..).to_be_bytes().repeat(random.usize(..20)));
        batch.writes.push((table, key, (random.u64(..3) > 0).then_some(value)));
    }
    batch.writes.push((Table::Sys, keys::sys(APPLIED_KEY), Some(Bytes::from_static(b"here"))));
    metastore.commit(&batch, Durability::Buffered).unwrap();
}

fn take(recorder: &Recorder, base: Option<u64>) -> Vec<u8> {
    let (changes, state) = recorder.take().unwrap();
    let header = Header { base, taken: Timestamp { sec: 5, nsec: 0 }, ..Header::default() };
    let mut out = Vec::new();
    write(&mut out, &header, &changes, &*state).unwrap();
    out
}

#[test]
fn each_backup_restores_its_state() {
    let mut random = Rng::with_seed(11);
    let recorder = Recorder::new(Arc::new(MemoryMetastore::new()), Changes::all());
    let restored = MemoryMetastore::new();
    for round in 0..30 {
        for _ in 0..random.u64(..4) {
            change(&recorder, &mut random);
        }
        let backup = take(&recorder, (round > 0).then_some(round));
        assert_eq!(read_header(&mut backup.as_slice()).unwrap().base, (round > 0).then_some(round));
        apply(&mut backup.as_slice(), &restored).unwrap();
        assert_eq!(pairs(&restored), pairs(&recorder), "round {round}");
    }
    assert!(recorder.changes().is_empty());
}

#[test]
fn next_backup_includes_the_changes_of_a_failed_one() {
    let mut random = Rng::with_seed(12);
    let recorder = Recorder::new(Arc::new(MemoryMetastore::new()), Changes::all());
    change(&recorder, &mut random);
    let restored = MemoryMetastore::new();
    apply(&mut take(&recorder, None).as_slice(), &restored).unwrap();
    change(&recorder, &mut random);
    let (changes, _) = recorder.take().unwrap();
    change(&recorder, &mut random);
    recorder.put_back(changes);
    apply(&mut take(&recorder, Some(1)).as_slice(), &restored).unwrap();
    assert_eq!(pairs(&restored), pairs(&recorder));
}

#[test]
fn damage_is_noticed() {
    let mut random = Rng::with_seed(13);
    let recorder = Recorder::new(Arc::new(MemoryMetastore::new()), Changes::all());
    change(&recorder, &mut random);
    let backup = take(&recorder, None);
    verify(&mut backup.as_slice()).unwrap();
    for at in (0..backup.len()).step_by(1 + backup.len() / 500) {
        let mut flipped = backup.clone();
        flipped[at] ^= 1 << random.u64(..8);
        assert!(apply(&mut flipped.as_slice(), &MemoryMetastore::new()).is_err(), "byte {at}");
        assert!(verify(&mut flipped.as_slice()).is_err(), "byte {at}");
        assert!(apply(&mut &backup[..at], &MemoryMetastore::new()).is_err(), "cut at {at}");
    }
}
