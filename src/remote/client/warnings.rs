//! Passes on what a server says of this process's token, once.

use std::sync::OnceLock;

use nexus_kernel::util::text::printable;
use parking_lot::Mutex;

static LISTENER: OnceLock<fn(&str)> = OnceLock::new();
static LAST: Mutex<String> = Mutex::new(String::new());

/// Sends the warnings to `listener`, and not to the log.
pub fn set_warning_listener(listener: fn(&str)) {
    let _ = LISTENER.set(listener);
}

/// Reports a server's warning, unless it is the same as the last.
pub fn report_warning(text: &str) {
    if std::mem::replace(&mut *LAST.lock(), text.to_owned()) == text {
        return;
    }
    let text = printable(text).to_string();
    match LISTENER.get() {
        Some(listener) => listener(&text),
        None => tracing::warn!("{text}"),
    }
}
