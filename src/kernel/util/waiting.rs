//! Tells a pool of threads that one of them waits for something slow, such as the command of a guard. The pool can then
//! start another, so that the requests which need nothing slow go on.

use std::cell::RefCell;
use std::rc::Rc;

/// What a thread of a pool has just done.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wait {
    /// It has begun to wait.
    Began,
    /// It works again.
    Ended,
}

type Listener = Rc<dyn Fn(Wait)>;

thread_local! {
    static LISTENER: RefCell<Option<Listener>> = const { RefCell::new(None) };
}

/// Runs `work`, and tells `listener` of each of its waits.
pub fn observe<T>(listener: impl Fn(Wait) + 'static, work: impl FnOnce() -> T) -> T {
    let outer = LISTENER.replace(Some(Rc::new(listener)));
    let result = work();
    LISTENER.set(outer);
    result
}

/// Runs `wait`, which uses next to no CPU and may take long.
pub fn during<T>(wait: impl FnOnce() -> T) -> T {
    // Taking the listener makes nested waits count once.
    let Some(listener) = LISTENER.take() else { return wait() };
    listener(Wait::Began);
    let result = wait();
    listener(Wait::Ended);
    LISTENER.set(Some(listener));
    result
}
