//! Conformance suites, which check the documented guarantees of each trait.
//!
//! Every driver runs its trait's suite in its own tests. A suite panics with a description of the violation.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "the suites are test code that lives beside the traits"
)]

pub mod cache_store;
pub mod disk;
pub mod file_system;
pub mod metastore;
pub mod object_store;
pub mod record_store;
pub(crate) mod records;
pub mod zone;

pub use crate::util::block_on::block_on;
