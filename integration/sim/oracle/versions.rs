//! [`Versions`]: the successive contents of the files that have a single writer.
//!
//! A version may be seen from the beginning of its write until a later one is *settled*. Until it is settled itself, a
//! write in place may also show as a prefix.
//!
//! For example, a program saves A from second 1 to 2, fails to save B from 5 to 6, and saves C from 8 to 9. At second 7, a
//! reader may see A, B, or a prefix of B. From second 9 on, it must see C.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;

use super::Attempt;
use super::timeline::Timeline;
use crate::cluster::files::Tree;

pub(crate) struct Version {
    /// `None` if the file is deleted.
    pub content: Option<Bytes>,
    pub attempt: Attempt,
    /// Whether the name goes from the old content to the new in one step.
    pub is_atomic: bool,
    /// Whether it was synced while its member was online, so that it is in an eventual zone and not only on that member.
    pub is_committed: bool,
}

/// By path from the top directory. A file does not exist before its first version.
#[derive(Default)]
pub(crate) struct Versions(BTreeMap<String, Vec<Version>>);

impl Version {
    /// From when every reader who is up to date must see this version or a later one.
    pub(crate) fn settled(&self, timeline: &Timeline) -> Option<Duration> {
        let is_shared = !timeline.topology.is_eventual() || self.is_committed;
        self.attempt.ended.filter(|_| is_shared && self.attempt.is_acknowledged(timeline))
    }
}

impl Versions {
    pub(crate) fn push(&mut self, path: &str, version: Version) {
        self.0.entry(path.to_owned()).or_default().push(version);
    }

    pub(crate) fn last_mut(&mut self, path: &str) -> &mut Version {
        self.0.get_mut(path).and_then(|versions| versions.last_mut()).expect("the file has a version")
    }

    /// Records that all members have merged their work.
    pub(crate) fn commit_all(&mut self) {
        for version in self.0.values_mut().flatten() {
            version.is_committed = true;
        }
    }

    /// All paths that begin with `prefix`.
    pub(crate) fn paths(&self, prefix: &str) -> Vec<String> {
        self.0.keys().filter(|path| path.starts_with(prefix)).cloned().collect()
    }

    pub(crate) fn of(&self, path: &str) -> &[Version] {
        self.0.get(path).map_or(&[], Vec::as_slice)
    }

    /// Whether a file may have had this content at some moment of a period.
    pub(crate) fn allows(
        &self,
        path: &str,
        seen: Option<&Bytes>,
        period: RangeInclusive<Duration>,
        timeline: &Timeline,
    ) -> bool {
        for version in self.of(path).iter().rev().filter(|version| version.attempt.began <= *period.end()) {
            if version.content.as_ref() == seen {
                return true;
            }
            if version.settled(timeline).is_some_and(|settled| settled <= *period.start()) {
                return false;
            }
            let is_prefix = version.content.as_ref().zip(seen).is_some_and(|(whole, seen)| whole.starts_with(seen));
            if is_prefix && !version.is_atomic {
                return true;
            }
        }
        seen.is_none()
    }

    /// Checks that all files whose paths begin with `prefix` had the contents of `tree` at one moment of a period.
    /// Otherwise returns a description of the file that differs at the most promising moment.
    pub(crate) fn check_state(
        &self,
        prefix: &str,
        tree: &Tree,
        period: RangeInclusive<Duration>,
        timeline: &Timeline,
    ) -> Result<(), Mismatch> {
        let paths = self.paths(prefix);
        let begins = paths.iter().flat_map(|path| self.of(path)).map(|version| version.attempt.began);
        let mut fewest: Option<Vec<&String>> = None;
        // A state becomes possible only when a write begins.
        for moment in begins.filter(|began| period.contains(began)).chain([*period.start()]) {
            let differs = |path: &&String| !self.allows(path, tree.get(*path), moment..=moment, timeline);
            let differing: Vec<&String> = paths.iter().filter(differs).collect();
            if fewest.as_ref().is_none_or(|fewest| differing.len() < fewest.len()) {
                fewest = Some(differing);
            }
        }
        match fewest.unwrap_or_default().first() {
            Some(path) => Err(Mismatch::new(path, tree.get(*path))),
            None => Ok(()),
        }
    }
}

/// A file whose content the oracle does not allow.
#[derive(Debug)]
pub(crate) struct Mismatch {
    path: String,
    seen: Option<Bytes>,
}

impl Mismatch {
    pub(crate) fn new(path: &str, seen: Option<&Bytes>) -> Mismatch {
        Mismatch { path: path.to_owned(), seen: seen.cloned() }
    }
}

impl std::fmt::Display for Mismatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Some(seen) = &self.seen else { return write!(f, "{} is missing", self.path) };
        write!(f, "{} has {}", self.path, describe(seen))
    }
}

/// The size of a file's content, and its first line if that is text.
pub(crate) fn describe(content: &[u8]) -> String {
    let first_line = content.split(|byte| *byte == b'\n').next().filter(|line| line.is_ascii() && line.len() < 80);
    let beginning = first_line.map(|line| format!(" from \"{}\"", line.escape_ascii()));
    format!("{} bytes{}", content.len(), beginning.unwrap_or_default())
}
