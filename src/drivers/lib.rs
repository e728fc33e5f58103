//! Storage drivers: metastores, object stores, record stores, cache stores and disks.
//!
//! Each driver implements one trait of the kernel crate and passes that trait's conformance suite. The drivers to use
//! are chosen at startup.
#![cfg_attr(
    not(all(feature = "cloud", feature = "postgres", feature = "redis")),
    allow(dead_code, reason = "the optional features use more of the crate")
)]

pub mod cache_store;
pub mod command;
pub mod disk;
pub mod metastore;
pub mod object_store;
pub mod record_store;
pub mod server;
