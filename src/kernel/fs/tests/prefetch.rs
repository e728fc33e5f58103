//! Tests of prefetching for a file that spans many blobs.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use super::*;
use crate::ids::{BlobId, ZoneIndex};
use crate::model::Extent;

const FRAME: u64 = 64 << 10;
const FRAMES: u64 = 64;

/// Returns a file whose data is in a remote store.
fn remote_file() -> (Rig, FileId) {
    let rig = Rig::plain();
    let file = rig.file(ROOT, "f");
    rig.write(file, 0, &pattern(1, (FRAMES * FRAME) as usize));
    rig.content.fetched.store(true, Ordering::SeqCst);
    (rig, file)
}

/// Reads a frame. Returns the requests for its own extents, which it removes from the record of prefetches.
fn read(rig: &Rig, file: FileId, frame: u64) -> usize {
    let earlier = rig.content.wanted.lock().len();
    assert_eq!(
        rig.read(file, frame * FRAME, FRAME as usize),
        pattern(1, ((frame + 1) * FRAME) as usize)[(frame * FRAME) as usize..]
    );
    let frame_of = |blob: BlobId, offset: u64| ((blob.0 - 1) * TestContent::BLOB_BYTES as u64 + offset) / FRAME;
    rig.content.wanted.lock().extract_if(earlier.., |(blob, range)| frame_of(*blob, range.start) == frame).count()
}

/// Returns the frames that were prefetched completely, and the total bytes prefetched.
fn wanted(rig: &Rig, file: FileId) -> (BTreeSet<u64>, u64) {
    let mut extents: Vec<(u64, Extent)> = Vec::new();
    rig.fs
        .router()
        .zone(ZoneIndex(0))
        .unwrap()
        .read(&mut |state| {
            extents = crate::machine::extents(state, file.ino(), 0, u64::MAX, usize::MAX)?;
            Ok(())
        })
        .unwrap();
    let wanted = rig.content.wanted.lock();
    let mut bytes = vec![0_u64; FRAMES as usize];
    for (blob, range) in wanted.iter() {
        for (offset, extent) in extents.iter().filter(|(_, extent)| extent.blob == *blob) {
            let (start, end) = (range.start.max(extent.blob_offset), range.end.min(extent.blob_offset + extent.len));
            for at in start..end.max(start) {
                bytes[((offset + at - extent.blob_offset) / FRAME) as usize] += 1;
            }
        }
    }
    let whole = (0..FRAMES).filter(|frame| bytes[*frame as usize] >= FRAME).collect();
    (whole, bytes.iter().sum())
}

#[test]
fn the_extents_of_one_read_are_requested_together() {
    let (rig, file) = remote_file();
    assert_eq!(read(&rig, file, 0), (FRAME as usize).div_ceil(TestContent::BLOB_BYTES));
}

#[test]
fn sequential_reads_are_prefetched_across_blobs() {
    let (rig, file) = remote_file();
    for frame in 0..FRAMES {
        read(&rig, file, frame);
    }
    let (frames, bytes) = wanted(&rig, file);
    assert_eq!(frames, (2..FRAMES).collect());
    assert_eq!(bytes, (FRAMES - 2) * FRAME, "nothing is prefetched twice");
}

#[test]
fn backward_reads_are_prefetched_across_blobs() {
    let (rig, file) = remote_file();
    for frame in (0..FRAMES).rev() {
        read(&rig, file, frame);
    }
    assert_eq!(wanted(&rig, file).0, (0..FRAMES - 3).collect());
}

#[test]
fn strided_reads_prefetch_only_their_strides() {
    let (rig, file) = remote_file();
    for frame in (0..FRAMES).step_by(4) {
        read(&rig, file, frame);
    }
    let (frames, bytes) = wanted(&rig, file);
    assert!(frames.iter().all(|frame| frame % 4 == 0), "{frames:?}");
    assert_eq!((frames.len() as u64, bytes), (FRAMES / 4 - 4, (FRAMES / 4 - 4) * FRAME));
}

#[test]
fn random_reads_and_local_content_prefetch_nothing() {
    let (rig, file) = remote_file();
    for frame in [5, 60, 17, 30, 2, 44, 9, 51] {
        read(&rig, file, frame);
    }
    assert_eq!(wanted(&rig, file).1, 0);
    rig.content.fetched.store(false, Ordering::SeqCst);
    for frame in 0..FRAMES {
        read(&rig, file, frame);
    }
    assert_eq!(wanted(&rig, file).1, 0);
}

#[test]
fn rejected_prefetches_are_retried() {
    let (rig, file) = remote_file();
    rig.content.prefetch_limit.store(4 * FRAME, Ordering::SeqCst);
    for frame in 0..FRAMES / 2 {
        read(&rig, file, frame);
        assert!(wanted(&rig, file).1 <= 4 * FRAME);
    }
    rig.content.prefetch_limit.store(u64::MAX, Ordering::SeqCst);
    for frame in FRAMES / 2..FRAMES {
        read(&rig, file, frame);
    }
    let frames = wanted(&rig, file).0;
    assert!((FRAMES / 2 + 2..FRAMES).all(|frame| frames.contains(&frame)), "{frames:?}");
}
