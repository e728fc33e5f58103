//! Cancellation of slow requests whose caller has received a fatal signal.
//!
//! A request that waits for a remote store or node, possibly for minutes, checks here whether its caller is still
//! waiting. Signals that the caller catches are ignored, because most programs do not expect EINTR from a file. The
//! exception is a caught termination signal, which cancels the request after a grace period: Python and dd catch
//! Ctrl-C.
//!
//! A FUSE INTERRUPT only speeds up detection. Over io_uring, Linux 6.18 sends none for a signal that arrives before the
//! daemon has taken the request, and Linux never reports a second signal. A waiting thread therefore polls `/proc`.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::fs;
use std::future::Future;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// How often a waiting request checks its caller.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long an interrupt for an unknown request is remembered.
const EARLY_INTERRUPT_TTL: Duration = Duration::from_secs(1);
/// The maximum number of remembered interrupts.
const MAX_EARLY_INTERRUPTS: usize = 64;
/// The maximum number of [`run_detached`] threads.
const MAX_DETACHED_TASKS: usize = 128;
/// SIGHUP, SIGINT, SIGQUIT, SIGKILL, SIGALRM and SIGTERM, as a signal mask in the format of `/proc`.
const FATAL_SIGNALS: u64 = 0x6107;
/// SIGINT, SIGQUIT and SIGTERM, which cancel a request after [`GRACE_PERIOD`] even if they are caught.
const TERMINATION_SIGNALS: u64 = 0x4006;
/// How long a request continues after its caller has caught a termination signal.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

/// The in-flight requests of one FUSE session.
#[derive(Default)]
pub struct Requests {
    slots: Mutex<Vec<Weak<Slot>>>,
    /// Recent interrupts, kept in case no thread has picked up their request yet.
    early: Mutex<VecDeque<(u64, Instant)>>,
    early_count: AtomicUsize,
    session_ended: Arc<AtomicBool>,
}

/// The request that one thread is handling.
struct Slot {
    /// The request's FUSE id, or 0 if there is none.
    request: AtomicU64,
    /// The caller's thread id.
    caller: AtomicU32,
    /// The last request that was interrupted.
    interrupted: AtomicU64,
    /// The request whose caller caught a termination signal, and when that was first seen.
    grace_start: Mutex<Option<(u64, Instant)>>,
    thread: Thread,
    /// Whether the FUSE session has ended.
    session_ended: Arc<AtomicBool>,
}

thread_local! {
    static SLOT: RefCell<Option<(usize, Arc<Slot>)>> = const { RefCell::new(None) };
    static IS_KILLABLE: Cell<bool> = const { Cell::new(false) };
}

/// While it exists, only a fatal signal cancels this thread's request, as in Linux's state `TASK_KILLABLE`.
pub(crate) struct Killable {
    was_killable: bool,
}

impl Killable {
    pub(crate) fn enter() -> Killable {
        Killable { was_killable: IS_KILLABLE.replace(true) }
    }
}

impl Drop for Killable {
    fn drop(&mut self) {
        IS_KILLABLE.set(self.was_killable);
    }
}

/// A guard that marks the current thread as handling a request until it is dropped.
pub struct Entered(());

impl Requests {
    /// Marks the current thread as handling `request`. `caller` is the calling thread's id, or 0 if unknown.
    pub fn enter(&self, request: u64, caller: u32) -> Entered {
        let owner = std::ptr::from_ref(self) as usize;
        SLOT.with_borrow_mut(|entry| {
            if entry.as_ref().is_none_or(|(of, _)| *of != owner) {
                *entry = Some((owner, self.slot()));
            }
            let Some((_, slot)) = entry else { return };
            slot.caller.store(caller, Ordering::Relaxed);
            slot.request.store(request, Ordering::SeqCst);
            if self.early_count.load(Ordering::SeqCst) > 0 && self.was_interrupted(request) {
                slot.interrupted.store(request, Ordering::SeqCst);
            }
        });
        Entered(())
    }

