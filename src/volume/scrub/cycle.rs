//! [`Cycle`]: the background scrub of the content in one place, in small steps that resume after a restart.
//!
//! Its progress is a line of text in `scrub.local` or `scrub.remote`: `at BLOB OFFSET` during a pass, and `done SECONDS`
//! with the Unix time at which the last one ended. The numbers are decimal.

use std::collections::VecDeque;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nexus_content::integrity::{ScrubTarget, Scrubbable, scrub_targets};
use nexus_kernel::{BlobId, Error, Result};

use super::{ScrubScope, VerifyPolicy};
use crate::volume::atomic_file::write_atomically;

/// The bytes that one step reads, unless the rate is lower than this per second.
const MAX_STEP_BYTES: u64 = 1 << 20;
/// Steps are multiples of this, the largest frame size. No step counts as less.
const MIN_STEP_BYTES: u64 = 64 << 10;
/// How much progress a crash can lose.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);
/// The pause after a failure, such as an unreachable store.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(600);
/// Downloads cost money, so the rate is divided by this for remote stores.
pub(super) const REMOTE_RATE_DIVISOR: u64 = 64;
/// The interval is multiplied by this for remote stores.
pub(super) const REMOTE_INTERVAL_FACTOR: u32 = 4;

/// Where content is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Place {
    Local,
    Remote,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Progress {
    /// No pass has ever begun. The volume was opened at this time.
    Never { opened_s: u64 },
    /// A pass continues at this byte.
    At { blob: BlobId, offset: u64 },
    /// The last pass ended at this time.
    Done { ended_s: u64 },
}

/// The passes over the content in one place.
pub(crate) struct Cycle {
    place: Place,
    path: PathBuf,
    progress: Progress,
    saved: Progress,
    saved_at: Instant,
    /// The blobs that the current pass has yet to finish. It is empty until they have been listed.
    left: VecDeque<ScrubTarget>,
    last_step: Option<Step>,
}

/// A step that was taken, and so delays the next.
#[derive(Clone, Copy)]
struct Step {
    ended: Instant,
    /// `None` if it failed.
    bytes: Option<u64>,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Place::Local => "local",
            Place::Remote => "remote",
        })
    }
}

impl Cycle {
    /// Loads the progress from the data directory `dir`. Without a readable one, it starts over.
    pub(super) fn load(place: Place, dir: &Path, now_s: u64) -> Cycle {
        let path = dir.join(format!("scrub.{place}"));
        let stored = std::fs::read_to_string(&path).ok().and_then(|text| parse(&text));
        let progress = stored.unwrap_or(Progress::Never { opened_s: now_s });
        Cycle {
            place,
            path,
            progress,
            saved: progress,
            saved_at: Instant::now(),
            left: VecDeque::new(),
            last_step: None,
        }
    }

    /// Takes a step if one is due. During a pass, returns the time until the next.
    pub(super) fn advance(
        &mut self,
        holders: &[&dyn Scrubbable],
        policy: &VerifyPolicy,
        now_s: u64,
    ) -> Option<Duration> {
        let rate = self.rate(policy)?;
        if !self.is_pass_due(policy, now_s) {
            return None;
        }
        if self.wait(rate).is_zero() {
            let step_bytes = (rate - rate % MIN_STEP_BYTES).clamp(MIN_STEP_BYTES, MAX_STEP_BYTES);
            let step_bytes = if self.place == Place::Remote { MAX_STEP_BYTES } else { step_bytes };
            let bytes = self.step(holders, step_bytes, now_s);
            if let Err(error) = &bytes {
                tracing::warn!("the background scrub of {} content will be retried: {error}", self.place);
            }
            self.last_step = Some(Step { ended: Instant::now(), bytes: bytes.ok() });
            if matches!(self.progress, Progress::Done { .. }) || self.saved_at.elapsed() >= SAVE_INTERVAL {
                self.save();
            }
        }
        Some(self.wait(rate))
    }

    /// Saves the progress if it has changed.
    pub(super) fn save(&mut self) {
        let text = match self.progress {
            _ if self.progress == self.saved => return,
            Progress::Never { .. } => return,
            Progress::At { blob, offset } => format!("at {} {offset}\n", blob.0),
            Progress::Done { ended_s } => format!("done {ended_s}\n"),
        };
        self.saved_at = Instant::now();
        match write_atomically(&self.path, text.as_bytes()) {
            Ok(()) => self.saved = self.progress,
            Err(error) => tracing::warn!("cannot save the progress of the background scrub: {error}"),
        }
    }

    /// The rate in bytes per second, or `None` if this place is not scrubbed.
    fn rate(&self, policy: &VerifyPolicy) -> Option<u64> {
        match (policy.scrub, self.place) {
            (ScrubScope::Off, _) | (ScrubScope::Local, Place::Remote) => None,
            (_, Place::Local) => Some(policy.scrub_bytes_per_s.max(1)),
            (_, Place::Remote) => Some((policy.scrub_bytes_per_s / REMOTE_RATE_DIVISOR).max(1)),
        }
    }

    fn is_pass_due(&self, policy: &VerifyPolicy, now_s: u64) -> bool {
        let (interval, first_delay) = match self.place {
            Place::Local => (policy.scrub_interval, Duration::from_secs(60)),
            Place::Remote => (policy.scrub_interval.saturating_mul(REMOTE_INTERVAL_FACTOR), Duration::from_secs(3600)),
        };
        // A clock that was set back must not stop the scrub.
        match self.progress {
            Progress::Never { opened_s } => now_s.abs_diff(opened_s) >= interval.min(first_delay).as_secs(),
            Progress::At { .. } => true,
            Progress::Done { ended_s } => now_s.abs_diff(ended_s) >= interval.as_secs(),
        }
    }

