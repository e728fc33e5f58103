//! Passes the progress that a daemon reports to whoever shows it on this thread.

use std::cell::RefCell;
use std::rc::Rc;

type Listener = Rc<dyn Fn(&str)>;

thread_local! {
    static LISTENER: RefCell<Option<Listener>> = const { RefCell::new(None) };
}

/// Runs `work`. The requests that it sends ask for progress, which goes to `listener`.
pub fn with_progress<T>(listener: impl Fn(&str) + 'static, work: impl FnOnce() -> T) -> T {
    let previous = LISTENER.replace(Some(Rc::new(listener)));
    let result = work();
    LISTENER.set(previous);
    result
}

pub(super) fn listener() -> Option<Listener> {
    LISTENER.with_borrow(Clone::clone)
}
