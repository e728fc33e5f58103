//! The gRPC messages and services of `nexus.zone.v1`, generated from the `.proto` files in this directory.
//!
//! This crate validates nothing: nexus-zone converts the messages to validated types.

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
}

pub use generated::*;
