//! The daemon: opens a volume, serves and supervises its mounts, and shuts down cleanly.

mod access;
mod clients;
mod dashboard;
mod distro;
mod handler;
mod health;
mod launch;
pub mod logger;
mod mounts;
mod naming;
pub(crate) mod panics;
mod private_paths;
mod quotas;
pub(crate) mod restart;
pub(crate) mod run;
mod runner;
mod tickets;
mod views;
mod writeback;

pub use clients::ServerSettings;
pub use launch::{Ready, Reporter, start, start_with};
pub(crate) use launch::{spawn, start_with_flags};
pub(crate) use run::check_mount_point;
pub use run::{Extras, Failure, Plan, run, run_with, serve};
pub(crate) use writeback::concerns_files;
