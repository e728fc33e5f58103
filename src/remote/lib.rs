//! Remote access to a [`FileSystem`](nexus_kernel::FileSystem): a gRPC [`Server`], and its client [`RemoteFs`].
//!
//! `proto/fs.proto` defines the protocol, and `docs/internals/remote.md` explains sessions, grants and recovery.

mod client;
pub mod lines;
mod server;
pub mod tls;
mod wire;

pub use client::{ClientState, ConnectError, ConnectErrorKind, ConnectOptions, Endpoint, RemoteFs, control};
#[doc(hidden)]
pub use server::fuzz;
pub use server::{Backend, ClientInfo, Export, Limits, Login, Refusal, SavedSession, Server, ServerStats};

/// The port on which a server listens unless it is given another.
pub const DEFAULT_PORT: u16 = 7421;
