//! Incrementally deletes the hidden contents of directories that have been replaced by a zone.

use super::ops::directory::entries;
use super::{NexusFs, flush_if_behind};
use crate::command::{Command, Outcome, SmallBytes};
use crate::error::{Error, Result};
use crate::ids::{FileId, Ino, ZoneIndex};
use crate::machine::DETACHED_PREFIX;
use crate::model::{FileKind, Protection};
use crate::ports::zone::Zone;
use crate::query::history;
use crate::query::scan::detached;

/// The number of entries read at once.
const PAGE: usize = 256;

impl NexusFs {
    /// Deletes everything below directories that have been replaced by a zone. Returns the number of entries removed.
    /// If it is interrupted, the next call resumes the work.
    pub fn empty_detached(&self, index: ZoneIndex) -> Result<u64> {
        let zone = self.router.zone(index)?;
        let (mut removed, mut failed) = (0, None);
        let mut dirs = Vec::new();
        zone.read(&mut |state| {
            dirs = detached(state)?;
            Ok(())
        })?;
        for dir in dirs {
            let file = FileId::new(index, dir);
            self.invalidate_entries(&*zone, file)?;
            // Continue after a failure: this directory may have to wait for a detached directory below it.
            let emptied = self.empty(index, &*zone, dir);
            self.sinks.changed(file);
            match emptied {
                Ok(count) => removed += count,
                Err(Error::Stale) => {}
                Err(error) => {
                    failed.get_or_insert(error);
                    continue;
                }
            }
            zone.propose(&Command::SetSys { key: format!("{DETACHED_PREFIX}{dir}"), value: None })?;
        }
        failed.map_or(Ok(removed), Err)
    }

    /// Invalidates a directory's entries. Otherwise a client would see its cached entries again after the zone is
    /// unmounted, and write to deleted files.
    fn invalidate_entries(&self, zone: &dyn Zone, dir: FileId) -> Result<()> {
        let mut after = 0;
        loop {
            let page = entries(zone, dir.ino(), after, PAGE)?;
            page.iter().for_each(|(_, dentry)| self.sinks.unnamed(dir, &dentry.name));
            match page.last() {
                Some((last, _)) => after = *last,
                None => return Ok(()),
            }
        }
    }

    fn empty(&self, index: ZoneIndex, zone: &dyn Zone, top: Ino) -> Result<u64> {
        let mut removed = 0;
        // The path from `top`: each directory with its name in its parent.
        let mut path: Vec<(Ino, SmallBytes)> = vec![(top, SmallBytes::new())];
        while let Some((dir, _)) = path.last() {
            let dir = *dir;
            let page = entries(zone, dir, 0, PAGE)?;
            let mut below = None;
            flush_if_behind(zone);
            unprotect(zone, dir)?;
            for (_, dentry) in &page {
                unprotect(zone, dentry.ino)?;
                let name = SmallBytes::from(&dentry.name[..]);
                match dentry.kind {
                    FileKind::Directory => {
                        below = Some((dentry.ino, name));
                        break;
                    }
                    FileKind::Mount => {
                        let command = Command::UnmountZone { parent: dir, name: name.clone(), now: zone.now() };
                        match zone.propose(&command) {
                            // Another member got there first.
                            Ok(_) | Err(Error::NotFound | Error::Invalid) => {}
                            Err(error) => return Err(error),
                        }
                        below = Some((dentry.ino, name));
                        break;
                    }
                    _ => {
                        self.drop_name(index, zone, Command::Unlink { parent: dir, name, keep: true, now: zone.now() })?
                    }
                }
                removed += 1;
            }
            match below {
                Some(next) => path.push(next),
                None if !page.is_empty() => {}
                None => {
                    let name = path.pop().map(|(_, name)| name).unwrap_or_default();
                    let Some((parent, _)) = path.last() else { break };
                    let command = Command::RemoveDir { parent: *parent, name, keep: true, now: zone.now() };
                    self.drop_name(index, zone, command)?;
                    removed += 1;
                }
            }
        }
        Ok(removed)
    }

    fn drop_name(&self, index: ZoneIndex, zone: &dyn Zone, command: Command) -> Result<()> {
        match propose_unrecorded(zone, command) {
            Ok(outcome) => {
                self.after_removal(index, zone, &outcome);
                self.sinks.removed(index, &outcome);
                // No `forget` will arrive for a file that no client references.
                let removed = outcome.removed.map(|removed| FileId::new(index, removed.ino));
                if let Some(file) = removed.filter(|file| !self.sinks.have(*file)) {
                    self.reaper.forgotten(&[file]);
                }
            }
            // Another member got there first.
            Err(Error::NotFound | Error::Stale) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

/// Proposes a command that the journal leaves out, since the files still exist in the new zone.
fn propose_unrecorded(zone: &dyn Zone, command: Command) -> Result<Outcome> {
    // A zone without a journal may have members that do not know the wrapper.
    if !history::read(zone, history::head)?.is_some_and(|head| head.has_journal) {
        return zone.propose(&command);
    }
    zone.propose(&Command::Authored { command: Box::new(command), author: None })
}

/// Clears the protection of an inode that is about to be removed. Its copy in the new zone keeps it.
fn unprotect(zone: &dyn Zone, ino: Ino) -> Result<()> {
    if !zone.inode(ino)?.is_some_and(|inode| inode.protection().is_set()) {
        return Ok(());
    }
    match propose_unrecorded(zone, Command::SetProtection { ino, protection: Protection::default(), now: zone.now() }) {
        // Stale: another member has removed it already.
        Ok(_) | Err(Error::Stale) => Ok(()),
        Err(error) => Err(error),
    }
}
