//! Passes the turn between real threads, from their creation to their exit.

#![allow(unsafe_code, reason = "this replaces pthread_create and pthread_join, and waits on real futexes")]

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;
use std::{io, mem};

use libc::{pthread_attr_t, pthread_t};

use crate::host::Host;
use crate::scheduler::{Event, ThreadId};
use crate::{entry, kernel, linux};

/// How often glibc calls the destructor of a key whose value is set again.
const DESTRUCTOR_ROUNDS: usize = 4;

type Routine = unsafe extern "C" fn(*mut c_void) -> *mut c_void;

thread_local! {
    /// `None` outside the simulation, and while the thread runs the simulator's own code.
    static CURRENT: Cell<Option<ThreadId>> = const { Cell::new(None) };
}

/// The key whose destructor takes a thread out of the simulation.
static EXIT_KEY: AtomicU32 = AtomicU32::new(0);
/// Linux's id of a thread that has passed the turn on for the last time, and may still be running. Zero if there is none.
static EXITING: AtomicUsize = AtomicUsize::new(0);

/// The calling thread, if its calls are simulated.
pub(crate) fn current() -> Option<ThreadId> {
    CURRENT.get()
}

/// Runs `work` with its system calls going to Linux.
pub(crate) fn outside_simulation<T>(work: impl FnOnce() -> T) -> T {
    let thread = CURRENT.take();
    let result = work();
    CURRENT.set(thread);
    result
}

/// The real futex on which a thread waits for its turn. It is never freed, because the thread that gives the turn
/// may still be using it when the other one has exited.
#[derive(Default)]
pub(crate) struct Turn(AtomicU32);

impl Turn {
    fn give(&self) {
        self.0.store(1, Ordering::Release);
        self.futex(libc::FUTEX_WAKE, 1);
    }

    fn take(&self) {
        while self.0.swap(0, Ordering::Acquire) == 0 {
            self.futex(libc::FUTEX_WAIT, 0);
        }
        await_exiting_thread();
    }

    fn futex(&self, operation: c_int, value: usize) {
        let operation = (operation | libc::FUTEX_PRIVATE_FLAG) as usize;
        // SAFETY: the word outlives the call.
        let _ = unsafe { linux::call(libc::SYS_futex, [self.0.as_ptr() as usize, operation, value, 0, 0, 0]) };
    }
}

/// An exiting thread still returns its stack and its cache of the heap, on which later addresses depend.
fn await_exiting_thread() {
    let thread = EXITING.swap(0, Ordering::Relaxed);
    // SAFETY: signal 0 only checks that the thread exists, and neither call takes a pointer.
    unsafe {
        while thread != 0 && linux::call(libc::SYS_tkill, [thread, 0, 0, 0, 0, 0]).is_ok() {
            let _ = linux::call(libc::SYS_sched_yield, [0; 6]);
        }
    }
}

/// Lets the scheduler choose who runs next, and returns when that is the calling thread.
fn pass_turn(this: ThreadId) {
    let (next, own) = kernel::with(|kernel| (kernel.next_turn(), kernel.scheduler.turn_of(this)));
    if !std::ptr::eq(next, own) {
        next.give();
        own.take();
    }
}

/// Waits for an event or a deadline, whichever comes first. Returns whether it was the event.
pub(crate) fn wait(this: ThreadId, event: Option<Event>, deadline: Option<Duration>) -> bool {
    kernel::with(|kernel| kernel.scheduler.block(this, event, deadline));
    pass_turn(this);
    kernel::with(|kernel| !kernel.scheduler.has_timed_out(this))
}

/// Waits while simulated time passes.
pub(crate) fn sleep(this: ThreadId, time: Duration) {
    wait(this, None, Some(crate::now() + time));
}

/// Now and then lets other threads run first.
pub(crate) fn maybe_preempt(this: ThreadId) {
    if let Some(stall) = kernel::with(|kernel| kernel.scheduler.draw_preemption()) {
        sleep(this, stall);
    }
}

