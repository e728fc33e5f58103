//! [`FileFilter`]: which files a trigger excludes, and how long it waits to see whether a file is finished.

use std::path::{Path, PathBuf};

use globset::{GlobBuilder, GlobSet, GlobSetBuilder};
use serde::{Deserialize, Serialize};

use crate::api::triggers::TriggerOptions;
use crate::error::{Result, invalid};
use crate::event_log::Change;
use crate::event_log::closes::CLOSE;

const MAX_EXCLUDE_BYTES: usize = 4096;
/// The log keeps its events for longer, and a trigger holds its later events back for as long.
const MAX_SETTLE_SEC: u64 = 3600;
/// The least settle time of what is often followed by a further event at once.
pub(super) const MIN_SETTLE_SEC: u64 = 2;

#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct FileFilter {
    exclude: Vec<String>,
    settle_sec: u64,
}

impl FileFilter {
    pub(super) fn new(options: &TriggerOptions) -> Result<FileFilter> {
        if options.settle_sec > MAX_SETTLE_SEC {
            return Err(invalid!("a trigger can settle for at most an hour"));
        }
        if options.exclude.concat().len() > MAX_EXCLUDE_BYTES {
            return Err(invalid!("the patterns to exclude can have at most {MAX_EXCLUDE_BYTES} bytes"));
        }
        let filter = FileFilter { exclude: options.exclude.clone(), settle_sec: options.settle_sec };
        filter.excluded().map(|_| filter)
    }

    /// Returns what matches the excluded paths, from the directory before the pattern's first wildcard.
    pub(super) fn excluded(&self) -> Result<GlobSet> {
        let mut set = GlobSetBuilder::new();
        for typed in &self.exclude {
            let glob = typed.trim_end_matches('/').trim_start_matches("./");
            if glob.is_empty() || glob.starts_with('/') {
                return Err(invalid!("invalid pattern to exclude {typed:?}: expected a name, or a relative path"));
            }
            let anywhere = if glob.contains('/') { "" } else { "**/" };
            for below in ["", "/**"] {
                let built = GlobBuilder::new(&format!("{anywhere}{glob}{below}")).literal_separator(true).build();
                set.add(built.map_err(|error| invalid!("invalid pattern to exclude {typed:?}: {}", error.kind()))?);
            }
        }
        set.build().map_err(|error| invalid!("invalid patterns to exclude: {error}"))
    }

    /// The settle time of a closed file. Programs such as rsync write under a hidden name, and then rename.
    pub(super) fn settle_sec(&self, path: &Path) -> u64 {
        let is_hidden = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
        self.settle_sec.max(if is_hidden { MIN_SETTLE_SEC } else { 0 })
    }
}

/// Returns where the `later` events, up to `until_ns`, leave the file at `path` by renaming directories above it.
pub(super) fn follow_directories(mut path: PathBuf, later: &[Change], until_ns: i64) -> PathBuf {
    for next in later.iter().filter(|next| next.op == "rename" && next.branch.is_none() && next.time_ns <= until_ns) {
        let rest = path.strip_prefix(&next.path).ok().filter(|rest| !rest.as_os_str().is_empty());
        if let Some(moved) = next.target.as_ref().zip(rest).map(|(target, rest)| target.join(rest)) {
            path = moved;
        }
    }
    path
}

/// Whether one of the `later` events, up to `until_ns`, changes the file that was closed at `path` or takes that name.
pub(super) fn is_superseded(closed: &Change, path: &Path, later: &[Change], until_ns: i64) -> bool {
    later.iter().filter(|next| next.branch.is_none() && next.time_ns <= until_ns).any(|next| match next.op.as_str() {
        CLOSE => next.path == path,
        // A write to the file is followed by its close.
        "write" => {
            (next.zone, next.ino) == (closed.zone, closed.ino) && next.path == path && next.facts.cause.is_none()
        }
        "rename" | "unlink" => next.path == path,
        _ => false,
    })
}
