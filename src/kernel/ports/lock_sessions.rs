//! [`LockSessions`]: the leases under which this node holds file locks in a replicated zone.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::error::{Error, Result};
use crate::model::LockSession;

/// This node's lock sessions in one zone.
///
/// Implementors guarantee that all locks of a session are lost together. That happens when the other members have not
/// heard from this node for too long, or when the outcome of a lock command is unknown.
pub trait LockSessions: Send + Sync {
    /// Returns the current session, with a valid lease. Starts a new one if the last was lost or has been idle. May
    /// contact other nodes.
    fn begin(&self) -> Result<LockSession>;

    /// Returns whether a session's locks are valid: its lease has not expired and it has not been abandoned.
    fn is_valid(&self, session: LockSession) -> bool;

    /// Abandons a session, if it is the current one.
    fn abandon(&self, session: LockSession);

    /// Renews a session now, and returns for how long it is valid, or `None` if it has been lost.
    fn extend(&self, _session: LockSession) -> Result<Option<Duration>> {
        Err(Error::NotSupported)
    }

    /// Continues a session of this node's previous process, which is valid for `lease` from now. Otherwise it is lost.
    fn resume(&self, _session: LockSession, _lease: Duration) {}

    /// Returns the signal that is notified whenever locks change in this node's replica.
    fn signal(&self) -> Arc<LockSignal>;
}

/// Wakes threads that are waiting for a file lock.
#[derive(Default, Debug)]
pub struct LockSignal {
    count: Mutex<u64>,
    changed: Condvar,
}

impl LockSignal {
    /// Reports a change and wakes all waiters.
    pub fn notify(&self) {
        *self.count.lock() += 1;
        self.changed.notify_all();
    }

    /// Returns the number of notifications so far.
    pub fn count(&self) -> u64 {
        *self.count.lock()
    }

    /// Waits until the count differs from `seen`, or until the timeout expires.
    pub fn wait(&self, seen: u64, timeout: Duration) {
        let mut count = self.count.lock();
        if *count == seen {
            self.changed.wait_for(&mut count, timeout);
        }
    }
}
