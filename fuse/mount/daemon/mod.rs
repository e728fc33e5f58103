//! The daemon: opens a volume, serves and supervises its mounts, and shuts down cleanly.

mod branches;
mod commands;
mod history;
mod launch;
pub mod logger;
mod mounts;
pub mod panics;
pub mod restart;
pub mod run;
mod runner;
mod views;
mod writeback;

pub use launch::{Ready, Reporter, start, start_with};
pub(crate) use launch::{spawn, start_with_flags};
pub use nexus_server::{Extras, ServerSettings};
pub use run::{Failure, Plan, run, run_with, serve};
pub(crate) use writeback::concerns_files;
