//! Serves one FUSE connection: performs the handshake, selects a transport and waits for the end.

use std::fmt;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Instant;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::abi;
use crate::device::pause::Pause;
use crate::device::{DeviceQueue, read_first, write_reply};
use crate::handler::{Errno, Handler};
use crate::notify::Notifier;
use crate::pool::ThreadGroup;
use crate::protocol::init::{Negotiated, Offer, Settings};
use crate::protocol::request::{ParseError, Request};
use crate::uring;

/// The mechanism that carries requests and replies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Transport {
    /// `read` and `write` on `/dev/fuse`.
    Device,
    /// io_uring, with one queue per CPU.
    Ring,
    /// `/dev/fuse` through the `fuser` crate, which parses the requests and encodes the replies. It is slower, and
    /// serves as an independent check on the other two.
    Fuser,
}

impl Transport {
    /// Explains why this transport cannot be used on this machine and how to fix that, as far as can be determined
    /// before mounting. Returns `None` if no obstacle is known.
    pub fn unavailable_reason(self) -> Option<String> {
        if self != Transport::Ring {
            return None;
        }
        let state = fs::read_to_string(ENABLE_URING).ok();
        match state.as_deref().map(str::trim) {
            Some("Y") => forbidden(),
            // The module may not be loaded yet.
            None if !Path::new(MODULE).exists() => None,
            state => Some(not_offered(state)),
        }
    }
}

impl fmt::Display for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Transport::Device => "device",
            Transport::Ring => "io_uring",
            Transport::Fuser => "fuser",
        })
    }
}

/// The transport that the user requested.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Choice {
    /// Use io_uring if Linux offers it, and `/dev/fuse` otherwise.
    #[default]
    Auto,
    /// Use this transport, or fail.
    Only(Transport),
}

impl FromStr for Choice {
    type Err = String;

    fn from_str(text: &str) -> Result<Choice, String> {
        match text {
            "auto" => Ok(Choice::Auto),
            "device" => Ok(Choice::Only(Transport::Device)),
            "io_uring" => Ok(Choice::Only(Transport::Ring)),
            "fuser" => Ok(Choice::Only(Transport::Fuser)),
            _ => Err("must be auto, device, io_uring or fuser".to_owned()),
        }
    }
}

impl fmt::Display for Choice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Choice::Auto => f.write_str("auto"),
            Choice::Only(transport) => transport.fmt(f),
        }
    }
}

/// Why a session could not start.
#[derive(Debug, Error)]
pub enum SessionError {
    /// The file system was unmounted before the handshake.
    #[error("the file system was unmounted before the FUSE session started")]
    Gone,
    /// An I/O error on the FUSE device.
    #[error("cannot use the FUSE device: {0}")]
    Device(#[from] io::Error),
    /// The INIT request violates the protocol.
    #[error("the first FUSE request from Linux is malformed: {0}")]
    Malformed(#[from] ParseError),
    /// Linux's protocol version (major, minor) is too old or too new.
    #[error("unsupported FUSE protocol version {0}.{1}: version 7.31 (Linux 5.2) or a later 7.x is required")]
    Version(u32, u32),
    /// io_uring was requested but is unavailable.
    #[error("this kernel offers no FUSE over io_uring: {0}")]
    NoRing(String),
}

/// Exists once the FUSE module is loaded.
const MODULE: &str = "/sys/module/fuse";
/// The module parameter that enables FUSE over io_uring.
const ENABLE_URING: &str = "/sys/module/fuse/parameters/enable_uring";

/// State shared by all threads of a session.
pub(crate) struct Shared {
    pub handler: Arc<dyn Handler>,
    pub device: Arc<OwnedFd>,
    pub negotiated: Negotiated,
    pub answers_early: bool,
    pub thread_group: Arc<ThreadGroup>,
    pub pause: Pause,
}

/// What another process needs, besides the descriptor, to go on serving a paused connection. It may run a later release.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SavedSession {
    negotiated: Negotiated,
    answers_early: bool,
    why_not_ring: Option<String>,
    postponed: Vec<Vec<u8>>,
}

/// A FUSE connection that background threads serve until it is unmounted or aborted.
pub struct Session {
    shared: Arc<Shared>,
    transport: Transport,
    why_not_ring: Option<String>,
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("transport", &self.transport).finish_non_exhaustive()
    }
}

