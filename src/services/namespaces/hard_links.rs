//! [`HardLinks`]: applies patterns to the other names of the files that they match in a tracked directory.
//!
//! The host cannot list the names of a file. So the first file with unknown names starts a walk, which examines only
//! directories and what the patterns match. It also notes files with one name, so a later link to those is covered at once.

use std::collections::{HashMap, VecDeque};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use nexus_kernel::{Clock, SystemClock, Timestamp};
use parking_lot::Mutex;

use super::policy::allowed_by;
use super::rules::{RuleState, Rules};
use crate::error::Result;
use crate::host::join;
use crate::rebac::Rights;
use crate::tracked::HostFile;
use crate::tree::Tree;

/// The most names that a walk reads.
const MAX_NAMES: usize = 1_000_000;
/// Moving a directory changes what matches, but the ctime of no file.
const MAX_AGE: Duration = Duration::from_secs(60);
/// The pause after a walk is this many times as long as the walk, since builds make links all the time.
const PAUSE_FACTOR: u32 = 20;

#[derive(Default)]
pub(crate) struct HardLinks {
    index: Mutex<Option<Index>>,
}

struct Index {
    /// What the patterns leave of the rights on each file that they match, by its identity.
    allowed: HashMap<u64, Rights>,
    started: Timestamp,
    finished: Instant,
    pause: Duration,
}

impl HardLinks {
    /// The most that the patterns allow under all names of a file. `top` is their state at the tracked directory.
    pub(super) fn allowed(&self, file: &HostFile, tree: &Tree, rules: &Rules, top: &RuleState) -> Result<Rights> {
        let mut index = self.index.lock();
        if index.as_ref().is_none_or(|index| index.needs_walk(file)) {
            let started = SystemClock.now();
            let timer = Instant::now();
            let allowed = walk(tree, rules, top)?;
            *index = Some(Index { allowed, started, finished: Instant::now(), pause: timer.elapsed() * PAUSE_FACTOR });
        }
        Ok(index.as_ref().and_then(|index| index.allowed.get(&file.identity)).copied().unwrap_or(Rights::ALL))
    }
}

impl Index {
    fn needs_walk(&self, file: &HostFile) -> bool {
        let age = self.finished.elapsed();
        // Files are stamped by a clock that lags.
        let may_have_changed = file.ctime.sec >= self.started.sec.saturating_sub(1);
        age >= self.pause && (may_have_changed || age >= MAX_AGE)
    }
}

fn is_matched(state: &RuleState) -> bool {
    state.hidden_by.is_some() || state.read_only_by.is_some()
}

fn walk(tree: &Tree, rules: &Rules, top: &RuleState) -> Result<HashMap<u64, Rights>> {
    let mut allowed = HashMap::<u64, Rights>::new();
    let Some(tracked) = tree.tracked() else { return Ok(allowed) };
    let mut pending = VecDeque::from([(PathBuf::new(), top.clone())]);
    let mut listed = 0;
    while let Some((dir, above)) = pending.pop_front() {
        if listed >= MAX_NAMES {
            tracing::warn!("patterns cover the hard links of only the first {MAX_NAMES} names of a tracked directory");
            break;
        }
        let mut is_wanted = |name: &[u8]| {
            listed += 1;
            is_matched(&rules.descend(&above, name, None))
        };
        for entry in tracked.host_entries(&dir, &mut is_wanted, MAX_NAMES) {
            let key = entry.id.map(|id| tree.key(id)).transpose()?;
            let state = rules.descend(&above, &entry.name, key);
            match entry.file {
                None => pending.push_back((join(&dir, &entry.name), state)),
                Some(file) if is_matched(&state) => {
                    let rights = allowed.entry(file.identity).or_insert(Rights::ALL);
                    *rights = rights.and(allowed_by(&state));
                }
                Some(_) => {}
            }
        }
    }
    Ok(allowed)
}
