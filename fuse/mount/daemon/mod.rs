//! The daemon: opens a volume, serves and supervises its mounts, and shuts down cleanly.

mod allocator;
mod commands;
mod handover;
mod launch;
pub mod logger;
mod mounts;
pub mod panics;
pub mod private;
pub mod restart;
pub mod run;
mod runner;
mod runs;
mod writeback;

pub use launch::{Ready, Reporter, spawn, start, start_daemon, start_with, start_with_flags};
pub use nexus_server::{Extras, ServerSettings};
pub use run::{Failure, Plan, run, run_with, serve};
pub(crate) use writeback::concerns_files;
