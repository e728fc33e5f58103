//! The gRPC messages and services of `nexus.zone.v1` and `nexus.fs.v1`, generated from the `.proto` files in this directory.
//!
//! This crate validates nothing: nexus-zone and nexus-remote convert the messages to validated types.

#[allow(
    missing_docs,
    clippy::all,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "generated"
)]
mod generated {
    tonic::include_proto!("nexus.zone.v1");

    /// The protocol between a server and its clients.
    pub mod fs {
        tonic::include_proto!("nexus.fs.v1");
    }
}

pub use generated::*;
