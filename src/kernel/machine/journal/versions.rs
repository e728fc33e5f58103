//! Keeps the version of a file that one author leaves and another is about to change.
//!
//! While a run can be undone, its directory is *watched*, and the zone remembers who changed each file last. Just before
//! somebody else changes such a file, the same command takes a snapshot of the directory. Between two of these
//! snapshots, every file therefore has one author, which is what lets an undo separate their work.
//!
//! For example, the owner edits `a` and `b` during a run, and the agent then deletes both. Deleting `a` takes a
//! snapshot. Deleting `b` takes none, because that snapshot has the owner's `b` already.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::describe::Describer;
use crate::command::{NewSnapshot, SAFE_CHANGES_VERSION};
use crate::error::{Error, Result};
use crate::ids::{Ino, SnapshotId};
use crate::machine::history::snapshots;
use crate::machine::txn::Txn;
use crate::model::history_keys::{self, JOURNAL};
use crate::model::{self, Author, MAX_SNAPSHOTS, Snapshot, SnapshotKind};
use crate::ports::clock::Timestamp;
use crate::ports::metastore::{Key, MetaRead, Table};
use crate::query::history::{collect, snapshot, snapshots_of};
use crate::query::names::names_of;

/// No version is kept in a zone that has this many snapshots, which leaves room for all other kinds.
const MAX_SNAPSHOTS_WITH_VERSIONS: u32 = MAX_SNAPSHOTS / 2;
/// How many snapshots one file may cause in [`BUDGET_SECS`], such as a log that two programs write in turn. Its
/// deletion is exempt.
const MAX_VERSIONS_PER_FILE: u32 = 64;
const BUDGET_SECS: u64 = 24 * 60 * 60;
/// The most records that one command deletes.
const SWEEP_RECORDS: usize = 1024;
/// What follows [`JOURNAL`] in the key of the watches, and in those of the last changes.
const WATCHES: u64 = 3;
const LAST_CHANGE: u64 = 4;

/// A directory that has snapshots of runs.
#[derive(Clone, Serialize, Deserialize)]
struct Watch {
    dir: Ino,
    /// When the last of them expires.
    until: Timestamp,
    /// The newest snapshot that an undo takes as a boundary. It has all changes of earlier epochs.
    latest: SnapshotId,
}

/// Who changed a file last.
#[derive(Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
struct LastChange {
    /// A hash of the principal and the run, or 0 for the owner.
    author: u64,
    epoch: SnapshotId,
    /// How many snapshots the file has caused since `counted_since_sec`.
    versions: u32,
    counted_since_sec: i64,
}

/// A command that has changed files, and has not added its entries to the journal yet.
pub(super) struct Change<'a> {
    pub author: Option<&'a Author>,
    pub time: Timestamp,
    /// The number that its first entry gets.
    pub first_entry: u64,
}

/// Starts to watch the directory of a run's snapshot.
pub(super) fn watch(txn: &mut Txn<'_>, id: SnapshotId) -> Result<()> {
    let run = snapshot(txn, id)?.ok_or(Error::NotFound)?;
    let until = run.expires.filter(|_| run.kind == SnapshotKind::Run).ok_or(Error::Invalid)?;
    if !has_room(txn) {
        return Err(Error::TooManyLinks);
    }
    let mut watches = watches(txn)?;
    // It may take over from a watch further in, whose runs need the versions that no snapshot has kept yet.
    let latest = watches.iter().map(|watch| watch.latest).min().unwrap_or(id);
    match watches.iter_mut().find(|watch| watch.dir == run.home) {
        Some(watch) => watch.until = watch.until.max(until),
        None => watches.push(Watch { dir: run.home, until, latest }),
    }
    txn.require_version(SAFE_CHANGES_VERSION)?;
    save(txn, &watches)
}

/// Stops watching a directory if it has no snapshot of a run any more.
pub(in crate::machine) fn unwatch_if_unused(txn: &mut Txn<'_>, dir: Ino) -> Result<()> {
    let mut watches = watches(txn)?;
    let Some(position) = watches.iter().position(|watch| watch.dir == dir) else { return Ok(()) };
    for id in snapshots_of(txn, dir, SnapshotId(0), usize::MAX)?.into_iter().rev() {
        if snapshot(txn, id)?.is_some_and(|other| other.kind == SnapshotKind::Run) {
            return Ok(());
        }
    }
    watches.remove(position);
    save(txn, &watches)
}

/// Gives the watch of a removed directory to its successor.
pub(in crate::machine) fn rehome(txn: &mut Txn<'_>, from: Ino, to: Ino) -> Result<()> {
    let mut watches = watches(txn)?;
    let Some(position) = watches.iter().position(|watch| watch.dir == from) else { return Ok(()) };
    let moved = watches.remove(position);
    match watches.iter_mut().find(|watch| watch.dir == to) {
        Some(watch) => watch.until = watch.until.max(moved.until),
        None => watches.push(Watch { dir: to, ..moved }),
    }
    save(txn, &watches)
}

