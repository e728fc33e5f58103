//! The FUSE protocol of Linux, and the transports that carry it. Knows nothing of Nexus: a
//! file system is a [`Handler`], which gets parsed and checked [`Operation`]s and gives
//! [`Reply`]s; a [`Session`] serves one mounted connection with it.
//!
//! - [`abi`]: the numbers of `linux/fuse.h`.
//! - [`Operation`], [`Bulk`]: requests, every length checked; [`Reply`]: replies.
//! - [`Session`]: the handshake and the threads, over `/dev/fuse` ([`Transport::Device`]) or
//!   over io_uring ([`Transport::Ring`]).
//! - [`Notifier`]: what the file system tells the kernel unasked.
//!
//! Mounting is not here: a session starts with the descriptor of a connection.

mod compat;
mod device;
mod dispatch;
mod handler;
mod notify;
mod pool;
mod protocol;
mod session;
mod sys;
mod uring;

#[allow(deprecated, reason = "this is the alias itself")]
pub use compat::Answer;
pub use handler::{Errno, Handler};
pub use notify::Notifier;
pub use protocol::abi;
pub use protocol::attr::{Attr, Entry, FsStat, Time};
pub use protocol::file_attr::{FileAttr, FileAttrFormat};
pub use protocol::init::Settings;
pub use protocol::listing::{Listing, ListingEntry};
pub use protocol::operation::{
    Bulk, CopyRange, Fallocate, FileLock, LockRequest, Operation, SetAttr, SetTime, XattrSet,
};
pub use protocol::reply::{Opened, Reply};
pub use protocol::request::{Forget, Header, ParseError};
pub use session::{Choice, Session, SessionError, Transport};
