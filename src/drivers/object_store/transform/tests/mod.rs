//! Tests of compression and encryption over an in-memory store whose objects can be inspected and modified.

mod table_cache;

use nexus_kernel::block_on;
use nexus_kernel::conformance::object_store::{LocalFile, Memory, run};

use super::*;
use crate::object_store::MemoryStore;

fn ring(names: &[u8]) -> KeyRing {
    let lines: String = names.iter().map(|byte| format!("k{byte}:{}\n", format!("{byte:02x}").repeat(32))).collect();
    KeyRing::parse(&lines).unwrap()
}

struct Rig {
    inner: Arc<MemoryStore>,
    dir: tempfile::TempDir,
}

impl Rig {
    fn new() -> Rig {
        Rig { inner: Arc::new(MemoryStore::new()), dir: tempfile::tempdir().unwrap() }
    }

    fn open(&self, compression: Compression, keys: Option<KeyRing>) -> TransformStore {
        TransformStore::new(self.inner.clone(), compression, keys, self.dir.path()).unwrap()
    }

    /// The only object in the inner store.
    fn object(&self) -> (BlobId, Vec<u8>) {
        let listed = block_on(self.inner.list(BlobId::NONE, 10)).unwrap();
        assert_eq!(listed.len(), 1);
        let id = listed[0].id;
        (id, block_on(self.inner.get(id, 0..listed[0].len.unwrap())).unwrap().to_vec())
    }

    fn replace(&self, id: BlobId, bytes: Vec<u8>) {
        block_on(self.inner.delete(id)).unwrap();
        block_on(self.inner.put(id, &mut Memory::new(bytes))).unwrap();
    }
}

fn codings() -> Vec<(Compression, Option<KeyRing>)> {
    let mut all = Vec::new();
    for compression in [Compression::None, Compression::Lz4, Compression::Zstd(3)] {
        all.push((compression, None));
        all.push((compression, Some(ring(&[7]))));
    }
    all
}

/// Bytes some of which compress well.
fn content(len: usize, seed: u64) -> Vec<u8> {
    let mut random = fastrand::Rng::with_seed(seed);
    (0..len).map(|i| if (i >> 16) % 2 == 0 { (i / 100) as u8 } else { random.u8(..) }).collect()
}

#[test]
fn every_codec_conforms() {
    for (compression, keys) in codings() {
        let dir = tempfile::tempdir().unwrap();
        let open = || {
            let inner = Arc::new(MemoryStore::new());
            TransformStore::new(inner, compression, keys.clone(), dir.path()).unwrap()
        };
        run(&open(), dir.path());
        // The source's file is not moved, because the stored bytes differ from it.
        let path = dir.path().join("source");
        std::fs::write(&path, content(100_000, 1)).unwrap();
        block_on(open().put(BlobId::new(1, 1), &mut LocalFile::new(&path))).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), content(100_000, 1));
    }
}

#[test]
fn every_range_is_readable_after_reopening() {
    for (compression, keys) in codings() {
        let rig = Rig::new();
        let bytes = content(300_000, 3);
        let id = BlobId::new(5, 9);
        block_on(rig.open(compression, keys.clone()).put(id, &mut Memory::new(bytes.clone()))).unwrap();
        let store = rig.open(compression, keys.clone());
        let mut random = fastrand::Rng::with_seed(11);
        for _ in 0..200 {
            let start = random.usize(..bytes.len());
            let end = (start + random.usize(..150_000)).min(bytes.len());
            let read = block_on(store.get(id, start as u64..end as u64)).unwrap();
            assert!(read == bytes[start..end], "{compression:?}, {start}..{end}");
        }
        assert_eq!(block_on(store.head(id)).unwrap().len, 300_000);
        if compression != Compression::None {
            assert!(rig.object().1.len() < 250_000, "{compression:?} did not compress");
        }
        // It is readable whatever the compression for new objects is.
        let other = rig.open(Compression::None, keys.clone());
        assert!(block_on(other.get(id, 0..300_000)).unwrap() == bytes);
    }
}

