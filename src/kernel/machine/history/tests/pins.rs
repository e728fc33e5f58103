//! Tests that pins keep exactly the bytes of snapshots, wherever compaction moves them.

use fastrand::Rng;

use super::*;
use crate::command::{AttrChange, Relocation};
use crate::ids::{BlobId, StoreId};
use crate::machine::extents;
use crate::model::BlobSlice;
use crate::query::history::{pinned_blobs, pins_in};
use crate::query::scan::{blob_extents, zone_blobs};

/// Blobs in which every written byte is a different number.
#[derive(Default)]
struct Blobs {
    content: BTreeMap<BlobId, Vec<u32>>,
    created: u64,
    written: u32,
}

impl Blobs {
    fn add(&mut self, bytes: Vec<u32>) -> BlobSlice {
        self.created += 1;
        let slice = BlobSlice { len: bytes.len() as u64, blob: BlobId(self.created), blob_offset: 0, crc: 0 };
        self.content.insert(slice.blob, bytes);
        slice
    }

    fn write(&mut self, zone: &dyn Zone, ino: Ino, offset: u64, len: u32) {
        self.written += len;
        let pieces = [self.add((self.written - len + 1..=self.written).collect())].into_iter().collect();
        zone.propose(&Command::Write {
            ino,
            offset,
            pieces,
            store: StoreId(0),
            kill_privileges: false,
            now: zone.now(),
        })
        .unwrap();
    }

    fn read(&self, state: &dyn MetaRead, ino: Ino) -> Vec<u32> {
        let mut bytes = Vec::new();
        for (offset, extent) in extents(state, ino, 0, u64::MAX, usize::MAX).unwrap() {
            bytes.resize(offset as usize, 0);
            for part in state.locate(extent).unwrap() {
                bytes.extend(&self.content[&part.blob][part.blob_offset as usize..][..part.len as usize]);
            }
        }
        bytes
    }

    /// Moves what is live in a blob to a copy, a few extents per command.
    fn compact(&mut self, zone: &dyn Zone, from: BlobId) {
        let copy = self.add([&[0; 3][..], &self.content[&from]].concat());
        for some in blob_extents(zone, from, usize::MAX).unwrap().0.chunks(3) {
            let moves = some.iter().map(|extent| {
                let to = BlobSlice { len: extent.len, blob_offset: extent.blob_offset + 3, ..copy };
                Relocation { ino: extent.ino, offset: extent.offset, from_offset: extent.blob_offset, to }
            });
            zone.propose(&Command::Relocate { from, store: StoreId(0), moves: moves.collect() }).unwrap();
        }
        assert_eq!(zone_blobs(zone).unwrap()[&from].live, 0, "one pass moves files and pins alike");
    }

    fn drop_dead(&mut self, zone: &dyn Zone) {
        for (blob, record) in zone_blobs(zone).unwrap().into_iter().filter(|(_, record)| record.live == 0) {
            zone.propose(&Command::SealBlob { blob, len: record.len }).unwrap();
            zone.propose(&Command::DropBlob { blob }).unwrap();
        }
        let known = zone_blobs(zone).unwrap();
        self.content.retain(|blob, _| known.contains_key(blob));
    }
}

#[test]
fn snapshots_keep_their_content_through_compaction_and_release_it_at_the_end() {
    for seed in 0..6 {
        let (zone, mut blobs, mut rng) = (new_zone(), Blobs::default(), Rng::with_seed(seed));
        let files = ["a", "b", "c"].map(|name| create(&zone, Ino::ROOT, name, NewKind::Regular));
        let truncate = |ino, size| {
            let change = AttrChange { size: Some(size), ..AttrChange::default() };
            zone.propose(&Command::SetAttr { ino, change, now: zone.now() }).unwrap();
        };
        let mut snapshots = Vec::new();
        for step in 0..200 {
            let (file, other) = (files[rng.usize(..3)], files[rng.usize(..3)]);
            match rng.u8(..12) {
                0..4 => blobs.write(&zone, file, rng.u64(..60), rng.u32(1..40)),
                4 => truncate(file, rng.u64(..80)),
                5 if file != other => {
                    let (from_offset, to_offset, len, now) = (rng.u64(..40), rng.u64(..40), rng.u64(1..40), zone.now());
                    zone.propose(&Command::Clone {
                        from: other,
                        from_offset,
                        to: file,
                        to_offset,
                        len,
                        kill_privileges: false,
                        now,
                    })
                    .unwrap();
                }
                6 => {
                    let content = files.map(|ino| read(&zone, |live| Ok(blobs.read(live, ino))).unwrap());
                    snapshots.push((take(&zone, Ino::ROOT, &format!("s{step}")).unwrap(), content));
                    run(&zone, HistoryOp::IndexNames { budget: 10 }).unwrap();
                }
                7 if snapshots.len() > 2 => {
                    let (id, _) = snapshots.remove(rng.usize(..snapshots.len()));
                    run(&zone, HistoryOp::RemoveSnapshot { id, force: false }).unwrap();
                    prune(&zone);
                }
                _ => rng.choice(blobs.content.keys().copied()).into_iter().for_each(|blob| blobs.compact(&zone, blob)),
            }
            blobs.drop_dead(&zone);
            let pinned = read(&zone, pinned_blobs).unwrap();
            for blob in blobs.content.keys() {
                assert!(
                    read(&zone, |live| pins_in(live, *blob)).unwrap().iter().all(|(at, _)| pinned.contains(&at.blob))
                );
            }
            for (id, content) in &snapshots {
                let found =
                    files.map(|ino| read(&zone, |live| Ok(blobs.read(&SnapshotView::open(live, *id)?, ino))).unwrap());
                assert_eq!(found, *content, "seed {seed}, step {step}, snapshot {id}");
            }
        }
        files.into_iter().for_each(|ino| truncate(ino, 0));
        for (id, _) in snapshots {
            run(&zone, HistoryOp::RemoveSnapshot { id, force: false }).unwrap();
        }
        prune(&zone);
        blobs.drop_dead(&zone);
        let left = (
            blobs.content.len(),
            count(&zone, PIN),
            count(&zone, history_keys::PIN_REF),
            zone.usage().unwrap().allocated,
        );
        assert_eq!(left, (0, 0, 0, 0), "seed {seed}");
    }
}
