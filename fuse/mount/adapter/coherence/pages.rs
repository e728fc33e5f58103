//! Which files may keep their cached pages from one open to the next: those whose content has not changed since the
//! pages were last dropped. Otherwise each open would fetch the file again.
//!
//! Linux drops the pages some time after the reply to OPEN, so a version counts only once its handle has been read.

use std::collections::HashMap;

/// Most files that are remembered.
const MAX_FILES: usize = 50_000;

/// The content version of the pages that one mount has cached, by node id.
#[derive(Default)]
pub(crate) struct Pages(HashMap<u64, Cached>);

struct Cached {
    version: u64,
    /// The handle whose open drops older pages, until it is read.
    dropping: Option<u64>,
}

impl Pages {
    /// Records an open, and returns whether the cached pages are still valid.
    pub(crate) fn opened(&mut self, node: u64, handle: u64, version: u64) -> bool {
        if self.0.get(&node).is_some_and(|cached| cached.version == version && cached.dropping.is_none()) {
            return true;
        }
        if self.0.len() >= MAX_FILES {
            self.0.clear();
        }
        self.0.insert(node, Cached { version, dropping: Some(handle) });
        false
    }

    /// Records a read.
    pub(crate) fn read(&mut self, node: u64, handle: u64) {
        if let Some(cached) = self.0.get_mut(&node) {
            cached.dropping.take_if(|dropping| *dropping == handle);
        }
    }

    /// Records that the version of a file's pages is unknown.
    pub(crate) fn forget(&mut self, node: u64) {
        self.0.remove(&node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_stay_once_older_ones_are_certainly_gone() {
        let mut pages = Pages::default();
        assert!(!pages.opened(7, 1, 100));
        pages.read(7, 1);
        assert!(pages.opened(7, 2, 100) && !pages.opened(7, 3, 101));
        pages.read(7, 2);
        assert!(!pages.opened(7, 4, 101), "Linux may not have received the previous reply yet");
        pages.read(7, 4);
        assert!(pages.opened(7, 5, 101));
    }
}
