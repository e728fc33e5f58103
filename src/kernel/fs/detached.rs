//! Removes what a zone was put in place of: it is out of sight already, and goes in steps.

use super::NexusFs;
use super::ops::directory::entries;
use crate::command::{Command, SmallBytes};
use crate::error::{Error, Result};
use crate::ids::{FileId, Ino, ZoneIndex};
use crate::machine::DETACHED_PREFIX;
use crate::model::{FileKind, Protection};
use crate::ports::zone::Zone;
use crate::query::scan::detached;

/// Names that are read at once.
const PAGE: usize = 256;

impl NexusFs {
    /// Removes everything below directories that zones were put in place of; answers how many
    /// names there were. What is cut short goes on with the next call.
    pub fn empty_detached(&self, index: ZoneIndex) -> Result<u64> {
        let zone = self.router.zone(index)?;
        let (mut removed, mut failed) = (0, None);
        let mut dirs = Vec::new();
        zone.read(&mut |state| {
            dirs = detached(state)?;
            Ok(())
        })?;
        for dir in dirs {
            let node = FileId::new(index, dir);
            self.let_go_of_names(&*zone, node)?;
            // One may have to wait for another that is below it.
            let emptied = self.empty(index, &*zone, dir);
            self.clients.changed(node);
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

    /// Who keeps names would see them again once the zone is taken away, and write to files that are gone.
    fn let_go_of_names(&self, zone: &dyn Zone, dir: FileId) -> Result<()> {
        let mut after = 0;
        loop {
            let page = entries(zone, dir.ino(), after, PAGE)?;
            page.iter().for_each(|(_, dentry)| self.clients.unnamed(dir, &dentry.name));
            match page.last() {
                Some((last, _)) => after = *last,
                None => return Ok(()),
            }
        }
    }

    fn empty(&self, index: ZoneIndex, zone: &dyn Zone, top: Ino) -> Result<u64> {
        let mut removed = 0;
        // The way down: a directory, and the name that it has in the one before.
        let mut way: Vec<(Ino, SmallBytes)> = vec![(top, SmallBytes::new())];
        while let Some((dir, _)) = way.last() {
            let dir = *dir;
            let page = entries(zone, dir, 0, PAGE)?;
            let mut below = None;
            unprotect(zone, dir)?;
            for (_, dentry) in &page {
                unprotect(zone, dentry.ino)?;
                let name = SmallBytes::from_slice(&dentry.name);
                match dentry.kind {
                    FileKind::Directory => {
                        below = Some((dentry.ino, name));
                        break;
                    }
                    FileKind::Mount => {
                        let command = Command::UnmountZone { parent: dir, name: name.clone(), now: zone.now() };
                        match zone.propose(&command) {
                            // Another member was faster.
                            Ok(_) | Err(Error::NotFound | Error::Invalid) => {}
                            Err(error) => return Err(error),
                        }
                        below = Some((dentry.ino, name));
                        break;
                    }
                    _ => self.drop_name(
                        index,
                        zone,
                        &Command::Unlink { parent: dir, name, keep: true, now: zone.now() },
                    )?,
                }
                removed += 1;
            }
            match below {
                Some(next) => way.push(next),
                None if !page.is_empty() => {}
                None => {
                    let name = way.pop().map(|(_, name)| name).unwrap_or_default();
                    let Some((parent, _)) = way.last() else { break };
                    let command = Command::RemoveDir { parent: *parent, name, keep: true, now: zone.now() };
                    self.drop_name(index, zone, &command)?;
                    removed += 1;
                }
            }
        }
        Ok(removed)
    }

    fn drop_name(&self, index: ZoneIndex, zone: &dyn Zone, command: &Command) -> Result<()> {
        match zone.propose(command) {
            Ok(outcome) => {
                self.after_removal(index, zone, &outcome);
                self.clients.removed(index, &outcome);
                // What no client has, none will tell the end of.
                let removed = outcome.removed.map(|removed| FileId::new(index, removed.ino));
                if let Some(node) = removed.filter(|node| !self.clients.have(*node)) {
                    self.reaper.forgotten(&[node]);
                }
            }
            // Another member was faster.
            Err(Error::NotFound | Error::Stale) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

/// Clears the protection of an inode that is about to be removed. Its copy in the new zone keeps it.
fn unprotect(zone: &dyn Zone, ino: Ino) -> Result<()> {
    if !zone.inode(ino)?.is_some_and(|inode| inode.protection().is_set()) {
        return Ok(());
    }
    match zone.propose(&Command::SetProtection { ino, protection: Protection::default(), now: zone.now() }) {
        // Stale: another member has removed it already.
        Ok(_) | Err(Error::Stale) => Ok(()),
        Err(error) => Err(error),
    }
}
