//! Files that the bucket did not take when they were closed: they are kept on this disk, also across mounts, and stored
//! once it does. Shells and many programs never look at what close(2) returns.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use nexus::cloud::ObjectInfo;
use nexus_kernel::interrupt::is_given_up;
use nexus_kernel::text::printable;
use nexus_kernel::{Error, Result};

use super::attached::{Attached, join, time_of};
use super::closing::POLL;
use super::files::{Staged, not_staged};
use super::tree::Found;

/// With so many, no more files can be changed: each takes a descriptor.
const MOST: usize = 256;
/// Backpressure: with this many uploads of closed files in flight, changes to further files wait.
const MAX_RELEASING: usize = 32;
/// Pause between two tries: at first, and at the most.
const PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(16));
/// Bytes of a name that stay in that of its second version.
const STEM: usize = 220;

impl Attached {
    /// A place for content, unless too much waits already.
    pub(super) fn new_staged(&self) -> Result<Staged> {
        while self.releasing.load(Ordering::SeqCst) >= MAX_RELEASING {
            if is_given_up() {
                return Err(Error::Interrupted);
            }
            std::thread::sleep(POLL);
        }
        if self.kept.lock().len() >= MOST {
            return Err(Error::Unavailable(format!("{MOST} files wait for the bucket already")));
        }
        Staged::new(&self.view.folder)
    }

    pub(super) fn is_late(&self, id: u64) -> bool {
        self.tree.lock().get(id).is_some_and(|node| node.is_late)
    }

    /// Keeps what could not be stored, whatever the reason: quotas, credentials and permissions can all be put right.
    pub(super) fn keep(&self, id: u64, why: &Error) -> Result<()> {
        tracing::debug!("an upload failed, and the file is kept: {why}");
        self.record(id, true)?;
        if let Some(node) = self.tree.lock().get_mut(id) {
            node.is_late = node.is_kept;
        }
        Ok(())
    }

    /// A file was stored, renamed or deleted: what is kept of it follows.
    pub(super) fn review(&self, id: u64) -> Result<()> {
        self.record(id, false)
    }

    /// The same for all at or below a key.
    pub(super) fn review_within(&self, key: &str) -> Result<()> {
        let kept = self.kept.lock().clone();
        let is_meant = |id: &u64| self.node(*id).is_ok_and(|node| super::tree::is_within(&node.key, key));
        kept.into_iter().filter(is_meant).try_for_each(|id| self.review(id))
    }

    /// Updates the record on disk that keeps a file's changes. Creates one only if keeping `begins`.
    pub(super) fn record(&self, id: u64, begins: bool) -> Result<()> {
        let Some(shared) = self.node(id).ok().and_then(|node| node.staged) else { return Ok(()) };
        let staged = shared.lock();
        let Some(node) = self.node(id).ok().filter(|node| begins || node.is_kept) else { return Ok(()) };
        let is_kept = staged.dirty && !node.gone;
        if let Found::File(base) = &node.found
            && is_kept
        {
            self.mark(id, true);
            // It is tried all the same, as long as the daemon lives.
            if let Err(error) = staged.keep(&node.key, base) {
                tracing::error!(
                    "{} is not in the bucket, and is lost if the volume is unmounted before: {error}",
                    printable(&node.key)
                );
            }
        } else {
            staged.let_go().map_err(not_staged)?;
            self.mark(id, false);
        }
        Ok(())
    }

    fn mark(&self, id: u64, is_kept: bool) {
        let mut tree = self.tree.lock();
        let Some(node) = tree.get_mut(id) else { return };
        node.is_kept = is_kept;
        node.is_late &= is_kept;
        match is_kept {
            true => self.kept.lock().insert(id),
            false => self.kept.lock().remove(&id),
        };
        tree.forget(id, 0);
    }

    /// Takes up what an earlier daemon has kept.
    pub(super) fn take_up(&self) -> std::io::Result<()> {
        for (base, staged) in Staged::left_in(&self.view.folder)? {
            base.key.match_indices('/').filter_map(|(at, _)| base.key.get(..at)).for_each(|dir| self.hold(dir));
            let id = self.tree.lock().enter(&base.key, Found::File(base.clone()), Instant::now());
            self.mark(id, true);
            let mut tree = self.tree.lock();
            if let Some(node) = tree.get_mut(id) {
                node.stage(base, staged);
                node.is_late = true;
            }
            tree.forget(id, 1);
        }
        Ok(())
    }

    /// Tries to store each file that is kept; answers the first failure.
    pub(super) fn store_kept(&self) -> Result<()> {
        let mut kept = Vec::from_iter(self.kept.lock().clone());
        // Each comes first some time, as nothing is asked right after a failure.
        let first = (self.number() as usize).checked_rem(kept.len()).unwrap_or(0);
        kept.rotate_left(first);
        let tried: Vec<_> = kept.into_iter().map(|id| self.commit_closed(id).and_then(|()| self.review(id))).collect();
        tried.into_iter().collect()
    }

    /// Does so again and again, as long as the bucket is attached.
    pub(super) fn keep_storing(attached: &Weak<Attached>) {
        let mut pause = PAUSE.0;
        while let Some(tried) = attached.upgrade().map(|attached| attached.store_kept()) {
            if let Err(error) = &tried
                && pause == PAUSE.0
            {
                tracing::warn!("files wait on this disk until an attached bucket takes them: {error}");
            }
            pause = if tried.is_ok() { PAUSE.0 } else { PAUSE.1.min(2 * pause) };
            std::thread::sleep(pause);
        }
    }

    /// Gives up all that is kept.
    pub(super) fn discard(&self) {
        let kept = self.kept.lock().clone();
        for key in kept.into_iter().filter_map(|id| self.key_of(id).ok()) {
            self.tree.lock().take_name(&key);
        }
    }

    /// Where content is to be stored. What comes late replaces nothing that somebody else has stored meanwhile: the file
    /// gets another name then.
    pub(super) fn key_to_store(&self, id: u64, content: &File, len: u64) -> Result<String> {
        let node = self.node(id)?;
        let is_free = !node.is_late
            || match self.find(&node.key)? {
                None => true,
                Some(Found::Dir) => false,
                // A try that got no answer may have arrived.
                Some(Found::File(now)) => node.may_be(&now) || self.begins(&now, content, len)?,
            };
        if is_free {
            return self.key_of(id);
        }
        let (dir, name) = node.key.rsplit_once('/').unwrap_or(("", &node.key));
        let stem: String = name.char_indices().take_while(|(at, _)| *at < STEM).map(|(_, letter)| letter).collect();
        let now = time_of(SystemTime::now());
        let other = join(dir, &format!("{stem}.conflict-{}-{:09}", now.sec, now.nsec));
        tracing::warn!(
            "{} was changed elsewhere while it waited here: what was written here becomes {}",
            printable(&node.key),
            printable(&other)
        );
        self.tree.lock().rename(&node.key, &other);
        self.review(id)?;
        Ok(other)
    }

    /// Whether an object is how this content begins, so that nothing is lost with it.
    fn begins(&self, object: &ObjectInfo, content: &File, len: u64) -> Result<bool> {
        if object.size > len {
            return Ok(false);
        }
        for piece in self.pieces(&object.key, object, object.size) {
            let (at, theirs) = piece?;
            let mut ours = vec![0; theirs.len()];
            content.read_exact_at(&mut ours, at).map_err(not_staged)?;
            if ours != theirs {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
