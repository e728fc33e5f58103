//! A zone's state on one node: memtables on top of a metastore, with caches in front.
//!
//! Local and replicated zones both apply their commands here. Reads always see the newest state.

mod base;
mod caches;
mod full_disk;
mod memtable;
mod state;
mod view;

pub use base::Base;
pub use caches::Caches;
pub(crate) use full_disk::delete_without_history;
pub use memtable::MemTable;
pub use state::State;
pub use view::{Reader, View, invalidate_paths};
