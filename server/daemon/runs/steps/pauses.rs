//! [`Pauses`]: how long a run's changes have paused. A log does not count, or one server in the background would prevent all steps.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nexus_kernel::FileId;

const MAX_FILES: usize = 10_000;
/// A file of any name counts as a log once it has been written for so many times the length of a pause, without one.
const LOG_AFTER_PAUSES: u32 = 2;

#[derive(Default)]
pub(crate) struct Pauses {
    /// Known once the supervisor has asked.
    pub length: Option<Duration>,
    /// That of the current step.
    pub last_change: Option<Instant>,
    files: HashMap<FileId, Writes>,
}

/// The writes to one file since they last paused.
struct Writes {
    first: Instant,
    last: Instant,
    has_log_name: bool,
}

pub(super) fn has_log_name(path: &Path) -> bool {
    nexus_history::rules::undo::has_log_name(path.as_os_str().as_encoded_bytes())
}

impl Pauses {
    pub(super) fn add_change(&mut self, now: Instant, written: Option<FileId>, path: &dyn Fn() -> PathBuf) {
        if let Some((file, length)) = written.zip(self.length) {
            if self.files.len() >= MAX_FILES {
                self.files.clear();
            }
            let new = || Writes { first: now, last: now, has_log_name: has_log_name(&path()) };
            let writes = self.files.entry(file).or_insert_with(new);
            if now - writes.last > length {
                *writes = new();
            }
            writes.last = now;
            if writes.has_log_name || now - writes.first > length.saturating_mul(LOG_AFTER_PAUSES) {
                return;
            }
        }
        self.last_change = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_to_a_log_do_not_end_a_pause() {
        let start = Instant::now();
        let last_change_sec = |name: &str, interval_sec| {
            let mut pauses = Pauses { length: Some(Duration::from_secs(10)), ..Pauses::default() };
            for sec in (0..=60).step_by(interval_sec) {
                pauses.add_change(start + Duration::from_secs(sec), Some(FileId::ROOT), &|| name.into());
            }
            pauses.last_change.map(|last| (last - start).as_secs())
        };
        assert_eq!(last_change_sec("dev.log", 1), None);
        assert_eq!(last_change_sec("requests.jsonl", 1), Some(20));
        assert_eq!(last_change_sec("log.rs", 15), Some(60));
    }
}
