//! Which of a zone's files may keep their pages in the kernel from one open to the next: those that nobody has changed
//! since the pages were dropped last. Else each open would fetch its file from another node anew.
//!
//! The kernel drops them some time after an OPEN is answered, so a state counts only once the file that was opened in it
//! is read. Files that are open for writing here are left out: their pages may have writes that the zone never takes.

use std::collections::HashMap;

use nexus_fuse_transport::{Attr, Time};

/// Nodes that are remembered at the most.
const MOST: usize = 50_000;

/// Tells states of a file apart: `ctime`, which each change sets, `mtime` and size.
type State = (Time, Time, u64);

/// What is known of the pages of one mount.
#[derive(Default)]
pub struct Pages(HashMap<u64, Known>);

struct Known {
    state: State,
    /// The open file for which older pages are dropped, until it is read.
    dropping: Option<u64>,
}

impl Pages {
    /// A file that nobody here writes is opened: whether its pages may stay.
    pub fn opened(&mut self, handle: u64, attr: &Attr) -> bool {
        let state = (attr.ctime, attr.mtime, attr.size);
        if self.0.get(&attr.ino).is_some_and(|known| known.state == state && known.dropping.is_none()) {
            return true;
        }
        if self.0.len() >= MOST {
            self.0.clear();
        }
        self.0.insert(attr.ino, Known { state, dropping: Some(handle) });
        false
    }

    /// An open file is read.
    pub fn read(&mut self, handle: u64, node: u64) {
        if let Some(known) = self.0.get_mut(&node) {
            known.dropping.take_if(|dropping| *dropping == handle);
        }
    }

    /// Nothing is known of a node's pages any more.
    pub fn forget(&mut self, node: u64) {
        self.0.remove(&node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_stay_once_older_ones_are_certainly_gone() {
        let mut pages = Pages::default();
        let at = |nsec| Attr { ino: 7, ctime: Time { sec: 1, nsec }, ..Attr::default() };
        assert!(!pages.opened(1, &at(0)));
        pages.read(1, 7);
        assert!(pages.opened(2, &at(0)) && !pages.opened(3, &at(1)));
        pages.read(2, 7);
        assert!(!pages.opened(4, &at(1)), "the kernel may not have got the answer before yet");
        pages.read(4, 7);
        assert!(pages.opened(5, &at(1)));
    }
}
