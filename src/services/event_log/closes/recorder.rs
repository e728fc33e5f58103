//! [`Recorder`]: the thread that finds out which written files have been closed, and adds their events to the journals.

use std::collections::{BTreeMap, HashMap};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_kernel::command::{JournalOp, ReadSet};
use nexus_kernel::model::{JournalEntry, MAX_JOURNAL_PATH_BYTES};
use nexus_kernel::query::history::read;
use nexus_kernel::query::journal::{journal_entries, journal_state};
use nexus_kernel::vfs::CacheControl;
use nexus_kernel::{Error as KernelError, FileId, Ino, Zone, ZoneIndex};

use super::unclosed::{File, Mark, Unclosed};
use super::{CLOSE, RENAMED};
use crate::error::{Error, Result};
use crate::event_log::AuditLog;
use crate::host::join;
use crate::tree::{FileKey, Link};
use crate::util::{Stop, nanoseconds};

/// The most files in one question to the probe, and the most entries in one read of a journal.
pub(super) const BATCH: usize = 128;
/// A file whose writers cannot be found out counts as closed after this long without a change.
const QUIET_TIME: Duration = Duration::from_secs(5);
/// How long a zone is left alone after an error, because waiting for its quorum delays the others.
const ERROR_BACKOFF: Duration = Duration::from_secs(3);

pub(crate) struct Recorder {
    log: Arc<AuditLog>,
    unclosed: Arc<Unclosed>,
    /// The marks of an earlier run, or of a failed attempt, whose closes may be in the journal already.
    inherited: HashMap<[u8; 16], Vec<(FileKey, Mark)>>,
    retry_at: HashMap<ZoneIndex, Instant>,
}

impl Recorder {
    pub(super) fn recover(log: Arc<AuditLog>) -> nexus_kernel::Result<Recorder> {
        let (unclosed, mut inherited) = (log.closes.unclosed.clone(), HashMap::<_, Vec<_>>::new());
        unclosed.set_stopped(false);
        for (key, mark) in unclosed.marks()? {
            inherited.entry(key.zone).or_default().push((key, mark));
        }
        let mut recorder = Recorder { log, unclosed, inherited, retry_at: HashMap::new() };
        recorder.in_zone(ZoneIndex(0), |this, zone| this.adopt(ZoneIndex(0), zone));
        Ok(recorder)
    }

    pub(super) fn run(mut self, stop: &Stop) {
        while let Some(due) = self.unclosed.take_due() {
            let waiting: Vec<_> = self.inherited.keys().filter_map(|id| self.log.tree.zone_index(id)).collect();
            waiting.into_iter().for_each(|index| self.in_zone(index, |this, zone| this.adopt(index, zone)));
            if !self.log.has_closes_to_record() {
                continue;
            }
            let mut by_zone = BTreeMap::<_, Vec<_>>::new();
            for file in due.into_iter().filter(|file| !self.log.host.fs().has_writers(file.id)) {
                by_zone.entry(file.id.zone()).or_default().push(file);
            }
            for (index, files) in by_zone {
                if self.log.tree.zone(index).is_err() {
                    files.iter().for_each(|file| self.unclosed.remove(file));
                }
                for batch in files.chunks(BATCH).take_while(|_| !stop.is_due()) {
                    self.in_zone(index, |this, zone| this.check(index, zone, batch));
                }
            }
            for index in self.unclosed.take_overflowed() {
                let (op, detail) = ("gap".to_owned(), "closes were not recorded: too many files were open".to_owned());
                let gap = JournalEntry { op, path: b"/".to_vec(), detail, ..JournalEntry::default() };
                self.in_zone(index, |_, zone| note(zone, gap));
            }
        }
    }

    /// Works in a zone, unless that has just failed. What is left undone comes up again.
    fn in_zone(&mut self, index: ZoneIndex, work: impl FnOnce(&mut Recorder, &dyn Zone) -> Result<()>) {
        self.retry_at.retain(|_, time| *time > Instant::now());
        if !self.retry_at.contains_key(&index)
            && let Err(error) = self.log.tree.zone(index).and_then(|zone| work(self, &*zone))
        {
            tracing::debug!("cannot record the closes of a zone for now: {error}");
            self.retry_at.insert(index, Instant::now() + ERROR_BACKOFF);
        }
    }

    /// Takes over a zone's marks. A crash may have come between recording a close and deleting its mark.
    fn adopt(&mut self, index: ZoneIndex, zone: &dyn Zone) -> Result<()> {
        let id = zone.info().id;
        if !self.inherited.contains_key(&id) {
            return Ok(());
        }
        zone.read_barrier(ReadSet::Anything)?;
        let (state, mut closed_ns) = (read(zone, journal_state)?, HashMap::new());
        for first in (state.first..state.next).step_by(BATCH) {
            let entries = read(zone, |state| journal_entries(state, first..first + BATCH as u64, BATCH))?;
            let closes = entries.into_iter().filter(|(_, entry)| entry.op == CLOSE);
            closed_ns.extend(closes.map(|(_, entry)| (entry.ino.0, nanoseconds(entry.time))));
        }
        for (key, mark) in self.inherited.remove(&id).unwrap_or_default() {
            let changed_ns = zone.inode(Ino(key.ino)).ok().flatten().map(|inode| nanoseconds(inode.ctime));
            let is_recorded = closed_ns.get(&key.ino).is_some_and(|closed_ns| Some(*closed_ns) >= changed_ns);
            self.unclosed.adopt(key, mark, (!is_recorded).then(|| FileId::new(index, Ino(key.ino))));
        }
        Ok(())
    }

