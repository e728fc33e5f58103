//! The traits that the kernel depends on and other crates implement.
//!
//! The four storage pillars are [`metastore`], [`object_store`], [`record_store`] and [`cache_store`]. File operations
//! reach metadata through a [`zone`] and file data through a [`content`] store. [`disk`] and [`clock`] let tests inject
//! power loss and control time. [`write_behind`], [`lock_sessions`] and [`owners`] are extensions that replicated zones
//! provide, and [`subtree_locks`] is one of local zones and branches.
//!
//! Each trait states what its implementors guarantee. The `conformance` feature provides test suites for drivers.

pub mod cache_store;
pub mod clock;
pub mod content;
pub mod direct_zone;
pub mod disk;
pub mod lock_sessions;
pub mod metastore;
pub mod object_store;
pub mod owners;
pub mod record_store;
pub mod saves;
pub mod subtree_locks;
pub mod write_behind;
pub mod zone;
