//! The harness of the mount suites: it starts real daemons, servers and clusters, and cleans up after them.
//!
//! It depends on no other Nexus crate, so a suite sees exactly what a user sees.

pub mod case;
pub mod close;
pub mod cluster;
pub mod dentries;
pub mod failure;
pub mod hosts;
pub mod janitor;
pub mod lab;
pub mod mount;
pub mod namespace;
pub mod ports;
pub mod proxy;
pub mod random;
pub mod remote;
pub mod s3;
pub mod scratch;
pub mod servers;
mod snapshotter;
pub mod status;
pub mod tool;
pub mod transport;
pub mod tree;
