//! Lists, resolves and announces the conflicts that merges of offline changes have left in a zone.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nexus_errors::{CodedError, error};
use nexus_history::ConflictKind;
use nexus_history::WHOLE_ZONE;
use nexus_history::offline::conflict::ConflictRecord;
use nexus_history::units::DATABASE;
use nexus_kernel::command::{HistoryOp, JournalOp, Patch, PatchName, RecordChange};
use nexus_kernel::model::{self, Dentry, FileKind, JournalEntry, MAX_JOURNAL_PATH_BYTES};
use nexus_kernel::query::history::{head, read};
use nexus_kernel::query::names::first_name;
use nexus_kernel::query::tree::{Next, trace_path, walk_zone};
use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::util::text::printable;
use nexus_kernel::{Error, FileId, Ino, Name, ReadSet, Result as KernelResult, Timestamp, Zone};
use nexus_zone::cluster::node::JoinedZone;

use super::{Offline, refused};
use crate::error::Result;

/// How often a resolution is tried while its files are open or change.
const MAX_ATTEMPTS: usize = 10;
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The most records of other, finished conflicts that a resolution deletes.
const MAX_PRUNED: usize = 256;
/// The most conflicts of one merge that get their own entry in the event log, since each costs a commit.
const MAX_NOTES: usize = 100;

/// A conflict between a member's offline changes and the zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZoneConflict {
    /// The contested path, from the zone's root. It has the version that reached the zone first.
    pub path: PathBuf,
    /// The path of the returning member's version, if there are two.
    pub copy: Option<PathBuf>,
    /// The kind of disagreement.
    pub kind: ConflictKind,
    /// The name of the returning member.
    pub member: String,
    /// Whether that member is this node.
    pub is_own: bool,
    /// When it merged.
    pub time: Timestamp,
}

/// The version that a resolution keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeptVersion {
    /// The copy if this node made it, otherwise the file with the original name.
    Mine,
    /// The other one.
    Theirs,
}

/// A record and its key.
type Keyed = (String, ConflictRecord);

/// Why one attempt to resolve a conflict failed.
enum Obstacle {
    /// It may be over in a moment.
    Transient(CodedError),
    Lasting(CodedError),
}

impl From<Error> for Obstacle {
    fn from(error: Error) -> Obstacle {
        match error {
            Error::Conflict | Error::Stale => Obstacle::Transient(error!(Busy, "its files keep changing")),
            error => Obstacle::Lasting(error.into()),
        }
    }
}

