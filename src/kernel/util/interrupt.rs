//! Requests whose caller gives up. A request that waits for something far away, for minutes maybe, asks
//! here whether anybody still waits for it: the process that made it got a signal that ends it.
//!
//! Other signals do not count: a program that catches one goes on, and most expect no EINTR of a file. Only one that
//! asks it to end does although it is caught, after a while: Python and dd catch Ctrl-C.
//!
//! INTERRUPT only makes that known sooner. Over io_uring the kernel sends none for a signal that comes before the
//! daemon has taken the request (Linux 6.18), and it never tells of a second one: so who waits keeps looking.

use std::cell::RefCell;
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

/// How often the caller of a request that waits is looked at.
const LOOK: Duration = Duration::from_millis(100);
/// How long a signal counts for a request that is not known yet.
const EARLY: Duration = Duration::from_secs(1);
/// Such signals at the most.
const MOST_EARLY: usize = 64;
/// Works on threads of their own, at the most.
const MOST_WORKS: usize = 128;
/// SIGHUP, SIGINT, SIGQUIT, SIGKILL, SIGALRM and SIGTERM, as /proc writes sets of signals.
const ENDING: u64 = 0x6107;
/// SIGINT, SIGQUIT and SIGTERM, and how long a program that catches them still waits for its answer.
const ASKING: u64 = 0x4006;
const GRACE: Duration = Duration::from_secs(2);

/// The requests of one session.
#[derive(Default)]
pub struct Requests {
    slots: Mutex<Vec<Weak<Slot>>>,
    /// Signals for requests that no thread has taken up, or that are answered.
    early: Mutex<VecDeque<(u64, Instant)>>,
    early_count: AtomicUsize,
    is_over: Arc<AtomicBool>,
}

/// What a thread is at.
struct Slot {
    /// Which request, by the kernel's number; 0 for none.
    request: AtomicU64,
    /// Whose.
    caller: AtomicU32,
    /// The request whose caller got a signal.
    told: AtomicU64,
    /// The request whose caller was asked to end, and when that was first seen.
    asked: Mutex<Option<(u64, Instant)>>,
    thread: Thread,
    /// The session has ended.
    is_over: Arc<AtomicBool>,
}

thread_local! {
    static SLOT: RefCell<Option<(usize, Arc<Slot>)>> = const { RefCell::new(None) };
}

/// A request that a thread is at, until this is dropped.
pub struct Entered(());

impl Requests {
    /// From now on, this thread is at a request of the thread `caller` (0 if that is not known).
    pub fn enter(&self, request: u64, caller: u32) -> Entered {
        let owner = std::ptr::from_ref(self) as usize;
        SLOT.with_borrow_mut(|place| {
            if place.as_ref().is_none_or(|(of, _)| *of != owner) {
                *place = Some((owner, self.slot()));
            }
            let Some((_, slot)) = place else { return };
            slot.caller.store(caller, Ordering::Relaxed);
            slot.request.store(request, Ordering::SeqCst);
            if self.early_count.load(Ordering::SeqCst) > 0 && self.was_told(request) {
                slot.told.store(request, Ordering::SeqCst);
            }
        });
        Entered(())
    }

    fn slot(&self) -> Arc<Slot> {
        let slot = Arc::new(Slot {
            request: AtomicU64::new(0),
            caller: AtomicU32::new(0),
            told: AtomicU64::new(0),
            asked: Mutex::default(),
            thread: thread::current(),
            is_over: self.is_over.clone(),
        });
        let mut slots = self.slots.lock();
        slots.retain(|slot| slot.strong_count() > 0);
        slots.push(Arc::downgrade(&slot));
        slot
    }

    /// The caller of a request got a signal.
    pub fn interrupt(&self, request: u64) {
        // Kept first: either the thread that takes the request up finds it, or it is found at it.
        {
            let mut early = self.early.lock();
            if early.len() == MOST_EARLY {
                early.pop_front();
            }
            early.push_back((request, Instant::now()));
            self.early_count.store(early.len(), Ordering::SeqCst);
        }
        for slot in self.slots.lock().iter().filter_map(Weak::upgrade) {
            if slot.request.load(Ordering::SeqCst) == request {
                slot.told.store(request, Ordering::SeqCst);
                slot.thread.unpark();
            }
        }
    }

