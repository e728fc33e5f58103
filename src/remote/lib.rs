//! Remote access to a [`FileSystem`](nexus_kernel::FileSystem): a gRPC [`Server`], and its client [`RemoteFs`].
//!
//! `proto/fs.proto` defines the protocol, and `docs/internals/remote.md` explains sessions, grants and recovery.

mod certificate;
mod client;
pub mod lines;
mod server;
pub mod tls;
mod wire;
mod workspace;

pub use client::warnings::{report_warning, set_warning_listener};
pub use client::{
    CacheOptions, ClientState, ConnectError, ConnectErrorKind, ConnectOptions, DelegationStatus, Endpoint, RemoteFs,
    SavedClient, control,
};
pub use server::{
    Backend, ClientCache, Delegator, Export, FileRights, Fork, Limits, Login, Observer, Refusal, SavedSession, Server,
    WorkspaceExport, WorkspaceRequest, fuzz,
};
pub use workspace::Workspace;

/// The port on which a server listens unless it is given another.
pub const DEFAULT_PORT: u16 = 7421;
