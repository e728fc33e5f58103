//! Names from earlier releases, kept so that programs written against them still compile.

#[cfg(feature = "cluster")]
#[deprecated(note = "use `cluster::raft`")]
#[doc(hidden)]
pub mod raft;
mod wal;

#[doc(hidden)]
pub use self::wal::*;
#[cfg(feature = "cluster")]
pub use crate::cluster::{node, replica_store as mirror, rpc as net};
