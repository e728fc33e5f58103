//! The Linux FUSE protocol, and the transports that carry it.
//!
//! This crate knows nothing of Nexus. A file system implements [`Handler`], which receives parsed and validated
//! [`Operation`]s and returns [`Reply`]s. A [`Session`] serves one mounted connection with it.
//!
//! - [`abi`]: the constants of `linux/fuse.h`.
//! - [`Operation`] and [`Bulk`]: requests, with every length checked. [`Reply`]: replies.
//! - [`Session`]: the handshake and the worker threads, over `/dev/fuse` ([`Transport::Device`]), io_uring
//!   ([`Transport::Ring`]) or the `fuser` crate ([`Transport::Fuser`]).
//! - [`Notifier`]: cache invalidations and other messages that the file system sends unprompted.
//!
//! The caller mounts the file system; a session starts from the connection's file descriptor.

mod device;
mod dispatch;
mod fuser;
mod handler;
mod notify;
mod pool;
mod protocol;
mod session;
mod sys;
mod uring;

pub use device::clone_device;
pub use handler::{Errno, Handler};
pub use notify::Notifier;
pub use protocol::abi;
pub use protocol::attr::{Attr, Entry, FsStat, Time};
pub use protocol::file_attr::{FileAttr, FileAttrFormat};
pub use protocol::init::Settings;
pub use protocol::listing::{Listing, ListingEntry};
pub use protocol::operation::{Bulk, CopyRange, FileLock, LockRequest, Operation, SetAttr, SetTime, XattrSet};
pub use protocol::reply::{Opened, Reply};
#[cfg(test)]
use protocol::request::ParseError;
pub use protocol::request::{Forget, Header};
pub use session::{Choice, SavedSession, Session, SessionError, Transport};

/// Internals for the fuzz targets. Not a stable API.
#[doc(hidden)]
pub mod fuzz {
    pub use crate::dispatch::{begin, finish};
    pub use crate::protocol::init::{Negotiated, Offer};
    pub use crate::protocol::request::Request;
}