/// Notes who has changed these files, and keeps their earlier state if that was somebody else's.
pub(super) fn note(txn: &mut Txn<'_>, change: &Change<'_>, inodes: impl Iterator<Item = Ino> + Clone) -> Result<()> {
    let mut watches = watches(txn)?;
    if watches.is_empty() {
        return Ok(());
    }
    let author = change.author.map_or(0, |author| {
        xxhash_rust::xxh3::xxh3_64_with_seed(author.principal.as_bytes(), author.generation).max(1)
    });
    // The snapshot of a directory also serves the runs of those below it.
    let expires = watches.iter().map(|watch| watch.until).max();
    let mut causes = BTreeSet::new();
    for ino in inodes.clone() {
        let Some(last) = last_change(txn, ino)?.filter(|last| last.author != author) else { continue };
        let is_over_budget = last.current(change.time).versions >= MAX_VERSIONS_PER_FILE && is_named(txn, ino)?;
        if !is_over_budget
            && let Some(dir) = outermost_watched(txn.before(), &watches, ino)?
            && let Some(watch) = watches.iter_mut().find(|watch| watch.dir == dir && watch.latest <= last.epoch)
            && take_snapshot(txn, watch, change, expires)?
        {
            causes.insert(ino);
            save(txn, &watches)?;
        }
    }
    let epoch = super::epoch(txn);
    for ino in inodes {
        let last = last_change(txn, ino)?;
        let budget = last.unwrap_or_default().current(change.time);
        let versions = budget.versions.saturating_add(u32::from(causes.contains(&ino)));
        let new = is_named(txn, ino)?.then_some(LastChange { author, epoch, versions, ..budget });
        match new {
            _ if new == last => {}
            Some(new) => txn.put(Table::Sys, last_change_key(ino), model::encode(&new)?),
            None => txn.delete(Table::Sys, last_change_key(ino)),
        }
    }
    Ok(())
}

/// Deletes some of the last changes if nothing is watched.
pub(super) fn sweep(txn: &mut Txn<'_>) -> Result<()> {
    if watches(txn)?.is_empty() {
        let range = history_keys::range(JOURNAL, &[LAST_CHANGE]);
        for key in collect(txn, range, SWEEP_RECORDS, |key, _| Ok(Key::from(key)))? {
            txn.delete(Table::Sys, key);
        }
    }
    Ok(())
}

impl LastChange {
    /// Starts a new count if the old one has run out.
    fn current(self, now: Timestamp) -> LastChange {
        if now.sec.abs_diff(self.counted_since_sec) < BUDGET_SECS {
            return self;
        }
        LastChange { versions: 0, counted_since_sec: now.sec, ..self }
    }
}

/// Takes a snapshot of the state before this command. Returns `false` if it cannot, which must not fail the command:
/// undo then finds two authors between two snapshots, and reports the file.
fn take_snapshot(
    txn: &mut Txn<'_>,
    watch: &mut Watch,
    change: &Change<'_>,
    expires: Option<Timestamp>,
) -> Result<bool> {
    if !has_room(txn) {
        return Ok(false);
    }
    let path = Describer::new(txn.before(), txn.hash_seed()?, change.time).path(watch.dir, None)?;
    let new = NewSnapshot {
        dir: watch.dir,
        name: Snapshot::versions_name(change.first_entry, watch.dir),
        kind: SnapshotKind::Versions,
        path: path.get(1..).unwrap_or_default().to_vec(),
        created: change.time,
        expires,
        hold: None,
    };
    match snapshots::create(txn, &new) {
        Ok(()) => watch.latest = super::epoch(txn),
        Err(Error::Exists | Error::NotFound | Error::Stale | Error::Remote) => return Ok(false),
        Err(error) => return Err(error),
    }
    Ok(true)
}

/// Returns the outermost watched directory that a file is in. Its snapshot serves the runs of all others too.
fn outermost_watched(state: &dyn MetaRead, watches: &[Watch], ino: Ino) -> Result<Option<Ino>> {
    let mut found = None;
    let mut seen = BTreeSet::new();
    let mut pending: Vec<Ino> = names_of(state, ino)?.into_iter().map(|name| name.parent).chain([ino]).collect();
    while let Some(at) = pending.pop() {
        if seen.insert(at) {
            found = watches.iter().any(|watch| watch.dir == at).then_some(at).or(found);
            pending.extend(state.inode(at)?.filter(|inode| inode.is_dir()).map(|dir| dir.parent));
        }
    }
    Ok(found)
}

fn has_room(txn: &Txn<'_>) -> bool {
    txn.head().is_some_and(|head| head.snapshots < MAX_SNAPSHOTS_WITH_VERSIONS)
}

fn is_named(txn: &mut Txn<'_>, ino: Ino) -> Result<bool> {
    Ok(txn.find_inode(ino)?.is_some_and(|inode| inode.nlink > 0))
}

fn watches(txn: &Txn<'_>) -> Result<Vec<Watch>> {
    let stored = txn.get(Table::Sys, &history_keys::key(JOURNAL, &[WATCHES]))?;
    stored.map_or(Ok(Vec::new()), |stored| model::decode("watched directories", &stored))
}

fn save(txn: &mut Txn<'_>, watches: &[Watch]) -> Result<()> {
    let key = history_keys::key(JOURNAL, &[WATCHES]);
    if watches.is_empty() {
        txn.delete(Table::Sys, key);
    } else {
        txn.put(Table::Sys, key, model::encode(&watches)?);
    }
    Ok(())
}

fn last_change(txn: &Txn<'_>, ino: Ino) -> Result<Option<LastChange>> {
    let stored = txn.get(Table::Sys, &last_change_key(ino))?;
    stored.map(|stored| model::decode("last change", &stored)).transpose()
}

fn last_change_key(ino: Ino) -> Key {
    history_keys::key(JOURNAL, &[LAST_CHANGE, ino.0])
}