    /// The session has ended: nobody waits for any request.
    pub fn end(&self) {
        self.is_over.store(true, Ordering::SeqCst);
        self.slots.lock().iter().filter_map(Weak::upgrade).for_each(|slot| slot.thread.unpark());
    }

    fn was_told(&self, request: u64) -> bool {
        let mut early = self.early.lock();
        let found = early.iter().any(|(told, _)| *told == request);
        early.retain(|(_, when)| when.elapsed() < EARLY);
        self.early_count.store(early.len(), Ordering::SeqCst);
        found
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        SLOT.with_borrow(|place| {
            if let Some((_, slot)) = place {
                slot.request.store(0, Ordering::SeqCst);
            }
        });
    }
}

/// The request that this thread is at, if any.
fn current() -> Option<Arc<Slot>> {
    SLOT.with_borrow(|place| place.as_ref().map(|(_, slot)| slot.clone()))
        .filter(|slot| slot.request.load(Ordering::SeqCst) != 0)
}

impl Slot {
    fn is_told(&self) -> bool {
        let request = self.request.load(Ordering::SeqCst);
        request != 0 && self.told.load(Ordering::SeqCst) == request
    }

    /// Whether nobody waits for the answer any more.
    fn is_cancelled(&self) -> bool {
        if self.is_over.load(Ordering::SeqCst) {
            return true;
        }
        let caller = self.caller.load(Ordering::Relaxed);
        if caller == 0 {
            return false;
        }
        // Without an INTERRUPT it may be a request that its thread does not wait for, as one of asynchronous I/O is.
        match fs::read_to_string(format!("/proc/{caller}/status")) {
            Ok(status) if self.is_told() || is_held(&status) => {
                is_ending(&status) || pending(&status) & ASKING != 0 && self.has_had_grace()
            }
            Ok(_) => false,
            Err(error) => self.is_told() && error.kind() == std::io::ErrorKind::NotFound,
        }
    }

    fn has_had_grace(&self) -> bool {
        let (request, mut asked) = (self.request.load(Ordering::SeqCst), self.asked.lock());
        asked.take_if(|(earlier, _)| *earlier != request);
        asked.get_or_insert_with(|| (request, Instant::now())).1.elapsed() >= GRACE
    }

    /// Waits until there is an outcome, for which this thread is unparked; `None` if the request is given up before.
    fn wait_for<T>(&self, mut outcome: impl FnMut() -> Option<T>) -> Option<T> {
        let began = Instant::now();
        loop {
            if let Some(value) = outcome() {
                return Some(value);
            }
            // Most waits are short, and a look into /proc would add to each.
            let is_due = self.is_told() || self.is_over.load(Ordering::SeqCst) || began.elapsed() >= LOOK;
            if is_due && self.is_cancelled() {
                return None;
            }
            thread::park_timeout(LOOK);
        }
    }
}

/// Whether a thread has a signal before it that ends it.
pub fn is_killed(thread: u32) -> bool {
    fs::read_to_string(format!("/proc/{thread}/status")).is_ok_and(|status| is_ending(&status))
}

/// The same, by its status in /proc.
fn is_ending(status: &str) -> bool {
    pending(status) & !signals(status, "SigCgt:") & ENDING != 0
}

fn pending(status: &str) -> u64 {
    (signals(status, "SigPnd:") | signals(status, "ShdPnd:")) & !signals(status, "SigBlk:")
}

fn signals(status: &str, name: &str) -> u64 {
    field(status, name).and_then(|set| u64::from_str_radix(set, 16).ok()).unwrap_or(0)
}

/// Whether it sleeps in spite of signals, as it does once one has found it waiting for an answer.
fn is_held(status: &str) -> bool {
    field(status, "State:").is_some_and(|state| state.starts_with('D'))
}

fn field<'a>(status: &'a str, name: &str) -> Option<&'a str> {
    status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

/// Whether the request that this thread is at, if any, was given up.
pub fn is_cancelled() -> bool {
    current().is_some_and(|slot| slot.is_cancelled())
}

struct Unpark(Thread, AtomicBool);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.1.store(true, Ordering::SeqCst);
        self.0.unpark();
    }
}