/// Makes the calling thread the first of the simulation.
pub(crate) fn adopt_first() -> io::Result<()> {
    let mut key = 0;
    // SAFETY: the call fills the key.
    if unsafe { libc::pthread_key_create(&raw mut key, Some(leave)) } != 0 {
        return Err(io::Error::other("pthread_key_create has failed"));
    }
    EXIT_KEY.store(key, Ordering::Relaxed);
    entry::trap_direct_calls()?;
    CURRENT.set(Some(kernel::with(|kernel| {
        let first = kernel.scheduler.add_thread(Host::DIRECTOR);
        kernel.next_turn();
        first
    })));
    Ok(())
}

/// What a new thread needs to begin.
struct Launch {
    id: ThreadId,
    turn: &'static Turn,
    routine: Routine,
    argument: *mut c_void,
}

#[unsafe(no_mangle)]
#[inline(never)]
unsafe extern "C" fn pthread_create(
    handle: *mut pthread_t,
    attributes: *const pthread_attr_t,
    routine: Routine,
    argument: *mut c_void,
) -> c_int {
    type Create = unsafe extern "C" fn(*mut pthread_t, *const pthread_attr_t, Routine, *mut c_void) -> c_int;
    // SAFETY: this is the signature of pthread_create(3).
    let create: Create = unsafe { mem::transmute(linux::original(c"pthread_create")) };
    let Some(this) = current() else {
        // SAFETY: the caller's arguments are passed on.
        return unsafe { create(handle, attributes, routine, argument) };
    };
    kernel::with(|kernel| {
        let id = kernel.scheduler.add_child(this);
        let launch = Box::new(Launch { id, turn: kernel.scheduler.turn_of(id), routine, argument });
        // SAFETY: `enter` takes over the box, and a successful call has filled the handle.
        unsafe {
            assert_eq!(create(handle, attributes, enter, Box::into_raw(launch).cast()), 0, "no thread can be started");
            kernel.scheduler.set_handle(id, *handle);
        }
    });
    maybe_preempt(this);
    0
}

unsafe extern "C" fn enter(launch: *mut c_void) -> *mut c_void {
    // SAFETY: `pthread_create` has passed a box. It is freed only once this thread has the turn.
    let launch = unsafe {
        (*launch.cast::<Launch>()).turn.take();
        Box::from_raw(launch.cast::<Launch>())
    };
    entry::trap_direct_calls().expect("the first thread could trap its calls");
    CURRENT.set(Some(launch.id));
    // SAFETY: the key exists, and the routine gets the argument that was meant for it.
    unsafe {
        libc::pthread_setspecific(EXIT_KEY.load(Ordering::Relaxed), std::ptr::without_provenance(1));
        (launch.routine)(launch.argument)
    }
}

/// Asks to be called again until the last round, so that the program's own destructors still have the turn.
unsafe extern "C" fn leave(round: *mut c_void) {
    if (round as usize) < DESTRUCTOR_ROUNDS {
        // SAFETY: the key exists.
        unsafe { libc::pthread_setspecific(EXIT_KEY.load(Ordering::Relaxed), (round as usize + 1) as *const c_void) };
        return;
    }
    let this = CURRENT.take().expect("only simulated threads set the key");
    let next = kernel::with(|kernel| {
        kernel.scheduler.remove_thread(this);
        kernel.next_turn()
    });
    // SAFETY: the call takes no argument.
    EXITING.store(unsafe { libc::gettid() } as usize, Ordering::Relaxed);
    next.give();
}

#[unsafe(no_mangle)]
#[inline(never)]
unsafe extern "C" fn pthread_join(handle: pthread_t, result: *mut *mut c_void) -> c_int {
    if let Some(this) = current()
        && let Some(other) = kernel::with(|kernel| kernel.scheduler.find_by_handle(handle))
    {
        wait(this, Some(Event::Exit(other)), None);
    }
    // SAFETY: this is the signature of pthread_join(3), and the caller's arguments are passed on.
    unsafe {
        let join: unsafe extern "C" fn(pthread_t, *mut *mut c_void) -> c_int =
            mem::transmute(linux::original(c"pthread_join"));
        join(handle, result)
    }
}
