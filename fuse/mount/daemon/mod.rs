//! The daemon: opens a volume, serves and supervises its mounts, and shuts down cleanly.
//!
//! Imports point one way. `run`, `private` and `restart` are the entry points. They open the volume with the steps in
//! `startup`, and pass it to `serving`, whose main loop waits for `events`. That loop calls `handover` for a restart.
//! All of them work on `mounts`.

mod allocator;
mod commands;
mod dropped;
mod events;
mod failure;
mod handover;
mod launch;
pub mod logger;
mod mounts;
pub mod panics;
mod plan;
pub mod private;
pub mod restart;
pub mod run;
mod runner;
mod running;
mod runs;
mod serving;
mod startup;
mod writeback;

pub use launch::{Ready, Reporter, spawn, start};
pub use nexus_server::{Extras, ServerSettings};
pub use run::{Plan, run, serve};
pub(crate) use serving::DETACH_TIMEOUT;
pub(crate) use writeback::concerns_files;
