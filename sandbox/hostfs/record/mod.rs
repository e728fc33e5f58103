//! What a run has found and left at each path, and the content of those versions.

mod copies;
mod entries;
mod journal;
mod reftable;
mod store;
mod superseded;
mod version;

pub use copies::{SHARED_MODE, is_shared};
pub use entries::{Entry, Interval, Move, Pin, Record, Remainder, Renamed, Span};
pub use journal::{Journal, MAX_TOUCHED, Touched};
pub use store::{Budget, LARGE_BYTES, Room, Store, evict_build_output};
pub use superseded::{evict_superseded, superseded_bytes};
pub use version::{Blob, Content, Stored, Version, own_blob};
