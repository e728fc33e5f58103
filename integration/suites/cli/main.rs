//! The command line and the daemon as a user meets them: the real program on real mounts, as
//! root. What a mount does with files is the business of the suites beside this folder.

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
mod helpers;
mod lifecycle;
mod ordinary_user;
mod queries;
mod repair;
mod root_only;
mod sandbox;
mod transports;
