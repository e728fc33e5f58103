//! Progress bars and spinners, drawn on standard error if it is a terminal.

use std::cell::Cell;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use nexus_kernel::util::text::printable;

use nexus_control::with_progress;

const REDRAW_INTERVAL: Duration = Duration::from_millis(120);
/// How often [`Progress::during_or_logged`] prints a line.
const LOG_INTERVAL: Duration = Duration::from_secs(3);
const SPINNER: &str = "{spinner} [{elapsed}] {wide_msg}";
const BYTES: &str = "{msg} [{bar:24}] {binary_bytes} of {binary_total_bytes}, {binary_bytes_per_sec}, {eta} left";

/// The progress of a long operation. Dropping it erases it.
pub(crate) struct Progress(ProgressBar);

impl Progress {
    /// Starts a spinner with the elapsed time.
    pub(crate) fn spinner(phase: &str) -> Progress {
        let progress = Progress(ProgressBar::no_length().with_style(style(SPINNER)));
        progress.set_phase(phase);
        if !progress.0.is_hidden() {
            progress.0.enable_steady_tick(REDRAW_INTERVAL);
        }
        progress
    }

    /// Shows a spinner while `work` runs, with what the daemon reports about its requests.
    pub(crate) fn during<T>(phase: &str, work: impl FnOnce() -> T) -> T {
        Progress::spinner(phase).follow(work)
    }

    /// Like [`Progress::during`], but prints a line every few seconds if standard error is no terminal.
    pub(crate) fn during_or_logged<T>(phase: &'static str, work: impl FnOnce() -> T) -> T {
        let progress = Progress::spinner(phase);
        if !progress.0.is_hidden() {
            return progress.follow(work);
        }
        let printed = Cell::new(Instant::now());
        let print = move |text: &str| {
            if printed.get().elapsed() >= LOG_INTERVAL {
                printed.set(Instant::now());
                eprintln!("{phase}: {}", printable(text));
            }
        };
        with_progress(print, work)
    }

    /// Runs `work`, and adds to the current phase what the daemon reports about its requests.
    pub(crate) fn follow<T>(&self, work: impl FnOnce() -> T) -> T {
        let bar = self.0.clone();
        let phase = bar.message();
        with_progress(move |text| bar.set_message(format!("{phase}: {}", printable(text))), work)
    }

    /// Erases the progress for good, before output begins.
    pub(crate) fn clear(&self) {
        if !self.0.is_finished() {
            self.0.finish_and_clear();
        }
    }

    /// Says what the operation is doing.
    pub(crate) fn set_phase(&self, phase: &str) {
        self.0.set_message(printable(phase).to_string());
    }

    /// Turns the spinner into a bar that counts bytes, once there are any, and moves it.
    pub(crate) fn set_bytes(&self, done: u64, total: u64) {
        if total == 0 {
            return;
        }
        let is_spinner = self.0.length().is_none();
        self.0.set_length(total);
        self.0.set_position(done);
        if is_spinner {
            self.0.set_style(style(BYTES));
        }
    }

    /// Hides the progress while `print` writes to the terminal.
    pub(crate) fn suspend(&self, print: impl FnOnce()) {
        self.0.suspend(print);
    }
}

fn style(template: &str) -> ProgressStyle {
    let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_spinner());
    style.progress_chars("#>-").tick_chars("|/-\\ ")
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use indicatif::ProgressDrawTarget;

    use super::*;

    #[test]
    fn templates_are_valid() {
        for template in [SPINNER, BYTES] {
            assert!(ProgressStyle::with_template(template).is_ok(), "{template}");
        }
    }

    #[test]
    fn a_bar_follows_the_bytes_and_ends_when_dropped() {
        let progress = Progress::spinner("a\nb");
        let bar = progress.0.clone();
        bar.set_draw_target(ProgressDrawTarget::hidden());
        for (done, total) in [(0, 100), (50, 100), (99, 200), (u64::MAX, u64::MAX)] {
            progress.set_bytes(done, total);
            assert_eq!((bar.position(), bar.length()), (done, Some(total)));
        }
        assert_eq!(bar.message(), "a\\nb");
        drop(progress);
        assert!(bar.is_finished());
    }
}
