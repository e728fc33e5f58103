//! [`UnseenMerges`]: the texts that a merge has put into files between a program's read and its save.
//!
//! For example, an offline editor reads `notes`, the member reconnects and gets a colleague's lines, and the editor then
//! replaces the file. An eventual zone refuses no save, so the text that nobody here has read is kept instead.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use nexus_kernel::model::{FileKind, Inode};
use nexus_kernel::query::history::read;
use nexus_kernel::query::names::{InodeName, names_of};
use nexus_kernel::{Command, Ino, MetaRead, Name, Result, Zone};
use parking_lot::Mutex;

use super::old_text::OldText;
use crate::replica::State;

/// How long before a merge a read counts, and how long after it a save does. Editors that take longer check the file's time.
const WINDOW: Duration = Duration::from_secs(30);
/// The most files that are remembered as read, and as merged.
const MAX_FILES: usize = 4096;

struct Unseen {
    text: OldText,
    merged_at: Instant,
}

#[derive(Default)]
struct Files {
    read_at: HashMap<Ino, Instant>,
    unseen: HashMap<Ino, Unseen>,
}

/// The recent reads of one eventual zone on this node, and what merges have made of those files.
#[derive(Default)]
pub(crate) struct UnseenMerges(Mutex<Files>);

impl UnseenMerges {
    /// Records that a program reads a file as this member has it now.
    pub(super) fn read(&self, ino: Ino) {
        let mut files = self.0.lock();
        files.unseen.remove(&ino);
        if files.read_at.len() >= MAX_FILES {
            let mut times: Vec<_> = files.read_at.values().copied().collect();
            let median = *times.select_nth_unstable(MAX_FILES / 2).1;
            files.read_at.retain(|_, at| *at > median);
        }
        files.read_at.insert(ino, Instant::now());
    }

    /// Returns the unseen text of a file that a program has just emptied or replaced.
    pub(super) fn take(&self, ino: Ino) -> Option<OldText> {
        let unseen = self.0.lock().unseen.remove(&ino)?;
        (unseen.merged_at.elapsed() < WINDOW).then_some(unseen.text)
    }

    /// Examines another member's command, which has changed `inodes` in `state`.
    pub fn applied(&self, command: &Command, inodes: &[Ino], state: &State) -> Result<()> {
        let Command::History(op) = command.unfenced() else { return Ok(()) };
        if !op.changes_files() {
            return Ok(());
        }
        let recent = self.read_before(Instant::now());
        let mut changed: Vec<_> = inodes.iter().copied().filter(|ino| recent.contains_key(ino)).collect();
        if let Some(patch) = op.patch() {
            changed.retain(|ino| patch.inodes.iter().any(|inode| inode.ino == *ino && inode.content.is_some()));
            for old in patch.unlink.iter().filter(|old| recent.contains_key(&old.ino)) {
                changed.extend(state.lookup(old.parent, Name::new(&old.name)?)?.map(|(_, entry)| entry.ino));
            }
        }
        state.read(&mut |state| changed.iter().try_for_each(|ino| self.mark(state, *ino)))
    }

    /// Compares the local branch that this member leaves with the zone. Its programs have waited since `paused_at`.
    pub fn went_online(&self, branch: &dyn Zone, state: &State, paused_at: Instant) -> Result<()> {
        let version = |inode: Inode| (inode.size, inode.mtime);
        for ino in self.read_before(paused_at).into_keys() {
            let seen = branch.inode(ino)?.map(version);
            for InodeName { parent, name } in read(branch, |files| names_of(files, ino))? {
                if let Some((_, entry)) = state.lookup(parent, Name::new(&name)?)?
                    && state.inode(entry.ino)?.map(version) != seen
                {
                    state.read(&mut |state| self.mark(state, entry.ino))?;
                }
            }
        }
        Ok(())
    }

    /// The files that were read within the window before `time`, or since.
    fn read_before(&self, time: Instant) -> HashMap<Ino, Instant> {
        let mut files = self.0.lock();
        files.unseen.retain(|_, unseen| unseen.merged_at.elapsed() < WINDOW);
        let mut recent = files.read_at.clone();
        recent.retain(|_, at| time.saturating_duration_since(*at) < WINDOW);
        recent
    }

    fn mark(&self, state: &dyn MetaRead, ino: Ino) -> Result<()> {
        if state.inode(ino)?.is_none_or(|inode| inode.kind != FileKind::Regular || inode.size == 0) {
            return Ok(());
        }
        let unseen = Unseen { text: OldText::in_state(state, ino)?, merged_at: Instant::now() };
        let mut files = self.0.lock();
        if files.unseen.len() < MAX_FILES {
            files.unseen.insert(ino, unseen);
        }
        Ok(())
    }
}