/// Waits for a future, or until whoever made this thread's request gives up: then `None`, and the future
/// is dropped. It must be one that may be.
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

static WORKS: AtomicUsize = AtomicUsize::new(0);

/// Tells that a work has ended, however it did.
struct Working(Thread);

impl Drop for Working {
    fn drop(&mut self) {
        WORKS.fetch_sub(1, Ordering::Relaxed);
        self.0.unpark();
    }
}

/// Does `work`, which may take long, and must be ended once it is begun: on another thread, so that this
/// one can go when its request is given up (`None`), and the work goes on. Where too much goes on so
/// already, or for a thread that is at no request, it is done here.
pub fn run_detached<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    if current().is_none() || WORKS.load(Ordering::Relaxed) >= MOST_WORKS {
        return Some(work());
    }
    let (done, ended) = mpsc::channel();
    WORKS.fetch_add(1, Ordering::Relaxed);
    let working = Working(thread::current());
    let kept = Arc::new(Mutex::new(Some(work)));
    let theirs = kept.clone();
    let spawned = thread::Builder::new().name("nexus-wait".into()).spawn(move || {
        // Dropped in this order, so that the end is told once it can be seen.
        let at = (done, working);
        let work = theirs.lock().take();
        if let Some(work) = work {
            // Whoever waited may be gone.
            let _ = at.0.send(work());
        }
    });
    if spawned.is_err() {
        // Without a thread for it, nobody can go.
        let work = kept.lock().take();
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
    fn only_signals_count_that_would_end_a_thread_now() {
        let ends = |own: u64, shared: u64, blocked: u64| {
            is_ending(&format!("Name:\tcat\nSigPnd:\t{own:016x}\nShdPnd:\t{shared:016x}\nSigBlk:\t{blocked:016x}\n"))
        };
        assert!(ends(0x100, 0, 0) && ends(0, 2, 0) && ends(0x100, 2, 2));
        assert!(!ends(0x10000, 0, 0), "SIGCHLD ends nobody");
        assert!(!ends(0, 0x4000, 0x4000), "it will look at SIGTERM when it likes");
        assert!(is_held("State:\tD (disk sleep)\n") && !is_held("State:\tS (sleeping)\n"));
    }

    /// A request of a thread that is gone is given up once its signal is told, early or late, and not before.
    #[test]
    fn what_nobody_waits_for_is_let_go() {
        const GONE: u32 = u32::MAX / 2;
        let requests = Arc::new(Requests::default());
        assert_eq!(unless_cancelled(async { 7 }), Some(7), "at no request");
        {
            let _at = requests.enter(3, GONE);
            assert_eq!(unless_cancelled(async { 7 }), Some(7), "nothing is told");
            assert!(!is_cancelled(), "another thread may wait for what this one has asked for");
            requests.interrupt(3);
            assert_eq!(unless_cancelled(std::future::pending::<u8>()), None);
        }
        requests.interrupt(5);
        {
            let _at = requests.enter(5, GONE);
            assert_eq!(unless_cancelled(std::future::pending::<u8>()), None, "told before it was taken up");
        }
        {
            let _at = requests.enter(7, GONE);
            assert_eq!(run_detached(|| 8), Some(8));
            let other = requests.clone();
            let (go, may_end) = mpsc::channel::<()>();
            let (ended, has_ended) = mpsc::channel();
            let told = thread::spawn(move || other.interrupt(7));
            let left = run_detached(move || {
                let _ = may_end.recv();
                let _ = ended.send(());
            });
            assert_eq!(left, None);
            told.join().unwrap();
            go.send(()).unwrap();
            has_ended.recv_timeout(Duration::from_secs(20)).unwrap();
        }
        requests.interrupt(9);
        let _at = requests.enter(9, std::process::id());
        let value = unless_cancelled(async {
            thread::sleep(Duration::from_millis(1));
            9
        });
        assert_eq!(value, Some(9), "whoever lives is answered");
        let other = requests.clone();
        let ends = thread::spawn(move || other.end());
        assert_eq!(unless_cancelled(std::future::pending::<u8>()), None, "its session has ended");
        ends.join().unwrap();
    }
}