impl Session {
    /// Performs the handshake on `device`, the descriptor of a newly mounted connection, and starts serving it with
    /// `handler`.
    ///
    /// Without io_uring, the session starts with `threads` workers, and grows to `max_threads` while all of them are
    /// blocked. With 0, [`Transport::Device`] keeps no worker while it is idle, and replaces the process's handler of
    /// SIGURG.
    pub fn start(
        device: OwnedFd,
        handler: Arc<dyn Handler>,
        settings: &Settings,
        choice: Choice,
        threads: usize,
        max_threads: usize,
    ) -> Result<Session, SessionError> {
        let thread_group = Arc::default();
        let (negotiated, transport, why_not_ring) = if choice == Choice::Only(Transport::Fuser) {
            let negotiated =
                crate::fuser::start(&device, &handler, settings, &thread_group, threads.max(1), max_threads)?;
            (negotiated, Transport::Fuser, Some("the fuser transport was requested".to_owned()))
        } else {
            let (negotiated, why_not_ring) = handshake(&device, settings, choice)?;
            (negotiated, if why_not_ring.is_none() { Transport::Ring } else { Transport::Device }, why_not_ring)
        };
        let (device, answers_early) = (Arc::new(device), settings.answers_early);
        let shared =
            Arc::new(Shared { handler, device, negotiated, answers_early, thread_group, pause: Pause::default() });
        match transport {
            Transport::Device => DeviceQueue::start(&shared, threads, max_threads)?,
            Transport::Ring => {
                // The device still carries FORGET and INTERRUPT, and all requests if Linux disables the rings again.
                DeviceQueue::start_beside_rings(&shared, max_threads)?;
                uring::start(&shared)?;
            }
            // Its threads started with its handshake.
            Transport::Fuser => {}
        }
        Ok(Session { shared, transport, why_not_ring })
    }

    /// Takes over a connection that another session has saved. It stays paused until [`Session::resume`].
    pub fn adopt(
        device: OwnedFd,
        handler: Arc<dyn Handler>,
        saved: SavedSession,
        threads: usize,
        max_threads: usize,
    ) -> io::Result<Session> {
        let SavedSession { negotiated, answers_early, why_not_ring, postponed } = saved;
        let (device, pause) = (Arc::new(device), Pause::default());
        pause.set_paused(true);
        postponed.into_iter().for_each(|message| pause.postpone(message));
        let shared =
            Arc::new(Shared { handler, device, negotiated, answers_early, thread_group: Arc::default(), pause });
        DeviceQueue::start(&shared, threads, max_threads)?;
        Ok(Session { shared, transport: Transport::Device, why_not_ring })
    }

    /// Takes no more requests until [`Session::resume`], and returns whether those in flight have finished by the
    /// deadline. Only [`Transport::Device`] can pause. It replaces the process's handler of SIGURG.
    pub fn pause(&self, deadline: Instant) -> bool {
        if self.transport != Transport::Device {
            return false;
        }
        self.shared.pause.set_paused(true);
        self.shared.handler.set_paused(true);
        self.shared.pause.drain(deadline)
    }

    /// Takes requests again.
    pub fn resume(&self) {
        self.shared.handler.set_paused(false);
        self.shared.pause.set_paused(false);
    }

    /// Returns the state of a paused session, and its descriptor.
    pub fn save(&self) -> (SavedSession, Arc<OwnedFd>) {
        let Shared { negotiated, answers_early, .. } = *self.shared;
        let (why_not_ring, postponed) = (self.why_not_ring.clone(), self.shared.pause.postponed());
        (SavedSession { negotiated, answers_early, why_not_ring, postponed }, self.shared.device.clone())
    }

    /// The transport in use.
    pub fn transport(&self) -> Transport {
        self.transport
    }

    /// Explains why io_uring is not in use and how to enable it. Returns `None` if it is in use.
    pub fn why_not_ring(&self) -> Option<&str> {
        self.why_not_ring.as_deref()
    }

