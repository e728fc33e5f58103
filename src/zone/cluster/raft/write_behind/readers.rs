//! Keeps retired layers visible to the readers that started before they were retired.
//!
//! Such a reader's transaction does not include the layer's writes, so it still needs the layer. This is epoch-based
//! reclamation, with the number of retired layers as the epoch.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use nexus_kernel::Ino;

use super::dirty_extents::DirtyExtents;
use super::{File, Layers, Shared};

/// The active readers, and the retired layers that they still need.
#[derive(Default)]
pub(crate) struct Readers {
    /// The number of active readers for each epoch.
    open: BTreeMap<u64, usize>,
    /// Retired layers, each with the epoch that its retirement began.
    kept: VecDeque<(u64, Ino, Arc<DirtyExtents>)>,
}

impl Readers {
    /// Retains a retired layer if any reader is active.
    pub(super) fn keep(&mut self, number: u64, ino: Ino, layer: &Arc<DirtyExtents>) {
        if !self.open.is_empty() {
            self.kept.push_back((number, ino, layer.clone()));
        }
    }

    /// Whether there are no readers and no retained layers.
    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty() && self.kept.is_empty()
    }

    fn leave(&mut self, since: u64) {
        if let Some(count) = self.open.get_mut(&since) {
            *count -= 1;
            if *count == 0 {
                self.open.remove(&since);
            }
        }
        let oldest = self.open.keys().next().copied().unwrap_or(u64::MAX);
        while self.kept.front().is_some_and(|(number, ..)| *number <= oldest) {
            self.kept.pop_front();
        }
    }
}

/// One reader's registration.
pub(crate) struct ReaderGuard<'a> {
    shared: &'a Shared,
    /// The reader's epoch; `None` if the buffer was empty.
    since: Option<u64>,
}

impl Shared {
    /// Registers a reader whose transaction began after `retired` layers had been retired. Returns `None` if more have
    /// been retired since, because the transaction may lack them.
    pub(super) fn view(&self, retired: u64) -> Option<ReaderGuard<'_>> {
        let is_current = || self.retired.load(Ordering::SeqCst) == retired;
        if self.is_clean() {
            return is_current().then_some(ReaderGuard { shared: self, since: None });
        }
        let mut state = self.state.lock();
        is_current().then(|| {
            *state.readers.open.entry(retired).or_default() += 1;
            ReaderGuard { shared: self, since: Some(retired) }
        })
    }
}

impl ReaderGuard<'_> {
    /// Whether the buffer was empty when the reader started.
    pub(super) fn is_clean(&self) -> bool {
        self.since.is_none()
    }

    /// The layers of a file that this reader must see, oldest first.
    pub(super) fn layers(&self, ino: Ino) -> Layers {
        let Some(since) = self.since else { return Layers::new() };
        let state = self.shared.state.lock();
        let retired = state.readers.kept.iter().filter(|(number, of, _)| *of == ino && *number > since);
        let retired = retired.map(|(.., layer)| layer.clone());
        retired.chain(state.files.get(&ino).map(File::layers).unwrap_or_default()).collect()
    }
}

impl Drop for ReaderGuard<'_> {
    fn drop(&mut self) {
        if let Some(since) = self.since {
            self.shared.state.lock().readers.leave(since);
        }
    }
}
