//! Shows what a daemon is doing: metrics, their HTTP endpoint, and the live requests behind `top` and `trace`.
//!
//! The counters and the watchers belong to the process, so that they cover all mounts of a daemon.

pub mod counters;
pub mod history;
pub mod http;
pub mod metrics;
pub mod server;
pub mod watch;