impl Offline<'_> {
    /// Lists a zone's unresolved conflicts by path. Removing or renaming a copy resolves its conflict.
    pub fn conflicts(&self, joined: &JoinedZone) -> Result<Vec<ZoneConflict>> {
        let list = || -> KernelResult<Vec<ZoneConflict>> {
            let switch = joined.zone().switch();
            if !joined.is_witness() && !switch.is_offline() && switch.is_in_contact() {
                // Without a quorum, what this node knows is still worth listing.
                let _ = joined.zone().read_barrier(ReadSet::Anything);
            }
            let mut found = Vec::new();
            for (_, record) in records(joined)?.0 {
                match self.describe(joined, &record) {
                    Err(Error::Stale) => {}
                    conflict => found.push(conflict?),
                }
            }
            found.cold_sort_by(|a, b| (&a.path, &a.copy).cmp(&(&b.path, &b.copy)));
            Ok(found)
        };
        list().map_err(|error| self.engine.error("list the conflicts in", error))
    }

    /// Counts the unresolved conflicts that this node knows of, without asking another.
    pub fn conflict_count(&self, joined: &JoinedZone) -> Result<u64> {
        let (open, _) = records(joined).map_err(|error| self.engine.error("count the conflicts in", error))?;
        Ok(open.len() as u64)
    }

    /// Resolves the conflict whose path or copy is `path`, from the zone's root, and returns it. In one atomic change,
    /// the kept version gets the original name and the other is deleted. `keep` is needed only if there is a copy.
    pub fn resolve(&self, joined: &JoinedZone, path: &Path, keep: Option<KeptVersion>) -> Result<ZoneConflict> {
        self.engine.check_writable()?;
        self.driver(joined)?;
        let mut attempts = 1;
        loop {
            match self.try_resolve(joined, path, keep) {
                Ok(conflict) => return Ok(conflict),
                Err(Obstacle::Transient(_)) if attempts < MAX_ATTEMPTS => std::thread::sleep(RETRY_DELAY),
                Err(Obstacle::Transient(why) | Obstacle::Lasting(why)) => {
                    return Err(refused(joined, why.context(format!("cannot resolve \"{}\"", printable(path)))));
                }
            }
            attempts += 1;
        }
    }

    fn try_resolve(
        &self,
        joined: &JoinedZone,
        path: &Path,
        keep: Option<KeptVersion>,
    ) -> std::result::Result<ZoneConflict, Obstacle> {
        let zone = &**joined.zone();
        if zone.switch().is_offline() {
            return Err(Obstacle::Lasting(error!(
                InvalidState,
                "this node is offline, and conflicts are resolved online"
            )));
        }
        joined.served().sync()?;
        zone.read_barrier(ReadSet::Anything)?;
        let (open, mut obsolete) = records(joined)?;
        let (key, record) = choose(joined, open, path)?;
        let conflict = self.describe(joined, &record)?;
        let mut patch = Patch { now: zone.now(), reason: "resolve".into(), ..Patch::default() };
        if record.name == WHOLE_ZONE {
            return Err(Obstacle::Lasting(
                error!(Unsupported, "the zone itself is the repository")
                    .hint("`git fetch` from the copy, and remove that with `rm`"),
            ));
        }
        if let Some(copy) = &record.copy {
            let keep = keep.ok_or_else(|| {
                Obstacle::Lasting(
                    error!(InvalidInput, "there are two versions").hint("use --keep mine or --keep theirs"),
                )
            })?;
            let keeps_copy = (keep == KeptVersion::Mine) == conflict.is_own;
            let (kept, lost) = if keeps_copy { (copy, &record.name) } else { (&record.name, copy) };
            if lookup(zone, record.dir, kept)?.is_none() {
                return Err(Obstacle::Lasting(
                    error!(NotFound, "that version no longer exists")
                        .hint("keep the other, or remove the copy with `rm`"),
                ));
            }
            for entry in unit(zone, record.dir, lost)? {
                remove_tree(zone, &mut patch, record.dir, entry)?;
            }
            for entry in if keeps_copy { unit(zone, record.dir, kept)? } else { Vec::new() } {
                let name = [record.name.as_slice(), entry.name.get(kept.len()..).unwrap_or_default()].concat().into();
                patch.link.push(PatchName { parent: record.dir, name, ino: entry.ino });
                remove_name(zone, &mut patch, record.dir, entry)?;
            }
        }
        let is_written = |name: &&PatchName| self.engine.fs.has_writers(FileId::new(joined.index(), name.ino));
        if let Some(busy) = patch.unlink.iter().find(is_written) {
            let name = printable(OsStr::from_bytes(&busy.name));
            return Err(Obstacle::Transient(error!(Busy, "a program has \"{name}\" open for writing")));
        }
        obsolete.cold_sort_by_key(|(_, other)| identity(other) != identity(&record));
        obsolete.truncate(MAX_PRUNED);
        let mut records = Vec::new();
        for (key, record) in obsolete.into_iter().chain([(key, record)]) {
            records.push(RecordChange { key, expect: Some(model::encode(&record)?.to_vec()), value: None });
        }
        zone.propose_large(&HistoryOp::PatchWithRecords { patch, records }.into())?;
        zone.sync()?;
        Ok(conflict)
    }

    fn describe(&self, joined: &JoinedZone, record: &ConflictRecord) -> KernelResult<ZoneConflict> {
        let names = self.engine.fs.path_in_zone(FileId::new(joined.index(), record.dir))?;
        let dir: PathBuf = names.iter().map(|name| OsStr::from_bytes(name)).collect();
        Ok(ZoneConflict {
            path: dir.join(OsStr::from_bytes(&record.name)),
            copy: record.copy.as_ref().map(|copy| dir.join(OsStr::from_bytes(copy))),
            kind: record.kind,
            member: record.member_name.clone(),
            is_own: record.member == joined.member().0,
            time: record.time,
        })
    }
}

