//! Finds the volume that a command means, and talks to its daemon.
//!
//! This is the wiring that `nexus-cli` and `nexus-run` share. It has no stable API.

#[doc(hidden)]
pub mod connect;
#[doc(hidden)]
pub mod find;
#[doc(hidden)]
pub mod lookup;
#[doc(hidden)]
pub mod notice;
#[doc(hidden)]
pub mod rooted;
#[doc(hidden)]
pub mod values;