    /// Returns a handle that sends notifications on this connection.
    pub fn notifier(&self) -> Notifier {
        Notifier::new(Arc::clone(&self.shared.device), &self.shared.negotiated)
    }

    /// Whether any of the session's threads is still running.
    pub fn is_served(&self) -> bool {
        self.shared.thread_group.is_alive()
    }

    /// Waits until the connection has ended and no thread is in the handler. Returns the first error of any thread.
    pub fn wait(&self) -> Result<(), String> {
        self.shared.thread_group.wait()
    }
}

/// Replies to INIT. Returns the negotiated parameters, and the reason if io_uring will not be used.
fn handshake(
    device: &OwnedFd,
    settings: &Settings,
    choice: Choice,
) -> Result<(Negotiated, Option<String>), SessionError> {
    loop {
        let message = read_first(device)?.ok_or(SessionError::Gone)?;
        let request = Request::from_message(&message)?;
        let unique = request.header.unique;
        if request.header.opcode != abi::opcode::INIT {
            write_reply(device, unique, -Errno::EIO.number(), &[])?;
            continue;
        }
        let offer = Offer::parse(&request)?;
        if offer.major > abi::VERSION {
            // A newer Linux repeats INIT with the major version that it gets in reply.
            write_reply(device, unique, 0, &[abi::VERSION.to_ne_bytes(), [0; 4]].concat())?;
            continue;
        }
        if offer.major < abi::VERSION || offer.minor < abi::MINOR_OLDEST {
            write_reply(device, unique, -Errno::EPROTO.number(), &[])?;
            return Err(SessionError::Version(offer.major, offer.minor));
        }
        let why_not_ring = why_no_ring(&offer, choice);
        if let (Choice::Only(Transport::Ring), Some(why)) = (choice, &why_not_ring) {
            write_reply(device, unique, -Errno::EPROTO.number(), &[])?;
            return Err(SessionError::NoRing(why.clone()));
        }
        let negotiated = Negotiated::new(settings, &offer, why_not_ring.is_none());
        let mut body = [0; 64];
        let len = negotiated.encode(&mut body).unwrap_or(0);
        write_reply(device, unique, 0, body.get(..len).unwrap_or_default())?;
        return Ok((negotiated, why_not_ring));
    }
}

fn why_no_ring(offer: &Offer, choice: Choice) -> Option<String> {
    if choice == Choice::Only(Transport::Device) {
        return Some("the device transport was requested".to_owned());
    }
    if offer.flags & abi::init::OVER_IO_URING == 0 {
        return Some(not_offered(fs::read_to_string(ENABLE_URING).ok().as_deref()));
    }
    forbidden()
}

/// Explains why Linux does not offer io_uring, given the value of the `enable_uring` parameter.
fn not_offered(state: Option<&str>) -> String {
    match state {
        Some(state) if state.trim() != "Y" => {
            format!("it is switched off; `echo Y | sudo tee {ENABLE_URING}` enables it for new mounts")
        }
        _ => "the kernel has none (Linux 6.14 is the first with it)".to_owned(),
    }
}

fn forbidden() -> Option<String> {
    let error = uring::available().err()?;
    Some(format!("this process may not use io_uring ({error}); see the sysctl kernel.io_uring_disabled"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn choices_round_trip_through_text() {
        for text in ["auto", "device", "io_uring", "fuser"] {
            assert_eq!(text.parse::<Choice>().map(|choice| choice.to_string()), Ok(text.to_owned()));
        }
        assert!("classic".parse::<Choice>().is_err());
    }

    #[test]
    fn missing_and_disabled_io_uring_have_different_reasons() {
        let off = not_offered(Some("N\n"));
        assert!(off.contains("switched off") && off.contains("echo Y | sudo tee /sys/module/fuse/"), "{off}");
        assert!(not_offered(None).contains("Linux 6.14"));
        assert_eq!(Transport::Device.unavailable_reason(), None);
        assert_eq!(Transport::Fuser.unavailable_reason(), None);
    }
}
