//! Deprecated aliases that keep the paths and names of released versions compiling.
//!
//! Each module here is glob-exported from the module of the same name. Renamed items are type aliases where possible,
//! because only those make the compiler warn. Traits, functions, constants and tuple structs are re-exported.

use std::ops::Range;
use std::sync::Weak;

use bytes::Bytes;

use crate::command::{AttrChange, Command, NewKind, ReadSet};
use crate::error::{Error, Result};
use crate::fs::{Attr, Caller, ChangeEvent, InvalidationSink, LockFound, LockRequest, NexusFs};
use crate::ids::{FileId, Ino, ZoneIndex};
use crate::model::Inode;
use crate::ports::lock_sessions::LockSignal;
use crate::util::stream_detector::StreamDetector;

pub(crate) mod root {
    #[deprecated(note = "use `command::ReadSet`")]
    #[doc(hidden)]
    pub type Interest<'a> = crate::command::ReadSet<'a>;
    #[deprecated(note = "use `ids::FileId`")]
    #[doc(hidden)]
    pub use crate::ids::FileId as NodeId;

    #[deprecated(note = "use `ports::write_behind`")]
    #[doc(hidden)]
    pub mod behind {
        pub use crate::ports::write_behind::*;
    }

    // Not marked deprecated: importing the function of the same name would warn.
    #[doc(hidden)]
    pub mod block_on {
        pub use crate::util::block_on::*;
    }

    #[deprecated(note = "use `ports::cache_store`")]
    #[doc(hidden)]
    pub mod cache_store {
        pub use crate::ports::cache_store::*;
    }

    #[deprecated(note = "use `util::checksum`")]
    #[doc(hidden)]
    pub mod checksum {
        pub use crate::util::checksum::*;
    }

    #[deprecated(note = "use `ports::clock`")]
    #[doc(hidden)]
    pub mod clock {
        pub use crate::ports::clock::*;
    }

    #[deprecated(note = "use `ports::content`")]
    #[doc(hidden)]
    pub mod content {
        pub use crate::ports::content::*;
        #[deprecated(note = "use `ports::content::SecurityDomain`")]
        pub type Audience = crate::ports::content::SecurityDomain;
        #[deprecated(note = "use `ports::content::JournaledData`")]
        pub type Image<'a> = crate::ports::content::JournaledData<'a>;
        #[deprecated(note = "use `ports::content::JournalLimits`")]
        pub type ImageLimits = crate::ports::content::JournalLimits;
    }

    #[deprecated(note = "use `query::coverage`")]
    #[doc(hidden)]
    pub mod coverage {
        pub use crate::query::coverage::*;
    }

    #[deprecated(note = "use `ports::direct_zone`")]
    #[doc(hidden)]
    pub mod direct_zone {
        pub use crate::ports::direct_zone::*;
    }

    #[deprecated(note = "use `ports::disk`")]
    #[doc(hidden)]
    pub mod disk {
        pub use crate::ports::disk::*;
    }

    #[deprecated(note = "use `util::failpoint`")]
    #[doc(hidden)]
    pub mod failpoint {
        pub use crate::util::failpoint::*;
    }

    #[deprecated(note = "use `util::interrupt`")]
    #[doc(hidden)]
    pub mod interrupt {
        #[deprecated(note = "use `util::interrupt::is_cancelled`")]
        pub use crate::util::interrupt::is_cancelled as is_given_up;
        #[deprecated(note = "use `util::interrupt::run_detached`")]
        pub use crate::util::interrupt::run_detached as let_go_on;
        #[deprecated(note = "use `util::interrupt::unless_cancelled`")]
        pub use crate::util::interrupt::unless_cancelled as unless_given_up;
        pub use crate::util::interrupt::*;
    }

    #[deprecated(note = "use `ports::lock_sessions`")]
    #[doc(hidden)]
    pub mod locks {
        pub use crate::ports::lock_sessions::*;
    }

    #[deprecated(note = "use `ports::metastore`")]
    #[doc(hidden)]
    pub mod metastore {
        pub use crate::ports::metastore::*;
    }

    #[deprecated(note = "use `model::Name`")]
    #[doc(hidden)]
    pub mod name {
        pub use crate::model::Name;
    }

    #[deprecated(note = "use `ports::object_store`")]
    #[doc(hidden)]
    pub mod object_store {
        pub use crate::ports::object_store::*;
        #[deprecated(note = "use `ports::object_store::StoreStats`")]
        pub type Traffic = crate::ports::object_store::StoreStats;
    }

    #[deprecated(note = "use `query::overlay`")]
    #[doc(hidden)]
    pub mod overlay {
        pub use crate::query::overlay::*;
    }

    #[deprecated(note = "use `util::stream_detector`")]
    #[doc(hidden)]
    pub mod readers {
        pub use crate::util::stream_detector::*;
        #[deprecated(note = "use `util::stream_detector::StreamDetector`")]
        pub type Readers = crate::util::stream_detector::StreamDetector;
        #[deprecated(note = "use `util::stream_detector::MAX_REQUEST_FRAMES`")]
        pub use crate::util::stream_detector::MAX_REQUEST_FRAMES as PIECE;
    }

    #[deprecated(note = "use `ports::record_store`")]
    #[doc(hidden)]
    pub mod record_store {
        pub use crate::ports::record_store::*;
    }

    #[deprecated(note = "use `query::scan`")]
    #[doc(hidden)]
    pub mod scan {
        #[deprecated(note = "use `query::scan::blobs_with_locators`")]
        pub use crate::query::scan::blobs_with_locators as receipts;
        #[deprecated(note = "use `query::scan::is_mounted_in`")]
        pub use crate::query::scan::is_mounted_in as stands_in;
        pub use crate::query::scan::*;
    }

