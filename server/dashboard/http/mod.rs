//! The HTTP server of a daemon, and the endpoint of `--http` on it.

mod endpoint;
pub(crate) mod server;

pub use endpoint::{Endpoint, Snapshot, parse_address};