    fn slot(&self) -> Arc<Slot> {
        let slot = Arc::new(Slot {
            request: AtomicU64::new(0),
            caller: AtomicU32::new(0),
            interrupted: AtomicU64::new(0),
            grace_start: Mutex::default(),
            thread: thread::current(),
            session_ended: self.session_ended.clone(),
        });
        let mut slots = self.slots.lock();
        slots.retain(|slot| slot.strong_count() > 0);
        slots.push(Arc::downgrade(&slot));
        slot
    }

    /// Records that the caller of `request` received a signal.
    pub fn interrupt(&self, request: u64) {
        // Record it before searching the slots, so that a concurrent `enter` either finds the record or is found.
        {
            let mut early = self.early.lock();
            if early.len() == MAX_EARLY_INTERRUPTS {
                early.pop_front();
            }
            early.push_back((request, Instant::now()));
            self.early_count.store(early.len(), Ordering::SeqCst);
        }
        for slot in self.slots.lock().iter().filter_map(Weak::upgrade) {
            if slot.request.load(Ordering::SeqCst) == request {
                slot.interrupted.store(request, Ordering::SeqCst);
                slot.thread.unpark();
            }
        }
    }

    /// Cancels all requests, because the FUSE session has ended.
    pub fn end(&self) {
        self.session_ended.store(true, Ordering::SeqCst);
        self.slots.lock().iter().filter_map(Weak::upgrade).for_each(|slot| slot.thread.unpark());
    }

    fn was_interrupted(&self, request: u64) -> bool {
        let mut early = self.early.lock();
        let found = early.iter().any(|(interrupted, _)| *interrupted == request);
        early.retain(|(_, when)| when.elapsed() < EARLY_INTERRUPT_TTL);
        self.early_count.store(early.len(), Ordering::SeqCst);
        found
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        SLOT.with_borrow(|entry| {
            if let Some((_, slot)) = entry {
                slot.request.store(0, Ordering::SeqCst);
            }
        });
    }
}

/// Returns this thread's slot if it is handling a request.
fn current() -> Option<Arc<Slot>> {
    SLOT.with_borrow(|entry| entry.as_ref().map(|(_, slot)| slot.clone()))
        .filter(|slot| slot.request.load(Ordering::SeqCst) != 0)
}

impl Slot {
    fn is_interrupted(&self) -> bool {
        let request = self.request.load(Ordering::SeqCst);
        request != 0 && self.interrupted.load(Ordering::SeqCst) == request
    }

    /// Returns whether the caller has stopped waiting for the reply.
    fn is_cancelled(&self) -> bool {
        if self.session_ended.load(Ordering::SeqCst) {
            return true;
        }
        let caller = self.caller.load(Ordering::Relaxed);
        if caller == 0 {
            return false;
        }
        // Without an INTERRUPT, the caller may not be blocked on this request at all, as with asynchronous I/O.
        match fs::read_to_string(format!("/proc/{caller}/status")) {
            Ok(status) if self.is_interrupted() || is_uninterruptible(&status) => {
                let is_asked_to_end = pending(&status) & TERMINATION_SIGNALS != 0 && !IS_KILLABLE.get();
                has_fatal_signal(&status) || is_asked_to_end && self.grace_period_elapsed()
            }
            Ok(_) => false,
            Err(error) => self.is_interrupted() && error.kind() == std::io::ErrorKind::NotFound,
        }
    }

    fn grace_period_elapsed(&self) -> bool {
        let (request, mut grace_start) = (self.request.load(Ordering::SeqCst), self.grace_start.lock());
        grace_start.take_if(|(earlier, _)| *earlier != request);
        grace_start.get_or_insert_with(|| (request, Instant::now())).1.elapsed() >= GRACE_PERIOD
    }