    #[deprecated(note = "use `util::text`")]
    #[doc(hidden)]
    pub mod text {
        pub use crate::util::text::*;
    }

    #[deprecated(note = "use `ports::zone`")]
    #[doc(hidden)]
    pub mod zone {
        pub use crate::ports::zone::*;
    }
}

pub(crate) mod command {
    #[deprecated(note = "use `command::ReadSet`")]
    #[doc(hidden)]
    pub type Interest<'a> = crate::command::ReadSet<'a>;
}

pub(crate) mod fs {
    #[deprecated(note = "use `fs::InvalidationSink`")]
    #[doc(hidden)]
    pub use crate::fs::InvalidationSink as Client;
    #[deprecated(note = "use `fs::ChangeEvent`")]
    #[doc(hidden)]
    pub type Notice<'a> = crate::fs::ChangeEvent<'a>;
    #[deprecated(note = "use `fs::LockRequest`")]
    #[doc(hidden)]
    pub type LockAsk = crate::fs::LockRequest;
}

pub(crate) mod ids {
    #[deprecated(note = "use `ids::FileId`")]
    #[doc(hidden)]
    pub use crate::ids::FileId as NodeId;
}

pub(crate) mod model {
    #[deprecated(note = "use `model::BlobSlice`")]
    #[doc(hidden)]
    pub type Piece = crate::model::BlobSlice;
    #[deprecated(note = "use `model::BlobLocator`")]
    #[doc(hidden)]
    pub type Receipt = crate::model::BlobLocator;
}

impl AttrChange {
    #[deprecated(note = "use `changes_only_ctime`")]
    #[doc(hidden)]
    pub fn spares(&self, inode: &Inode) -> bool {
        self.changes_only_ctime(inode)
    }
}

impl Command {
    #[deprecated(note = "use `is_disjoint_from`")]
    #[doc(hidden)]
    pub fn spares(&self, read_set: ReadSet<'_>) -> bool {
        self.is_disjoint_from(read_set)
    }

    #[deprecated(note = "use `is_maintenance`")]
    #[doc(hidden)]
    pub fn is_upkeep(&self) -> bool {
        self.is_maintenance()
    }
}

impl Error {
    #[deprecated(note = "use `is_indeterminate`")]
    #[doc(hidden)]
    pub fn is_unclear(&self) -> bool {
        self.is_indeterminate()
    }
}

impl LockSignal {
    #[deprecated(note = "use `notify`")]
    #[doc(hidden)]
    pub fn ring(&self) {
        self.notify();
    }
}

impl StreamDetector {
    #[deprecated(note = "use `new`")]
    #[doc(hidden)]
    pub fn none(total: u64) -> StreamDetector {
        Self::new(total)
    }

    #[deprecated(note = "use `set_max_window`")]
    #[doc(hidden)]
    pub fn allow(&mut self, frames: u64) {
        self.set_max_window(frames);
    }

    #[deprecated(note = "use `continue_stream`")]
    #[doc(hidden)]
    pub fn go_on(&mut self, window: u64) {
        self.continue_stream(window);
    }

    #[deprecated(note = "use `retry_later`")]
    #[doc(hidden)]
    pub fn refused(&mut self, range: &Range<u64>) {
        self.retry_later(range);
    }
}

impl NexusFs {
    #[deprecated(note = "use `mknod`")]
    #[doc(hidden)]
    pub fn make(&self, caller: &Caller, parent: FileId, name: &[u8], kind: NewKind, mode: u32) -> Result<Attr> {
        self.mknod(caller, parent, name, kind, mode)
    }

    #[deprecated(note = "use `test_lock`")]
    #[doc(hidden)]
    pub fn lock_in_way(&self, file: FileId, request: &LockRequest) -> Result<Option<LockFound>> {
        self.test_lock(file, request)
    }

    #[deprecated(note = "use `check_writeback_errors`")]
    #[doc(hidden)]
    pub fn check_undone(&self, file: FileId, handle: u64) -> Result<()> {
        self.check_writeback_errors(file, handle)
    }

    #[deprecated(note = "use `record_writeback_errors`")]
    #[doc(hidden)]
    pub fn changes_undone(&self, index: ZoneIndex, inodes: &[Ino]) {
        self.record_writeback_errors(index, inodes);
    }

    #[deprecated(note = "use `add_invalidation_sink`")]
    #[doc(hidden)]
    pub fn add_client(&self, sink: Weak<dyn InvalidationSink>) {
        self.add_invalidation_sink(sink);
    }

    #[deprecated(note = "use `notify_change`")]
    #[doc(hidden)]
    pub fn noticed(&self, index: ZoneIndex, event: &ChangeEvent<'_>) {
        self.notify_change(index, event);
    }

    #[deprecated(note = "use `invalidate_zone`")]
    #[doc(hidden)]
    pub fn replaced(&self, index: ZoneIndex) {
        self.invalidate_zone(index);
    }

    #[deprecated(note = "use `pending_upload_bytes`")]
    #[doc(hidden)]
    pub fn bytes_only_here(&self, file: FileId) -> Result<u64> {
        self.pending_upload_bytes(file)
    }

    #[deprecated(note = "use `parent_and_name`")]
    #[doc(hidden)]
    pub fn place_of(&self, dir: FileId) -> Result<(FileId, Bytes)> {
        self.parent_and_name(dir)
    }
}