/// Returns the records of the unresolved conflicts, and the obsolete ones.
fn records(joined: &JoinedZone) -> KernelResult<(Vec<Keyed>, Vec<Keyed>)> {
    let (mut open, mut obsolete, mut seen) = (Vec::new(), Vec::new(), BTreeSet::new());
    if joined.is_witness() {
        return Ok((open, obsolete));
    }
    let (mut all, files) = (ConflictRecord::all(&**joined.zone())?, joined.served());
    // A later conflict can reuse the name of a copy that was removed.
    all.cold_sort_by_key(|(_, record)| std::cmp::Reverse(record.time));
    for (key, record) in all {
        let has_dir = files.inode(record.dir)?.is_some_and(|dir| dir.is_dir() && dir.nlink > 0);
        let exists = match &record.copy {
            Some(copy) if has_dir => lookup(&*files, record.dir, copy)?.is_some(),
            _ => has_dir,
        };
        if exists && seen.insert(identity(&record)) { open.push((key, record)) } else { obsolete.push((key, record)) }
    }
    Ok((open, obsolete))
}

fn identity(record: &ConflictRecord) -> (Ino, Vec<u8>, Option<Vec<u8>>) {
    (record.dir, record.name.clone(), record.copy.clone())
}

/// Returns the conflict that a path means. One with a copy comes before one without.
fn choose(joined: &JoinedZone, mut open: Vec<Keyed>, path: &Path) -> std::result::Result<Keyed, Obstacle> {
    let dir = find(&**joined.zone(), path.parent().unwrap_or(path))?.map(|(ino, _)| ino);
    let name = path.file_name().unwrap_or_default().as_bytes();
    let is_copy = |record: &ConflictRecord| record.copy.as_deref() == Some(name);
    open.retain(|(_, record)| Some(record.dir) == dir && (record.name == name || is_copy(record)));
    let is_own = |record: &ConflictRecord| record.member == joined.member().0;
    let rank = |(_, record): &Keyed| (is_copy(record), record.copy.is_some(), is_own(record));
    let best = open.iter().map(rank).max();
    open.retain(|keyed| Some(rank(keyed)) == best);
    match open.pop() {
        Some(only) if open.is_empty() => Ok(only),
        Some(_) => {
            Err(Obstacle::Lasting(error!(InvalidInput, "it has several conflict copies").hint("give the path of one")))
        }
        None => Err(Obstacle::Lasting(error!(NotFound, "it has no conflict").hint("see `nexus-fuse zone conflicts`"))),
    }
}

fn lookup(zone: &dyn Zone, dir: Ino, name: &[u8]) -> KernelResult<Option<Dentry>> {
    match Name::new(name) {
        Ok(name) => Ok(zone.lookup(dir, name)?.map(|(_, entry)| entry)),
        Err(_) => Ok(None),
    }
}

/// Returns what a path from the zone's root refers to, without following symbolic links.
pub(super) fn find(zone: &dyn Zone, path: &Path) -> KernelResult<Option<(Ino, FileKind)>> {
    let mut found = (Ino::ROOT, FileKind::Directory);
    for name in path {
        let entry = if found.1 == FileKind::Directory { lookup(zone, found.0, name.as_bytes())? } else { None };
        let Some(entry) = entry else { return Ok(None) };
        found = (entry.ino, entry.kind);
    }
    Ok(Some(found))
}

