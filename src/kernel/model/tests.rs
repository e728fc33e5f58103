//! Property tests of the model's encodings and parsers.

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::ids::{BlobId, FileId, Ino, StoreId, ZoneIndex};

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn parsers_never_panic(tail in vec(any::<u8>(), 0..100)) {
        let value = [&[codec::VALUE_FORMAT][..], &tail].concat();
        let _ = decode::<Inode>("inode", &value);
        let _ = decode::<FileLocks>("locks", &value);
        let _ = Dentry::decode(&Bytes::from(value));
        let _ = Acl::parse(&[&[2, 0, 0, 0][..], &tail].concat());
        let _ = keys::parse_pair(&tail);
    }

    /// The longer names exceed the encoder's stack buffer.
    #[test]
    fn dentries_round_trip(ino: u64, name in vec(any::<u8>(), 1..=Name::MAX_BYTES)) {
        let dentry = Dentry { ino: Ino(ino), kind: FileKind::Regular, name: name.into() };
        prop_assert_eq!(Dentry::decode(&encode(&dentry).unwrap()), Ok(dentry));
    }

    #[test]
    fn keys_round_trip_and_sort_numerically(a in (0..3u64, any::<u64>()), b in (0..3u64, any::<u64>())) {
        let (key_a, key_b) = (keys::pair(a.0, a.1), keys::pair(b.0, b.1));
        prop_assert_eq!(keys::parse_pair(&key_a), Ok(a));
        prop_assert_eq!(key_a.cmp(&key_b), a.cmp(&b));
        let (start, end) = keys::prefix(a.0);
        prop_assert_eq!((start..end).contains(&key_b), a.0 == b.0);
    }

    #[test]
    fn packed_ids_round_trip(zone: u16, ino in 0..=Ino::MAX.0, writer in 0..1u32 << 24, store: u8, counter: u32) {
        let file = FileId::new(ZoneIndex(zone), Ino(ino));
        prop_assert_eq!((file.zone(), file.ino()), (ZoneIndex(zone), Ino(ino)));
        let (store, counter) = (StoreId(store.into()), u64::from(counter));
        let blob = BlobId::in_store(writer, store, counter);
        prop_assert_eq!((blob.origin(), blob.store()), ((writer, counter), store));
    }
}
