//! Stops the daemon when any thread panics.
//!
//! A panic may leave shared state inconsistent. Everything acknowledged is in the WAL and is recovered at the next
//! start, and users of the mount get errors instead of hanging.

use std::panic::PanicHookInfo;
use std::sync::mpsc::Sender;
use std::time::Duration;

use parking_lot::Mutex;

use super::events::Event;

/// The exit status after a panic.
pub const EXIT_STATUS: i32 = crate::restart::FAILED_STATUS;

/// How long the main thread may take to exit before another does.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Installs a panic hook that logs each panic and reports the first to `events`.
pub fn watch(events: Sender<Event>) {
    let events = Mutex::new(Some(events));
    std::panic::set_hook(Box::new(move |info| {
        tracing::error!("{}", describe(info));
        if info.location().is_some_and(|location| is_caught(location.file())) {
            return;
        }
        if let Some(events) = events.lock().take() {
            // Exit even if the orderly shutdown hangs.
            let _ = std::thread::Builder::new().name("last-resort".to_owned()).spawn(|| {
                std::thread::sleep(SHUTDOWN_TIMEOUT);
                std::process::exit(EXIT_STATUS);
            });
            let _ = events.send(Event::Panicked);
        }
    }));
}

/// Whether a panic in this source file is caught. redb panics on a damaged page, and its driver turns that into an
/// error. The ReBAC engine does the same for the libraries that evaluate conditions.
fn is_caught(file: &str) -> bool {
    ["/redb-", "/cel-", "/antlr4rust-"].iter().any(|library| file.contains(library))
}

fn describe(info: &PanicHookInfo<'_>) -> String {
    let thread = std::thread::current();
    let location = info.location().map_or_else(|| "an unknown location".to_owned(), ToString::to_string);
    let payload = info.payload();
    let text = payload.downcast_ref::<&str>().copied().or_else(|| payload.downcast_ref::<String>().map(String::as_str));
    let message = text.unwrap_or("no message");
    format!(
        "thread {} panicked at {location}: {message}\n{}",
        thread.name().unwrap_or("<unnamed>"),
        std::backtrace::Backtrace::capture()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_redb_panics_are_survived() {
        assert!(is_caught("/home/ann/.cargo/registry/src/index.crates.io-0/redb-4.6.0/src/tree_store/btree.rs"));
        assert!(!is_caught("src/drivers/metastore/redb_metastore.rs"));
        assert!(!is_caught("fuse/adapter/ops.rs"));
    }
}
