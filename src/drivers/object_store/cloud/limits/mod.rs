//! [`Limiter`]: a store's limits on concurrent requests and bandwidth. Every request goes through [`Limited`], and
//! nothing else limits it.

mod limited;
mod rate_limiter;
mod slots;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::Notify;

use rate_limiter::{RateLimiter, Waiter};
use slots::{Slots, Ticket};

pub(crate) use crate::object_store::StoreLimits;
pub(crate) use limited::Limited;

/// The default limit on requests in flight. Each one uses memory, and hundreds of processes may be waiting for a store.
const DEFAULT_MAX_REQUESTS: u32 = 96;

/// The priority of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Urgency {
    /// A caller is waiting for it.
    Demand,
    /// It is a prefetch.
    Prefetch,
}

/// Request and bandwidth limits that can be changed at run time. The queues are bounded by the number of callers,
/// because each request has its own.
#[derive(Debug)]
pub struct Limiter {
    state: Mutex<State>,
    /// Notified when a slot is freed or the limits change.
    freed: Notify,
    begun: Instant,
    /// How many requests had to wait, and their total wait in microseconds.
    waited: AtomicU64,
    waited_us: AtomicU64,
    is_closing: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    limits: StoreLimits,
    slots: Slots,
    up: RateLimiter,
    down: RateLimiter,
}

/// The direction of a transfer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Direction {
    /// To the store.
    Up,
    /// From the store.
    Down,
}

impl Limiter {
    /// Creates a limiter.
    pub fn new(limits: StoreLimits) -> Arc<Limiter> {
        let limiter = Limiter {
            state: Mutex::default(),
            freed: Notify::new(),
            begun: Instant::now(),
            waited: AtomicU64::new(0),
            waited_us: AtomicU64::new(0),
            is_closing: AtomicBool::new(false),
        };
        limiter.set(limits);
        Arc::new(limiter)
    }

    /// Shortens the retries of reads and uploads from now on, so that an outage does not delay closing the volume.
    pub fn begin_closing(&self) {
        self.is_closing.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Relaxed)
    }

    /// The limits.
    pub fn limits(&self) -> StoreLimits {
        self.state.lock().limits
    }

    /// Changes the limits, including for requests that are already waiting.
    pub fn set(&self, limits: StoreLimits) {
        let now = self.begun.elapsed();
        let mut state = self.state.lock();
        state.limits = limits;
        state.slots.set(limits.max_requests.or(Some(DEFAULT_MAX_REQUESTS)));
        state.up.set(now, limits.upload);
        state.down.set(now, limits.download);
        drop(state);
        self.freed.notify_waiters();
    }

    /// How many requests had to wait, and their total wait in milliseconds.
    pub(super) fn waited(&self) -> (u64, u64) {
        (self.waited.load(Ordering::Relaxed), self.waited_us.load(Ordering::Relaxed) / 1000)
    }

    /// How many requests are waiting for bandwidth or a slot.
    #[cfg(test)]
    pub(super) fn waiting(&self) -> usize {
        let state = self.state.lock();
        state.slots.waiting() + state.up.waiting() + state.down.waiting()
    }

    /// Waits until a request that transfers `bytes` may start. It takes a slot only after its bandwidth is granted, so
    /// waiting for bandwidth does not block other requests.
    pub(super) async fn begin(self: &Arc<Limiter>, direction: Direction, bytes: u64, urgency: Urgency) -> Permit {
        let started = Instant::now();
        let mut waited = false;
        if bytes > 0 {
            let waiter = self.state.lock().rate_limiter(direction).join(self.begun.elapsed(), bytes, urgency);
            let waiting = BandwidthWait { limiter: self, direction, waiter };
            loop {
                let polled = self.state.lock().rate_limiter(direction).poll(self.begun.elapsed(), waiting.waiter);
                let Err(wait) = polled else { break };
                waited = true;
                tokio::time::sleep(wait).await;
            }
        }
        // One step, so that nothing queues behind a request that need not wait.
        let (ticket, mut has_slot) = {
            let slots = &mut self.state.lock().slots;
            let ticket = slots.join(urgency);
            (ticket, slots.enter(ticket))
        };
        let waiting = SlotWait { limiter: self, ticket };
        while !has_slot {
            let freed = self.freed.notified();
            tokio::pin!(freed);
            freed.as_mut().enable();
            has_slot = self.state.lock().slots.enter(waiting.ticket);
            if !has_slot {
                waited = true;
                freed.await;
            }
        }
        if waited {
            let us = u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX);
            self.waited.fetch_add(1, Ordering::Relaxed);
            self.waited_us.fetch_add(us, Ordering::Relaxed);
        }
        drop(waiting);
        // The next request in the queue may be able to start too.
        self.freed.notify_waiters();
        Permit { limiter: self.clone(), urgency }
    }
}

impl State {
    fn rate_limiter(&mut self, direction: Direction) -> &mut RateLimiter {
        match direction {
            Direction::Up => &mut self.up,
            Direction::Down => &mut self.down,
        }
    }
}

/// Leaves the bandwidth queue if the request is cancelled.
struct BandwidthWait<'a> {
    limiter: &'a Limiter,
    direction: Direction,
    waiter: Waiter,
}

impl Drop for BandwidthWait<'_> {
    fn drop(&mut self) {
        self.limiter.state.lock().rate_limiter(self.direction).leave(self.waiter);
    }
}

/// Leaves the slot queue if the request is cancelled.
struct SlotWait<'a> {
    limiter: &'a Limiter,
    ticket: Ticket,
}

impl Drop for SlotWait<'_> {
    fn drop(&mut self) {
        self.limiter.state.lock().slots.leave(self.ticket);
        self.limiter.freed.notify_waiters();
    }
}

/// The slot of a request in flight, released on drop.
#[derive(Debug)]
pub(crate) struct Permit {
    limiter: Arc<Limiter>,
    urgency: Urgency,
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.limiter.state.lock().slots.end(self.urgency);
        self.limiter.freed.notify_waiters();
    }
}

#[cfg(test)]
mod tests;
