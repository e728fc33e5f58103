//! Identifier newtypes, so that one kind of id cannot be passed as another.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Declares a newtype over an unsigned integer.
macro_rules! id {
    ($(#[$doc:meta])* $name:ident($int:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
        pub struct $name(pub $int);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }
    };
}

id!(
    /// An inode number within a zone. The root is 1, and numbers are never reused.
    Ino(u64)
);
id!(
    /// A zone's index in this node's router; 0 is the root zone. It differs between nodes.
    ZoneIndex(u16)
);
id!(
    /// The id of a blob: 24 bits of writer id, 8 bits of store id and 32 bits of that writer's counter, from high to
    /// low. Zero means "no blob" and marks an extent of reserved zeros.
    BlobId(u64)
);
id!(
    /// A log sequence number: the position of a record in a node's WAL, starting at 1.
    Lsn(u64)
);
id!(
    /// The id of one of a volume's object stores; 0 is the store that the volume was created with.
    StoreId(u16)
);
id!(
    /// The id of a file on this node: the zone index in the high 16 bits and the inode number in the low 48.
    FileId(u64)
);
id!(
    /// The id of a snapshot within a zone or branch, which is also the epoch that it began. Ids rise and are never reused.
    SnapshotId(u64)
);
id!(
    /// The random id of a branch.
    BranchId(u64)
);

impl Ino {
    /// The root directory of every zone.
    pub const ROOT: Ino = Ino(1);
    /// The largest inode number that fits in a [`FileId`].
    pub const MAX: Ino = Ino((1 << 48) - 1);
}

impl StoreId {
    /// The largest store id that fits in a [`BlobId`].
    pub const MAX: StoreId = StoreId(255);
}

impl BlobId {
    /// Marks extents that are reserved but hold no data.
    pub const NONE: BlobId = BlobId(0);
    /// Marks extents whose data is lost. Reading them fails.
    pub const LOST: BlobId = BlobId(u64::MAX);
    /// The highest id that file data never uses, because no writer has id 0. Objects up to this id hold the volume's
    /// metadata backups.
    pub const BEFORE_CONTENT: BlobId = BlobId((1 << (Self::COUNTER_BITS + 8)) - 1);
    /// The width of the per-writer counter.
    pub const COUNTER_BITS: u32 = 32;

    /// Returns the id of blob number `counter` of `writer` in the volume's first store.
    pub fn new(writer: u32, counter: u64) -> BlobId {
        BlobId::in_store(writer, StoreId(0), counter)
    }

    /// Returns the id of blob number `counter` of `writer` in `store`, which must not exceed [`StoreId::MAX`].
    pub fn in_store(writer: u32, store: StoreId, counter: u64) -> BlobId {
        let counter = counter & ((1 << Self::COUNTER_BITS) - 1);
        let store = u64::from(store.0.min(StoreId::MAX.0)) << Self::COUNTER_BITS;
        BlobId((u64::from(writer) << (Self::COUNTER_BITS + 8)) | store | counter)
    }

    /// Returns the store that holds the blob, or that will hold it once it is sealed.
    pub fn store(self) -> StoreId {
        StoreId(((self.0 >> Self::COUNTER_BITS) & 0xff) as u16)
    }

    /// Returns the writer id and the counter.
    pub fn origin(self) -> (u32, u64) {
        ((self.0 >> (Self::COUNTER_BITS + 8)) as u32, self.0 & ((1 << Self::COUNTER_BITS) - 1))
    }

    /// Returns the ids of the objects in a zone's store, which counts as the writer `writer`. They lie in the upper half
    /// of the last store's counter, which no node reaches.
    pub fn zone_objects(writer: u32) -> std::ops::Range<BlobId> {
        let first = BlobId::in_store(writer, StoreId::MAX, 1 << (Self::COUNTER_BITS - 1));
        first..BlobId::in_store(writer, StoreId::MAX, u64::MAX)
    }

    /// Returns whether the blob is an object in a zone's store, and so belongs to no node.
    pub fn is_zone_object(self) -> bool {
        BlobId::zone_objects(self.origin().0).contains(&self)
    }

    /// Returns whether this is a real blob, as opposed to [`BlobId::NONE`] or [`BlobId::LOST`].
    pub fn is_some(self) -> bool {
        self != Self::NONE && self != Self::LOST
    }
}

impl FileId {
    /// The root directory of the root zone. Equal to FUSE's root node id.
    pub const ROOT: FileId = FileId(1);

    /// Returns the id of inode `ino` in the zone at index `zone`.
    pub fn new(zone: ZoneIndex, ino: Ino) -> FileId {
        FileId((u64::from(zone.0) << 48) | (ino.0 & Ino::MAX.0))
    }

    /// Returns the index of the file's zone.
    pub fn zone(self) -> ZoneIndex {
        ZoneIndex((self.0 >> 48) as u16)
    }

    /// Returns the inode number within the zone.
    pub fn ino(self) -> Ino {
        Ino(self.0 & Ino::MAX.0)
    }
}
