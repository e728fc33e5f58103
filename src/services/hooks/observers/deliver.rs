//! Delivers the queue of one observer in order, with retries.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::queue::{self, Head};
use super::{POLL_INTERVAL, STEP, all, select};
use crate::error::Result;
use crate::hooks::{Handler, Hook, Hooks};

/// How often an event is tried.
const MAX_TRIES: u64 = 10;
/// The pause after the first failure. It doubles with each further one.
const FIRST_BACKOFF_MS: i64 = 500;
/// How much longer than the hook's timeout the lease of a delivery lasts.
const LEASE_MARGIN: Duration = Duration::from_secs(10);

impl Hooks {
    /// Runs until the queue is empty, the hook is gone from this node, or the service stops.
    pub(super) fn deliver(&self, id: i64, is_running: &AtomicBool) {
        let is_running = || is_running.load(Ordering::SeqCst);
        while is_running() {
            let mut pause = match self.deliver_next(id, &is_running) {
                Ok(Some(pause)) => pause.min(POLL_INTERVAL),
                Ok(None) => return,
                Err(error) => {
                    tracing::debug!("an observer waits: {error}");
                    POLL_INTERVAL
                }
            };
            while !pause.is_zero() && is_running() {
                std::thread::sleep(pause.min(STEP));
                pause = pause.saturating_sub(STEP);
            }
        }
    }

    /// Tries the oldest event if it is due. Returns how long to wait, or `None` if there is nothing to do.
    fn deliver_next(&self, id: i64, is_running: &dyn Fn() -> bool) -> Result<Option<Duration>> {
        let (db, node, table) = (&self.parts.db, self.parts.host.node(), self.table()?);
        let Some(hook) = all(&table).map(|entry| &entry.hook).find(|hook| hook.id == id) else { return Ok(None) };
        let Some(head) = queue::head(&mut db.read()?, id)? else { return Ok(None) };
        let can_run =
            || is_running() && (self.parts.tasks.has_runner() || !matches!(hook.handler, Handler::Command { .. }));
        if !can_run() || !self.standing(hook)?.is_callable() {
            return Ok(Some(POLL_INTERVAL));
        }
        // A lease of this node is left from an interruption, since no other thread delivers to this hook.
        if let Ok(left_ms @ 1..) = u64::try_from(head.due_ms - self.parts.clock().now_ms())
            && head.node != node
        {
            return Ok(Some(Duration::from_millis(left_ms)));
        }
        let zone_path = self.zone_path(hook)?;
        let due_ms =
            self.parts.clock().now_ms().saturating_add_unsigned((hook.timeout + LEASE_MARGIN).as_millis() as u64);
        let leased = Head { node, due_ms, ..head };
        let event = db.transact(|sql| match queue::replace(sql, id, &head, &leased)? {
            true => queue::event(sql, id, head.seq),
            false => Ok(None),
        })?;
        if let Some(event) = event.and_then(|event| select::rebase(event, Path::new("/"), &zone_path)) {
            let is_removed = || self.table().is_ok_and(|table| !all(&table).any(|entry| entry.hook.id == id));
            match self.invoke(hook, &event, None, &|| is_running() && !is_removed()) {
                Ok(()) => {
                    self.observed.delivered.fetch_add(1, Ordering::Relaxed);
                    db.transact(|sql| queue::delete(sql, id, head.seq))?;
                }
                Err(veto) if can_run() && !is_removed() => self.fail(hook, &leased, &veto.0)?,
                Err(_) => {
                    let released = Head { node: String::new(), due_ms: 0, ..head };
                    db.transact(|sql| queue::replace(sql, id, &leased, &released))?;
                }
            }
        }
        Ok(Some(Duration::ZERO))
    }

    /// Schedules the next try of an event, or gives it up.
    fn fail(&self, hook: &Hook, leased: &Head, error: &str) -> Result<()> {
        self.observed.failed.fetch_add(1, Ordering::Relaxed);
        let due_ms = self.parts.clock().now_ms() + (FIRST_BACKOFF_MS << leased.tries.min(MAX_TRIES));
        let next = Head { seq: leased.seq, node: String::new(), due_ms, tries: leased.tries + 1 };
        let is_given_up = self.parts.db.transact(|sql| {
            queue::note_failure(sql, hook.id, error)?;
            let is_last = queue::replace(sql, hook.id, leased, &next)? && next.tries >= MAX_TRIES;
            if is_last {
                queue::delete(sql, hook.id, next.seq)?;
                queue::note_drop(sql, hook.id)?;
            }
            Ok(is_last)
        })?;
        if is_given_up {
            self.note_dropped(hook, 1, format!("event {} after {MAX_TRIES} tries: {error}", next.seq));
        }
        Ok(())
    }
}
