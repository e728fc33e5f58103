//! A zone's state on one node: memtables on top of a metastore, with caches in front.
//!
//! Local and replicated zones both apply their commands here. Reads always see the newest state.

mod base;
mod caches;
mod full_disk;
mod memtable;
mod state;
mod view;

pub(crate) use base::Base;
pub(crate) use caches::Caches;
pub(crate) use full_disk::delete_without_history;
pub(crate) use memtable::MemTable;
pub(crate) use state::State;
pub(crate) use view::{Reader, View, invalidate_paths};