    /// The time until the last step has been paid for.
    fn wait(&self, rate: u64) -> Duration {
        let Some(step) = self.last_step else { return Duration::ZERO };
        let pause = match step.bytes {
            Some(bytes) => Duration::from_micros(bytes.max(MIN_STEP_BYTES).saturating_mul(1_000_000) / rate),
            None => RETRY_DELAY,
        };
        pause.saturating_sub(step.ended.elapsed())
    }

    /// Verifies up to `step_bytes` of one blob, and returns how many it read.
    fn step(&mut self, holders: &[&dyn Scrubbable], step_bytes: u64, now_s: u64) -> Result<u64> {
        let (from, offset) = match self.progress {
            Progress::At { blob, offset } => (blob, offset),
            Progress::Never { .. } | Progress::Done { .. } => (BlobId::NONE, 0),
        };
        if self.left.is_empty() {
            self.left = scrub_targets(holders)?.into();
            self.left.retain(|target| target.blob.id >= from && target.blob.is_remote == (self.place == Place::Remote));
        }
        let Some(ScrubTarget { blob, holder }) = self.left.front().copied() else {
            self.progress = Progress::Done { ended_s: now_s };
            return Ok(0);
        };
        let start = if blob.id == from { offset } else { 0 };
        let end = start.saturating_add(step_bytes);
        let verification = match holders.get(holder).ok_or(Error::Invalid)?.scrub_unless_archived(blob.id, start..end) {
            Ok(verification) => verification,
            Err(error) => {
                // A blob that always fails must not keep the others from being verified.
                self.next_blob(now_s);
                return Err(error);
            }
        };
        if let Some(damage) = &verification.damage {
            tracing::error!("the background scrub has found damage: {damage}");
        }
        // Damage without a byte read concerns the whole blob.
        if end < blob.len && (verification.bytes > 0 || verification.damage.is_none()) {
            self.progress = Progress::At { blob: blob.id, offset: end };
        } else {
            self.next_blob(now_s);
        }
        Ok(verification.bytes)
    }

    fn next_blob(&mut self, now_s: u64) {
        self.left.pop_front();
        self.progress = match self.left.front() {
            Some(target) => Progress::At { blob: target.blob.id, offset: 0 },
            None => {
                tracing::info!("the background scrub of {} content is complete", self.place);
                Progress::Done { ended_s: now_s }
            }
        };
    }
}

fn parse(text: &str) -> Option<Progress> {
    let words: Vec<&str> = text.split_whitespace().collect();
    match words[..] {
        ["at", blob, offset] => Some(Progress::At { blob: BlobId(blob.parse().ok()?), offset: offset.parse().ok()? }),
        ["done", ended] => Some(Progress::Done { ended_s: ended.parse().ok()? }),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::ops::Range;

    use nexus_content::integrity::{StoredBlob, Verification};

    use super::*;

    /// Two local blobs and a remote one, of 2 MiB each. It records the blob and the MiB of each step.
    #[derive(Default)]
    struct Recorder(RefCell<Vec<(u64, u64)>>);

    impl Scrubbable for Recorder {
        fn blobs(&self) -> Result<Vec<StoredBlob>> {
            Ok([1, 2, 3].map(|id| StoredBlob { id: BlobId(id), len: 2 << 20, is_remote: id == 2 }).into())
        }

        fn scrub(&self, blob: BlobId, range: Range<u64>) -> Result<Verification> {
            self.0.borrow_mut().push((blob.0, range.start >> 20));
            Ok(Verification { bytes: range.end - range.start, damage: None })
        }
    }

    #[test]
    fn a_pass_resumes_after_each_restart_and_recurs_after_the_interval() {
        let dir = tempfile::tempdir().unwrap();
        let content = Recorder::default();
        let policy = VerifyPolicy::default();
        let restart_and_step = |place, now_s| {
            let mut cycle = Cycle::load(place, dir.path(), 0);
            cycle.advance(&[&content], &policy, now_s);
            cycle.save();
            content.0.take()
        };
        assert_eq!(restart_and_step(Place::Local, 59), []);
        let steps: Vec<_> = (0..6).flat_map(|_| restart_and_step(Place::Local, 60)).collect();
        assert_eq!(steps, [(1, 0), (1, 1), (3, 0), (3, 1)]);
        assert_eq!(restart_and_step(Place::Local, 59 + policy.scrub_interval.as_secs()), []);
        assert_eq!(restart_and_step(Place::Local, 60 + policy.scrub_interval.as_secs()), [(1, 0)]);
        assert_eq!(restart_and_step(Place::Remote, 3600), [(2, 0)]);
    }

    #[test]
    fn the_rate_and_the_scope_are_obeyed() {
        let dir = tempfile::tempdir().unwrap();
        let content = Recorder::default();
        let policy = VerifyPolicy { scrub: ScrubScope::Local, scrub_bytes_per_s: 64, ..VerifyPolicy::default() };
        assert_eq!(Cycle::load(Place::Remote, dir.path(), 0).advance(&[&content], &policy, 3600), None);
        let mut cycle = Cycle::load(Place::Local, dir.path(), 0);
        for _ in 0..3 {
            let wait = cycle.advance(&[&content], &policy, 3600).unwrap();
            assert!((900..=1024).contains(&wait.as_secs()), "{wait:?}");
        }
        assert_eq!(content.0.take(), [(1, 0)]);
    }
}