    /// Polls `outcome` whenever this thread is unparked, until it yields a value. Returns `None` if the request is
    /// cancelled first.
    fn wait_for<T>(&self, mut outcome: impl FnMut() -> Option<T>) -> Option<T> {
        let began = Instant::now();
        loop {
            if let Some(value) = outcome() {
                return Some(value);
            }
            // Most waits are short, and reading `/proc` would slow each of them down.
            let is_due =
                self.is_interrupted() || self.session_ended.load(Ordering::SeqCst) || began.elapsed() >= POLL_INTERVAL;
            if is_due && self.is_cancelled() {
                return None;
            }
            thread::park_timeout(POLL_INTERVAL);
        }
    }
}

/// Returns whether a thread has a fatal signal pending.
pub fn is_killed(thread: u32) -> bool {
    fs::read_to_string(format!("/proc/{thread}/status")).is_ok_and(|status| has_fatal_signal(&status))
}

/// Returns whether the contents of `/proc/PID/status` show a pending fatal signal.
fn has_fatal_signal(status: &str) -> bool {
    pending(status) & !signals(status, "SigCgt:") & FATAL_SIGNALS != 0
}

fn pending(status: &str) -> u64 {
    (signals(status, "SigPnd:") | signals(status, "ShdPnd:")) & !signals(status, "SigBlk:")
}

fn signals(status: &str, name: &str) -> u64 {
    field(status, name).and_then(|set| u64::from_str_radix(set, 16).ok()).unwrap_or(0)
}

/// Returns whether the thread is in uninterruptible sleep, as a FUSE caller is after it has received a signal.
fn is_uninterruptible(status: &str) -> bool {
    field(status, "State:").is_some_and(|state| state.starts_with('D'))
}

fn field<'a>(status: &'a str, name: &str) -> Option<&'a str> {
    status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

/// Returns whether this thread is handling a request that has been cancelled.
pub fn is_cancelled() -> bool {
    current().is_some_and(|slot| slot.is_cancelled())
}

/// Returns whether this thread's request has been interrupted and cancelled. It is cheap enough for every request.
pub fn has_given_up() -> bool {
    current().is_some_and(|slot| slot.is_interrupted() && slot.is_cancelled())
}

/// Returns whether the caller of this thread's request has been told to end, even by a signal that it catches.
pub fn is_terminating() -> bool {
    let Some(slot) = current() else { return false };
    match fs::read_to_string(format!("/proc/{}/status", slot.caller.load(Ordering::Relaxed))) {
        Ok(status) if has_fatal_signal(&status) || pending(&status) & TERMINATION_SIGNALS != 0 => true,
        Ok(_) => slot.session_ended.load(Ordering::SeqCst),
        Err(_) => slot.is_cancelled(),
    }
}

struct Unpark(Thread, AtomicBool);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.1.store(true, Ordering::SeqCst);
        self.0.unpark();
    }
}

/// Waits for a future. If this thread's request is cancelled first, drops the future and returns `None`. The future
/// must be cancel-safe.
pub fn unless_cancelled<T>(future: impl Future<Output = T>) -> Option<T> {
    let Some(slot) = current() else { return Some(crate::block_on(future)) };
    let woken = Arc::new(Unpark(thread::current(), AtomicBool::new(true)));
    let waker = Waker::from(woken.clone());
    let mut context = Context::from_waker(&waker);
    let mut future = pin!(future);
    slot.wait_for(|| {
        while woken.1.swap(false, Ordering::SeqCst) {
            if let Poll::Ready(value) = future.as_mut().poll(&mut context) {
                return Some(value);
            }
        }
        None
    })
}

static DETACHED_TASKS: AtomicUsize = AtomicUsize::new(0);

/// A guard that wakes the waiting thread when a detached task ends, even by panic.
struct TaskGuard(Thread);

impl Drop for TaskGuard {
    fn drop(&mut self) {
        DETACHED_TASKS.fetch_sub(1, Ordering::Relaxed);
        self.0.unpark();
    }
}