    /// Records the closes of those files that no program is writing.
    fn check(&mut self, index: ZoneIndex, zone: &dyn Zone, files: &[File]) -> Result<()> {
        if let Some(shared) = zone.shared().filter(|_| zone.is_offline()) {
            return self.drop_offline_writes(zone, &*shared, files);
        }
        zone.confirm_quorum()?;
        self.log.tree.journal(index)?;
        let (mut named, mut paths) = (Vec::new(), Vec::new());
        for file in files {
            match self.locate(file)? {
                Some((_, path)) => {
                    named.push(file);
                    paths.push((file.id, path));
                }
                None => self.unclosed.remove(file),
            }
        }
        let probe = self.log.closes.probe.read().clone();
        let answers = probe.map_or_else(|| vec![Some(false); paths.len()], |probe| probe.has_writers(&paths));
        let Some(site) = self.log.tree.zone_sites()?.remove(&index) else { return Ok(()) };
        let mut is_urgent = false;
        for ((file, (_, path)), has_writers) in named.into_iter().zip(paths).zip(answers) {
            if has_writers.unwrap_or_else(|| file.changed.elapsed() < QUIET_TIME) {
                continue;
            }
            // After a rename, the probe may have seen another file.
            let Some((link, _)) = self.locate(file)?.filter(|(_, now)| *now == path) else { continue };
            if let Ok(in_zone) = path.strip_prefix(&site.path) {
                let others = self.other_paths(file, &link)?;
                let names = others.iter().filter_map(|other| other.strip_prefix(&site.path).ok());
                let recorded = self.record(zone, file, link, [in_zone].into_iter().chain(names));
                // The entry may have been committed all the same, which `adopt` finds out.
                if recorded.is_err() && self.unclosed.set_aside(file) {
                    self.inherited.entry(file.key.zone).or_default().push((file.key, file.mark.clone()));
                }
                is_urgent |= recorded? && self.log.closes.urgent.read().iter().any(|matcher| matcher.matches(&path));
            }
        }
        if is_urgent && let Err(error) = self.log.copy_now(index) {
            tracing::debug!("closes wait in the spool: {error}");
        }
        Ok(())
    }

    /// Forgets the files that were written offline, because their merge counts as their close.
    fn drop_offline_writes(&self, local: &dyn Zone, shared: &dyn Zone, files: &[File]) -> Result<()> {
        for file in files {
            let mtime = |zone: &dyn Zone| zone.inode(file.id.ino()).map(|inode| inode.map(|inode| inode.mtime));
            if mtime(local)? != mtime(shared)? {
                self.unclosed.remove(file);
            }
        }
        Ok(())
    }

    /// Returns a file's name and its path from the volume's root, unless it has none any more.
    fn locate(&self, file: &File) -> Result<Option<(Link, PathBuf)>> {
        let (tree, is_current) = (&self.log.tree, |link: &Link| self.has_name(file.id, link));
        let link = match file.link.clone().filter(is_current) {
            None => tree.links(file.id, false)?.pop(),
            given => given,
        };
        let Some(link) = link else { return Ok(None) };
        match tree.path(link.dir).map(|dir| join(&dir, &link.name)) {
            Err(Error::Volume(KernelError::NotFound | KernelError::Stale)) => Ok(None),
            path => Ok(Some((link, path?))),
        }
    }

    /// Returns the paths of a written file's further hard links.
    fn other_paths(&self, file: &File, link: &Link) -> Result<Vec<PathBuf>> {
        let tree = &self.log.tree;
        let has_links = file.mark.is_written && tree.fs().peek(file.id).is_some_and(|inode| inode.nlink > 1);
        let links = if has_links { tree.links(file.id, true)? } else { Vec::new() };
        let others = links.into_iter().filter(|other| other != link).take(BATCH);
        Ok(others.filter_map(|other| Some(join(&tree.path(other.dir).ok()?, &other.name))).collect())
    }

    fn has_name(&self, file: FileId, link: &Link) -> bool {
        self.log.tree.child(link.dir, &link.name).is_ok_and(|found| found.node == file)
    }

    /// Returns `false` if the file is being written again.
    fn record<'a>(
        &self,
        zone: &dyn Zone,
        file: &File,
        link: Link,
        paths: impl Iterator<Item = &'a Path>,
    ) -> Result<bool> {
        let commit = || if zone.is_replicated() { zone.sync_file(file.id.ino()) } else { Ok(()) };
        commit()?;
        // Until the mark is gone, the entry must stay in the journal. A replicated zone keeps its entries anyway.
        let _not_copying = (!zone.is_replicated()).then(|| self.log.cursors.lock());
        if self.log.host.fs().has_writers(file.id) || !self.unclosed.claim(file, link) {
            return Ok(false);
        }
        for path in paths {
            note_close(zone, file.id.ino(), path, &file.mark)?;
        }
        commit()?;
        self.unclosed.remove(file);
        Ok(true)
    }
}

/// Adds the `close` event of a file, whose `path` starts at the zone's root.
pub(super) fn note_close(zone: &dyn Zone, ino: Ino, path: &Path, mark: &Mark) -> Result<()> {
    let mut path = Path::new("/").join(path).into_os_string().into_vec();
    if path.len() > MAX_JOURNAL_PATH_BYTES {
        path.splice(MAX_JOURNAL_PATH_BYTES - 3.., *b"...");
    }
    let (author, detail) = (mark.author.clone(), if mark.is_written { "" } else { RENAMED }.to_owned());
    note(zone, JournalEntry { author, op: CLOSE.to_owned(), ino, path, detail, ..JournalEntry::default() })
}

/// Adds an entry to a zone's journal. It names the zone, which tells `undo` that it is no change.
fn note(zone: &dyn Zone, entry: JournalEntry) -> Result<()> {
    zone.propose(&JournalOp::Note(JournalEntry { time: zone.now(), zone: Some(zone.info().id), ..entry }).into())?;
    Ok(())
}
