//! The transport built on the `fuser` crate, an independent check on this crate's own protocol code.
//!
//! fuser reads `/dev/fuse`, parses each request and encodes each reply. It has a fixed number of threads, while a
//! [`Handler`] may block indefinitely. So a single fuser thread reads the requests and passes them to a worker pool,
//! at the cost of one copy and one thread switch per request.
//!
//! Where fuser cannot express something, this transport degrades as follows:
//!
//! - Notifications are encoded by [`Notifier`](crate::Notifier), as on the other transports. fuser does not report
//!   whether Linux had an invalidated inode cached.
//! - Requests carry no supplementary groups.
//! - fuser uses one field for the node id and the inode number. If they differ, Linux fetches the attributes again
//!   before `stat` shows them, and READDIRPLUS reports the node id as `d_ino`.

mod filesystem;
mod listing;
mod queue;
mod reply;

use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, mpsc};

use fuser::{Config, InitFlags, KernelConfig, SessionACL};

use self::filesystem::Bridge;
use self::queue::JobQueue;
use crate::abi;
use crate::handler::Handler;
use crate::pool::ThreadGroup;
use crate::protocol::init::{Negotiated, Offer, Settings};
use crate::session::SessionError;

/// Performs the handshake on `device` and serves the connection until it ends. The worker pool starts with
/// `threads` threads and normally has at most `max_threads`.
pub(crate) fn start(
    device: &OwnedFd,
    handler: &Arc<dyn Handler>,
    settings: &Settings,
    thread_group: &Arc<ThreadGroup>,
    threads: usize,
    max_threads: usize,
) -> Result<Negotiated, SessionError> {
    let queue = JobQueue::new(Arc::clone(handler), Arc::clone(thread_group), max_threads.max(threads));
    let (sender, outcome) = mpsc::channel();
    let bridge = Bridge::new(Arc::clone(&queue), *settings, sender);
    // Linux already enforces the mount's `allow_other` option, so fuser need not filter callers.
    let session = fuser::Session::from_fd(bridge, device.try_clone()?, SessionACL::All, Config::default());
    let negotiated = outcome.try_recv().unwrap_or(Err(SessionError::Gone));
    let session = match session {
        Ok(session) => session,
        Err(error) if error.kind() == io::ErrorKind::NotConnected => return Err(SessionError::Gone),
        Err(_) if matches!(negotiated, Err(SessionError::Version(..))) => return negotiated,
        Err(error) => return Err(error.into()),
    };
    let (reader_queue, handler) = (Arc::clone(&queue), Arc::clone(handler));
    let read_requests = move || {
        let result = session.run();
        handler.ended();
        reader_queue.close();
        result
    };
    let started = queue.start(threads).and_then(|()| thread_group.spawn("fuse-fuser".to_owned(), read_requests));
    started.inspect_err(|_| queue.close())?;
    negotiated
}

/// Configures fuser's INIT reply with the values that the other transports would negotiate.
fn negotiate(settings: &Settings, config: &mut KernelConfig) -> Result<Negotiated, SessionError> {
    let fuser::Version(major, minor) = config.kernel_abi();
    if major != abi::VERSION || minor < abi::MINOR_OLDEST {
        return Err(SessionError::Version(major, minor));
    }
    // fuser reveals Linux's readahead limit only when it rejects a larger value.
    let max_readahead = config.set_max_readahead(u32::MAX).unwrap_or_else(|limit| limit);
    let offer = Offer { major, minor, max_readahead, flags: config.capabilities().bits() };
    let mut negotiated = Negotiated::new(settings, &offer, false);
    // The bridge does not pass the groups on.
    negotiated.flags &= !abi::init::CREATE_SUPP_GROUP;
    // fuser asks for this one by itself.
    if negotiated.flags & InitFlags::FUSE_ASYNC_DIO.bits() == 0 {
        config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO);
    }
    if let Err(refused) = config.add_capabilities(InitFlags::from_bits_retain(negotiated.flags)) {
        tracing::debug!("fuser does not support the capabilities {refused:?}");
        negotiated.flags &= !refused.bits();
        config
            .add_capabilities(InitFlags::from_bits_retain(negotiated.flags))
            .map_err(|refused| io::Error::other(format!("fuser rejected the capabilities {refused:?}")))?;
    }
    // Each setter rejects a value that is out of range, and returns the nearest valid one.
    let _ = config.set_max_write(negotiated.max_transfer).or_else(|nearest| config.set_max_write(nearest));
    let _ = config.set_max_readahead(negotiated.max_readahead).or_else(|nearest| config.set_max_readahead(nearest));
    let _ = config.set_max_background(negotiated.max_background.max(1));
    let _ = config.set_congestion_threshold(negotiated.congestion_threshold().max(1));
    Ok(negotiated)
}