#[test]
fn tampering_is_detected() {
    for (compression, keys) in codings() {
        let encrypted = keys.is_some();
        let rig = Rig::new();
        let bytes = content(500, 3);
        let id = BlobId::new(5, 9);
        block_on(rig.open(compression, keys.clone()).put(id, &mut Memory::new(bytes.clone()))).unwrap();
        let (name, object) = rig.object();
        for at in 0..object.len() {
            let mut changed = object.clone();
            changed[at] ^= 0x10;
            rig.replace(name, changed);
            let read = block_on(rig.open(compression, keys.clone()).get(id, 0..500));
            match read {
                Err(Error::Corrupt(_)) => {}
                // Without encryption, frames are verified by checksums in a higher layer.
                _ if !encrypted && at < object.len() - FOOTER => {}
                other => panic!("{compression:?}, byte {at} of {}: {other:?}", object.len()),
            }
        }
        for cut in 0..object.len() {
            rig.replace(name, object[..cut].to_vec());
            let read = block_on(rig.open(compression, keys.clone()).get(id, 0..500));
            assert!(read.is_err(), "cut at {cut}");
        }
        rig.replace(name, object);
        assert_eq!(block_on(rig.open(compression, keys.clone()).get(id, 0..500)).unwrap(), bytes);
    }
}

#[test]
fn frames_and_objects_cannot_be_swapped() {
    let rig = Rig::new();
    let store = rig.open(Compression::None, Some(ring(&[7])));
    let id = BlobId::new(5, 9);
    block_on(store.put(id, &mut Memory::new(content(3 * FRAME as usize, 3)))).unwrap();
    let (name, object) = rig.object();
    let frame = FRAME as usize + format::TAG;
    let swapped = [&object[frame..2 * frame], &object[..frame], &object[2 * frame..]].concat();
    rig.replace(name, swapped);
    assert!(matches!(block_on(store.get(id, 0..10)), Err(Error::Corrupt(_))));
    // An object is rejected under another blob's name.
    let other = BlobId::new(5, 10);
    block_on(rig.inner.put(store.inner_id(other), &mut Memory::new(object))).unwrap();
    assert!(matches!(block_on(store.get(other, 0..10)), Err(Error::Corrupt(_))));
}

#[test]
fn keys_can_be_rotated_and_a_missing_key_is_reported() {
    let rig = Rig::new();
    let (first, second) = (BlobId::new(5, 1), BlobId::new(5, 2));
    let put = |keys: &[u8], id| {
        block_on(rig.open(Compression::Lz4, Some(ring(keys))).put(id, &mut Memory::new(content(1000, 1)))).unwrap();
    };
    put(&[1], first);
    put(&[2, 1], second);
    let store = rig.open(Compression::Lz4, Some(ring(&[2, 1])));
    for id in [first, second] {
        assert_eq!(block_on(store.get(id, 0..1000)).unwrap(), content(1000, 1));
    }
    let listed: Vec<BlobId> = block_on(store.list(BlobId::NONE, 10)).unwrap().iter().map(|line| line.id).collect();
    assert_eq!(listed, [first, second]);
    // The older key alone cannot read what the newer one encrypted, and the error says so.
    match block_on(rig.open(Compression::Lz4, Some(ring(&[1]))).get(second, 0..1000)) {
        Err(Error::Corrupt(text)) => assert!(text.contains("not in the key ring"), "{text}"),
        other => panic!("{other:?}"),
    }
    assert_ne!(ring(&[2]).names_id(), ring(&[1]).names_id());
    assert_eq!(ring(&[2, 1]).names_id(), ring(&[1]).names_id());
}

#[test]
fn names_and_content_are_encrypted() {
    let rig = Rig::new();
    let id = BlobId::new(5, 1);
    let text = b"a sentence that must not be seen ".repeat(100);
    block_on(rig.open(Compression::None, Some(ring(&[1]))).put(id, &mut Memory::new(text))).unwrap();
    let (name, object) = rig.object();
    assert_ne!(name, id);
    assert!(!object.windows(8).any(|window| window == b"sentence"));
    // An encrypted object is unreadable without a key, and a plain one is rejected with a key.
    assert!(block_on(rig.open(Compression::None, None).get(name, 0..10)).is_err());
    let plain = Rig::new();
    block_on(plain.open(Compression::None, None).put(id, &mut Memory::new(vec![1; 100]))).unwrap();
    let (_, object) = plain.object();
    let keyed = plain.open(Compression::None, Some(ring(&[1])));
    block_on(plain.inner.put(keyed.inner_id(id), &mut Memory::new(object))).unwrap();
    assert!(matches!(block_on(keyed.get(id, 0..10)), Err(Error::Corrupt(_))));
}
