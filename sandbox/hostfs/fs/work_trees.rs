//! Finds the repositories inside a tracked directory, whose configurations may name hooks in their working trees.

use std::collections::{BTreeSet, VecDeque};

use nexus_history::rules::path::join;
use rustix::fs::FileType;

use crate::disk::Root;

/// A run must start at once in a directory of any size.
const MAX_DIRECTORIES: usize = 1000;
const NOT_SEARCHED: [&[u8]; 5] = [b".git", b"node_modules", b"site-packages", b"target", b"__pycache__"];

/// Searches breadth first. A directory that cannot be listed has none.
pub(super) fn nested(host: &Root) -> Vec<Vec<u8>> {
    let mut found = BTreeSet::new();
    let mut pending = VecDeque::from([Vec::new()]);
    let mut budget = MAX_DIRECTORIES;
    while let Some(dir) = pending.pop_front() {
        if !dir.is_empty() && matches!(host.status(&join(&dir, b".git")), Ok(Some(_))) {
            found.insert(dir.clone());
        }
        if budget == 0 {
            continue;
        }
        let is_wanted = |name: &[u8], kind| {
            matches!(kind, FileType::Directory | FileType::Unknown) && !NOT_SEARCHED.contains(&name)
        };
        let entries = host.list_some(&dir, is_wanted, budget).unwrap_or_default();
        budget -= entries.len();
        pending.extend(entries.iter().filter(|entry| entry.status.is_dir()).map(|entry| join(&dir, &entry.name)));
    }
    found.into_iter().collect()
}
