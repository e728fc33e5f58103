//! Counts the FUSE requests of a daemon, and streams them to `top` and `trace`.
//!
//! The counters and the watchers belong to the process, so that they cover all mounts of a daemon.

pub(crate) mod counters;
pub mod watch;
