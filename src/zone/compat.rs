//! Names from earlier releases, kept so that programs written against them still compile.

#[deprecated(note = "use `cluster::raft`")]
#[doc(hidden)]
pub mod raft;
mod wal;

#[doc(hidden)]
pub use self::wal::*;
pub use crate::cluster::{node, replica_store as mirror, rpc as net};
