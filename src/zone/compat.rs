//! Names from earlier releases, kept so that programs written against them still compile.

#[cfg(feature = "cluster")]
mod cluster;
#[cfg(feature = "cluster")]
#[deprecated(note = "use `cluster::raft`")]
#[doc(hidden)]
pub mod raft;
mod wal;

#[cfg(feature = "cluster")]
#[doc(hidden)]
pub use self::cluster::*;
#[doc(hidden)]
pub use self::wal::*;
