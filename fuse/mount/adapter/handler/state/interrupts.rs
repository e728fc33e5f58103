//! [`Interrupts`]: ends the waits of requests when their caller is signalled, or the connection pauses or ends.

use std::sync::Arc;

use nexus_fuse_transport::{Header, Notifier, Operation};
use nexus_kernel::util::interrupt::{Entered, Requests};
use nexus_kernel::{RequestContext, Result};

use crate::adapter::cancel::{Call, Callers, Effect};
use crate::adapter::lock_waits::LockWaits;

pub(crate) struct Interrupts {
    requests: Requests,
    lock_waits: LockWaits,
    callers: Arc<Callers>,
    /// Killed callers get a reply before their request is done.
    answers_early: bool,
}

impl Interrupts {
    pub(crate) fn new(answers_early: bool) -> Interrupts {
        Interrupts {
            requests: Requests::default(),
            lock_waits: LockWaits::default(),
            callers: Arc::default(),
            answers_early,
        }
    }

    /// Sets the channel for early replies.
    pub(crate) fn connect(&self, notifier: Notifier) {
        self.callers.set_notifier(notifier);
    }

    /// Marks the calling thread as handling a request, until the result is dropped.
    pub(crate) fn enter(&self, header: &Header) -> Entered {
        self.requests.enter(header.unique, header.pid)
    }

    /// What a request in a replicated zone does. `has_locks` says whether the zone has locks on its file.
    pub(crate) fn effect_of(&self, header: &Header, operation: &Operation<'_>, has_locks: impl Fn() -> bool) -> Effect {
        Effect::of(header.node, operation, || self.callers.may_lock(header.node) || has_locks())
    }

    /// Registers a request in a replicated zone, and waits for the changes of killed callers before it. Returns `None` if
    /// its own caller was killed meanwhile.
    pub(crate) fn begin_in_zone(&self, header: &Header, effect: Effect) -> Option<Call<'_>> {
        self.callers.begin(header, effect)
    }

    /// Has `take` wait for a lock, with a context through which the wait can be cancelled.
    pub(crate) fn wait_for_lock(
        &self,
        header: &Header,
        ctx: &RequestContext,
        take: impl FnOnce(&RequestContext) -> Result<()>,
    ) -> Result<()> {
        self.lock_waits.wait(header.unique, |token| take(&ctx.with_cancel(token)))
    }

    /// Whether a pause has ended this request's wait for a lock, so that it must get no reply.
    pub(crate) fn take_postponed(&self, header: &Header) -> bool {
        self.lock_waits.take_postponed(header.unique)
    }

    pub(crate) fn interrupt(&self, unique: u64) {
        self.requests.interrupt(unique);
        self.lock_waits.interrupt(unique);
        if self.answers_early {
            self.callers.interrupt(unique);
        }
    }

    pub(crate) fn set_paused(&self, is_paused: bool) {
        self.lock_waits.set_paused(is_paused);
    }

    /// Ends all waits, at the end of the connection.
    pub(crate) fn end(&self) {
        self.requests.end();
        self.lock_waits.end();
    }

    /// The requests whose callers were signalled, for the process that takes the connection over.
    pub(crate) fn save(&self) -> Vec<u64> {
        self.lock_waits.interrupts()
    }

    pub(crate) fn restore(&self, interrupted: Vec<u64>) {
        for unique in interrupted {
            self.lock_waits.interrupt(unique);
        }
    }
}