/// Runs slow `work` that must not be abandoned midway, and waits for it.
///
/// The work runs on another thread. If this thread's request is cancelled, the call returns `None` and the work
/// continues. The work runs inline if this thread is not handling a request or too many detached tasks are running.
pub fn run_detached<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    if current().is_none() || DETACHED_TASKS.load(Ordering::Relaxed) >= MAX_DETACHED_TASKS {
        return Some(work());
    }
    let (done, ended) = mpsc::channel();
    DETACHED_TASKS.fetch_add(1, Ordering::Relaxed);
    let guard = TaskGuard(thread::current());
    let shared_work = Arc::new(Mutex::new(Some(work)));
    let task_work = shared_work.clone();
    let spawned = thread::Builder::new().name("nexus-wait".into()).spawn(move || {
        // Tuple fields drop in order, so the channel is closed before the waiter is woken.
        let at = (done, guard);
        let work = task_work.lock().take();
        if let Some(work) = work {
            // The waiter may have been cancelled.
            let _ = at.0.send(work());
        }
    });
    if spawned.is_err() {
        // No thread is available: run the work inline, without cancellation.
        let work = shared_work.lock().take();
        return work.map(|work| work());
    }
    current()?.wait_for(|| match ended.try_recv() {
        Err(mpsc::TryRecvError::Empty) => None,
        ended => Some(ended.ok()),
    })?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unblocked_fatal_signals_count() {
        let ends = |own: u64, shared: u64, blocked: u64| {
            has_fatal_signal(&format!(
                "Name:\tcat\nSigPnd:\t{own:016x}\nShdPnd:\t{shared:016x}\nSigBlk:\t{blocked:016x}\n"
            ))
        };
        assert!(ends(0x100, 0, 0) && ends(0, 2, 0) && ends(0x100, 2, 2));
        assert!(!ends(0x10000, 0, 0), "SIGCHLD is not fatal");
        assert!(!ends(0, 0x4000, 0x4000), "SIGTERM is blocked");
        assert!(is_uninterruptible("State:\tD (disk sleep)\n") && !is_uninterruptible("State:\tS (sleeping)\n"));
    }

    /// A dead caller's request is cancelled once it is interrupted, whether that happens before or after `enter`.
    #[test]
    fn an_interrupted_request_of_a_dead_caller_is_cancelled() {
        const GONE: u32 = u32::MAX / 2;
        let requests = Arc::new(Requests::default());
        assert_eq!(unless_cancelled(async { 7 }), Some(7), "outside a request");
        {
            let _at = requests.enter(3, GONE);
            assert_eq!(unless_cancelled(async { 7 }), Some(7), "not interrupted");
            assert!(!is_cancelled(), "another thread may be waiting for this request");
            requests.interrupt(3);
            assert_eq!(unless_cancelled(std::future::pending::<u8>()), None);
        }
        requests.interrupt(5);
        {
            let _at = requests.enter(5, GONE);
            assert_eq!(unless_cancelled(std::future::pending::<u8>()), None, "interrupted before it was entered");
        }
        {
            let _at = requests.enter(7, GONE);
            assert_eq!(run_detached(|| 8), Some(8));
            let other = requests.clone();
            let (go, may_end) = mpsc::channel::<()>();
            let (ended, has_ended) = mpsc::channel();
            let interrupted = thread::spawn(move || other.interrupt(7));
            let left = run_detached(move || {
                let _ = may_end.recv();
                let _ = ended.send(());
            });
            assert_eq!(left, None);
            interrupted.join().unwrap();
            go.send(()).unwrap();
            has_ended.recv_timeout(Duration::from_secs(20)).unwrap();
        }
        requests.interrupt(9);
        let _at = requests.enter(9, std::process::id());
        let value = unless_cancelled(async {
            thread::sleep(Duration::from_millis(1));
            9
        });
        assert_eq!(value, Some(9), "a live caller gets its reply");
        let other = requests.clone();
        let ends = thread::spawn(move || other.end());
        assert_eq!(unless_cancelled(std::future::pending::<u8>()), None, "the session has ended");
        ends.join().unwrap();
    }
}