/// Returns the entries of one version: the one with this name, and its journals if it may be a database.
fn unit(zone: &dyn Zone, dir: Ino, name: &[u8]) -> KernelResult<Vec<Dentry>> {
    let mut entries = Vec::from_iter(lookup(zone, dir, name)?);
    if entries.iter().all(|entry| entry.kind != FileKind::Directory) {
        for suffix in DATABASE.iter().filter(|suffix| !suffix.is_empty()) {
            let entry = lookup(zone, dir, &[name, suffix.as_bytes()].concat())?;
            entries.extend(entry.filter(|entry| entry.kind != FileKind::Directory));
        }
    }
    Ok(entries)
}

/// Makes `patch` remove a name, provided that its file stays unchanged until then.
fn remove_name(zone: &dyn Zone, patch: &mut Patch, parent: Ino, entry: Dentry) -> KernelResult<()> {
    patch.expect.push((entry.ino, zone.inode(entry.ino)?.ok_or(Error::Stale)?.ctime));
    patch.unlink.push(PatchName { parent, name: entry.name, ino: entry.ino });
    Ok(())
}

fn remove_tree(zone: &dyn Zone, patch: &mut Patch, parent: Ino, top: Dentry) -> KernelResult<()> {
    let Dentry { ino, kind, .. } = top;
    remove_name(zone, patch, parent, top)?;
    if kind == FileKind::Directory {
        walk_zone(zone, ino, |entry| remove_name(zone, patch, entry.parent, entry.dentry).map(|()| Next::Continue))?;
    }
    Ok(())
}

/// Reports the conflicts of a merge in the daemon's log, and in the event log if the zone has a journal.
pub(super) fn announce(zone: &dyn Zone, conflicts: &[ConflictRecord]) {
    let mut has_journal = read(zone, head).is_ok_and(|head| head.is_some_and(|head| head.has_journal));
    for (number, record) in (1..).zip(conflicts) {
        let dir = indexed_path(zone, record.dir).unwrap_or_default();
        let (path, target) =
            (joined_path(&dir, &record.name), record.copy.as_ref().map(|copy| joined_path(&dir, copy)));
        let shown = |path: &[u8]| printable(OsStr::from_bytes(path)).to_string();
        let copy = target.as_ref().map(|copy| format!("; this node's version is \"{}\"", shown(copy)));
        tracing::warn!("conflict at \"{}\": {}{}", shown(&path), record.kind, copy.unwrap_or_default());
        if !has_journal || number > MAX_NOTES {
            continue;
        }
        let mut detail = format!("{}, on the return of {}", record.kind, record.member_name);
        if number == MAX_NOTES && conflicts.len() > MAX_NOTES {
            detail = format!("{detail}; and {} more conflicts", conflicts.len() - MAX_NOTES);
        }
        // Naming the zone tells `undo` that the entry is no change.
        let (time, id, op) = (record.time, Some(zone.info().id), "conflict".to_owned());
        let entry = JournalEntry { time, op, path, target, detail, zone: id, ..JournalEntry::default() };
        if let Err(error) = zone.propose(&JournalOp::Note(entry).into()) {
            tracing::warn!("cannot add the conflicts to the event log: {error}");
            has_journal = false;
        }
    }
}

/// Returns a directory's path as the name index has it, with a slash after each name.
fn indexed_path(zone: &dyn Zone, dir: Ino) -> KernelResult<Vec<u8>> {
    let path = read(zone, |state| trace_path(dir, |at| first_name(state, at)))?;
    if path.top != Ino::ROOT {
        return Err(Error::Stale);
    }
    Ok(path.names.iter().flat_map(|name| name.iter().chain(b"/")).copied().collect())
}

fn joined_path(dir: &[u8], name: &[u8]) -> Vec<u8> {
    dir.iter().chain(name).copied().take(MAX_JOURNAL_PATH_BYTES).collect()
}
