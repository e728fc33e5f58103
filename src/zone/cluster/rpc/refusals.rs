//! Counts and logs the connections and requests that the server refuses.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Minimum interval between log messages for one reason.
const LOG_EVERY: Duration = Duration::from_secs(10);

/// Declares [`Reason`] with a label for each variant.
macro_rules! reasons {
    ($($(#[$doc:meta])* $name:ident = $text:literal,)*) => {
        /// Why a connection or request was refused.
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
        pub(crate) enum Reason {
            $($(#[$doc])* $name,)*
        }

        impl Reason {
            /// All reasons.
            pub(crate) const ALL: &[Reason] = &[$(Reason::$name),*];

            /// Returns the label used in logs and error messages.
            pub(crate) fn as_str(self) -> &'static str {
                match self { $(Reason::$name => $text,)* }
            }
        }
    };
}

reasons! {
    /// The limit on connections, or on anonymous connections, is reached.
    TooManyConnections = "too many connections",
    /// The TLS handshake failed or timed out.
    Handshake = "no TLS handshake",
    /// The handshake names a zone or member that this node does not serve.
    WrongName = "wrong server name",
    /// The certificate is not signed by the zone's CA.
    BadCertificate = "bad certificate",
    /// The certificate had expired at the handshake, or has expired since.
    Expired = "expired certificate",
    /// The request needs a certificate, but the connection is anonymous.
    NoCertificate = "no certificate",
    /// The certificate no longer belongs to a member.
    Revoked = "revoked certificate",
    /// This node does not know whether the certificate belongs to a member.
    Unknown = "unknown member",
    /// The request names another zone than the connection does.
    OtherZone = "request for another zone",
    /// This node no longer serves the zone.
    ZoneGone = "zone gone",
    /// The request has an unsupported protocol version.
    Version = "unknown protocol version",
    /// The caller may run a release that is too old.
    OldRelease = "old release",
    /// The message has an invalid field.
    Malformed = "malformed message",
    /// The message exceeds the size limit.
    TooLarge = "message too large",
    /// The limit on concurrent requests is reached.
    Busy = "too many requests",
    /// A handler, or the next message of a stream, timed out.
    Timeout = "timed out",
}

#[derive(Default)]
struct Logged {
    at: Option<Instant>,
    since: u64,
}

/// Counters, one for each [`Reason`].
pub(crate) struct Refusals {
    slots: Vec<(AtomicU64, Mutex<Logged>)>,
}

impl Default for Refusals {
    fn default() -> Self {
        Refusals { slots: Reason::ALL.iter().map(|_| Default::default()).collect() }
    }
}

impl Refusals {
    /// Returns the number of refusals for `reason`.
    #[cfg(test)]
    pub(crate) fn count(&self, reason: Reason) -> u64 {
        self.slots.get(reason as usize).map_or(0, |slot| slot.0.load(Ordering::Relaxed))
    }

    /// Returns whether a warning was logged for `reason`.
    #[cfg(test)]
    pub(crate) fn was_logged(&self, reason: Reason) -> bool {
        self.slots[reason as usize].1.lock().at.is_some()
    }

    /// Counts a refusal without logging it.
    pub(super) fn add(&self, reason: Reason) {
        if let Some((count, _)) = self.slots.get(reason as usize) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts a refusal and logs it, at most once per [`LOG_EVERY`] for each reason.
    pub(super) fn note(&self, reason: Reason, client: impl fmt::Display, text: impl fmt::Display) {
        let Some((_, logged)) = self.slots.get(reason as usize) else { return };
        let mut logged = logged.lock();
        self.add(reason);
        if logged.at.is_some_and(|at| at.elapsed() < LOG_EVERY) {
            logged.since += 1;
            return;
        }
        let more = std::mem::take(&mut logged.since);
        logged.at = Some(Instant::now());
        drop(logged);
        tracing::warn!("refused {client}: {}: {text} ({more} similar messages suppressed)", reason.as_str());
    }
}
