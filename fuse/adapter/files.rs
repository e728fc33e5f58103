//! The files that are open through one mount. The kernel tells of the end of each, but of none that is open when the
//! mount is forced away: the locks of these would stay for ever, as this node lives on, and other nodes wait for them.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use nexus_fuse_transport::Attr;
use parking_lot::Mutex;

use super::pages::Pages;

/// Open files; `None` once the mount is gone.
pub struct OpenFiles(Mutex<Option<Open>>);

#[derive(Default)]
struct Open {
    /// By the handles of files: their nodes, and whether they may write.
    nodes: HashMap<u64, (u64, bool)>,
    /// How many there are of each.
    counts: HashMap<(u64, bool), u32>,
    pages: Pages,
}

impl OpenFiles {
    /// None yet.
    pub fn new() -> OpenFiles {
        OpenFiles(Mutex::new(Some(Open::default())))
    }

    /// One was opened; `false` if the mount is gone, and whoever asked with it.
    pub fn open(&self, handle: u64, node: u64, writes: bool) -> bool {
        let mut open = self.0.lock();
        let Some(Open { nodes, counts, pages }) = open.as_mut() else { return false };
        nodes.insert(handle, (node, writes));
        *counts.entry((node, writes)).or_default() += 1;
        if writes {
            pages.forget(node);
        }
        true
    }

    /// Whether the kernel may keep the pages of one that was just opened, and is like this now.
    pub fn keeps_pages(&self, handle: u64, attr: &Attr) -> bool {
        let mut open = self.0.lock();
        open.as_mut()
            .is_some_and(|open| !open.counts.contains_key(&(attr.ino, true)) && open.pages.opened(handle, attr))
    }

    /// One is read.
    pub fn read(&self, handle: u64, node: u64) {
        if let Some(open) = self.0.lock().as_mut() {
            open.pages.read(handle, node);
        }
    }

    /// The kernel tells of the end of one; `false` if it has ended before.
    pub fn close(&self, handle: u64) -> bool {
        let mut open = self.0.lock();
        let Some(Open { nodes, counts, .. }) = open.as_mut() else { return false };
        let Some(node) = nodes.remove(&handle) else { return false };
        if let Entry::Occupied(mut count) = counts.entry(node) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        true
    }

    /// Whether anything may have been written through a handle.
    pub fn writes(&self, handle: u64) -> bool {
        self.0.lock().as_ref().and_then(|open| open.nodes.get(&handle)).is_none_or(|(_, writes)| *writes)
    }

    /// Whether a node's file is open.
    pub fn has(&self, node: u64) -> bool {
        self.0
            .lock()
            .as_ref()
            .is_some_and(|open| [false, true].iter().any(|writes| open.counts.contains_key(&(node, *writes))))
    }

    /// The mount is gone: answers what is open still, the first time.
    pub fn end(&self) -> HashMap<u64, u64> {
        self.0.lock().take().unwrap_or_default().nodes.into_iter().map(|(handle, (node, _))| (handle, node)).collect()
    }

    /// Whether the mount is gone.
    pub fn have_ended(&self) -> bool {
        self.0.lock().is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_file_ends_once() {
        let files = OpenFiles::new();
        assert!(files.open(1, 10, true) && files.open(2, 10, true) && files.open(3, 30, true));
        assert!(files.close(2) && !files.close(2) && !files.have_ended());
        assert!(files.has(10) && files.has(30) && !files.has(1));
        assert!(files.close(3) && !files.has(30) && files.open(3, 30, true));
        assert_eq!(files.end(), HashMap::from([(1, 10), (3, 30)]));
        assert!(files.end().is_empty() && !files.close(1));
        assert!(files.have_ended() && !files.open(4, 40, true), "nobody would tell of its end");
    }
}
