//! Runs whole clusters of unchanged volumes from one seed, in simulated time and under faults.
//!
//! ```text
//! seed -> plan -> workload + faults -> cluster (volumes with their servers, and an S3 server)
//!                     |                   |
//!                   oracle <--- checks ---+         below all of it: nexus-sim-os
//! ```
//!
//! `driver` starts a process for each `run`, which plays either a random plan or one of the scripted `scenarios`.
//! docs/internals/simulator.md describes how to use it.

#![cfg(all(target_arch = "x86_64", target_env = "gnu"))]
#![allow(clippy::expect_used, clippy::indexing_slicing, reason = "a panic is a failed run, as it is in a test")]

mod checks;
mod cluster;
mod driver;
mod oracle;
mod plan;
mod run;
mod scenarios;
mod workload;

pub use driver::main;
