//! What a run has found and left at each path, and the content of those versions.

mod copies;
mod entries;
mod journal;
mod reftable;
mod store;
mod superseded;
mod version;

pub(crate) use copies::{SHARED_MODE, is_shared};
pub use entries::Span;
pub(crate) use entries::{Entry, Interval, Move, Pin, Record, Remainder, Renamed};
pub(crate) use journal::{Journal, MAX_TOUCHED, Touched};
pub use store::{Budget, evict_build_output};
pub(crate) use store::{LARGE_BYTES, Room, Store};
pub use superseded::{evict_superseded, superseded_bytes};
pub(crate) use version::{Blob, own_blob};
pub use version::{Content, Stored, Version};
