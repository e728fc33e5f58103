//! [`Snapshotter`]: takes and removes snapshots of a directory continuously, while a test works in it.

use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::failure::{Check, During, Stop};
use crate::tool::Tool;

/// The pause between two snapshots.
const INTERVAL: Duration = Duration::from_millis(50);
/// The number of snapshots that exist at once.
const KEPT: u64 = 3;

/// A thread that runs the snapshot commands. It ends soon after this is dropped.
pub(crate) struct Snapshotter {
    stop: Sender<()>,
    thread: JoinHandle<Check<u64>>,
}

impl Snapshotter {
    /// Starts with the snapshot numbered `first`. Those before it must be as an earlier snapshotter left them.
    pub(crate) fn start(binary: &Path, dir: &Path, first: u64) -> Snapshotter {
        let (binary, dir, (stop, stopped)) = (binary.to_owned(), dir.to_owned(), mpsc::channel());
        let thread = thread::spawn(move || {
            let command = || Tool::new(&binary).within(&dir).arg("snapshot");
            let mut number = first;
            loop {
                command().args(["create", ".", &format!("s{number}")]).ok()?;
                if let Some(old) = number.checked_sub(KEPT) {
                    command().args(["rm", &format!("s{old}")]).ok()?;
                }
                number += 1;
                if stopped.recv_timeout(INTERVAL) != Err(RecvTimeoutError::Timeout) {
                    return Ok(number);
                }
            }
        });
        Snapshotter { stop, thread }
    }

    /// Fails if a command has failed. Returns the number of the next snapshot.
    pub(crate) fn stop(self) -> Check<u64> {
        drop(self.stop);
        let ended = self.thread.join().map_err(|_| Stop::Failed("the snapshot thread panicked".to_owned()))?;
        ended.during("taking and removing snapshots")
    }
}
