//! Finds the volume that a command means, and talks to its daemon.
//!
//! This is the wiring that `nexus-cli` and `nexus-run` share.

pub mod connect;
pub mod find;
pub mod lookup;
pub mod notice;
pub mod rooted;
pub mod values;
