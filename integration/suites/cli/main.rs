//! Tests of the command line and the daemon, with the real program on real mounts. They need root.
//!
//! This is a test target of the `nexus-fuse` package. The other suites cover what a mount does with files.
#![allow(unreachable_pub, reason = "a program has no API")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

mod bad_input;
#[path = "../../compat/mod.rs"]
mod compat;
mod credentials;
mod first_command;
mod helpers;
mod lifecycle;
mod ordinary_user;
mod outputs;
mod package;
mod privileges;
mod queries;
mod repair;
mod root_only;
mod sandbox;
mod service_stores;
mod transports;
