//! [`Unreported`]: records the closes that other members of a zone do not report.
//!
//! A member reports closes only if its own record store has a subscriber. So a node that has one follows the journal
//! of each replicated zone, and adds the event for a file that was changed, is open nowhere, and still has none.

use std::collections::HashMap;
use std::path::Path;
use std::time::{Duration, Instant};

use nexus_kernel::command::ReadSet;
use nexus_kernel::model::{FileKind, JournalEntry, keys};
use nexus_kernel::ports::record_store::Dialect;
use nexus_kernel::query::history::read;
use nexus_kernel::query::journal::{journal_entries, journal_state};
use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::{Command, FileId, Ino, Table, Zone, ZoneIndex};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::recorder::{BATCH, note_close};
use super::unclosed::Mark;
use super::{CLOSE, has_subscribers};
use crate::api::EventFacts;
use crate::error::Result;
use crate::event_log::AuditLog;
use crate::host::join;
use crate::util::{Stop, hex};

const TICK: Duration = Duration::from_millis(500);
/// How long the writer's member has to report a close by itself.
const GRACE: Duration = Duration::from_secs(3);
/// The same where members can share the record store, so that most do report.
const GRACE_WITH_SERVER: Duration = Duration::from_secs(10);
/// The `sys` key of a zone's [`Lease`].
const LEASE_KEY: &str = "closes/lease";
const LEASE_SEC: i64 = 10;

/// The right to add the missing events of a zone. Without it, two members with subscribers would each add them.
#[derive(Serialize, Deserialize)]
struct Lease {
    node: String,
    expires_sec: i64,
}

/// A changed file without a `close` event.
#[derive(Clone)]
struct Pending {
    mark: Mark,
    /// The numbers of its first and last entries in the journal.
    first: u64,
    last: u64,
    /// Its path in the zone at the last entry, unless it was found open afterwards.
    closed_at: Option<Vec<u8>>,
    /// Since when it has been found closed on all members.
    closed_since: Option<Instant>,
}

/// How far one journal has been read.
#[derive(Default)]
struct Position {
    next: u64,
    files: HashMap<Ino, Pending>,
    /// Where a later run of the daemon starts to read, as stored in the volume's own zone.
    saved: Option<u64>,
}

/// The position in each replicated zone, by its id.
#[derive(Default)]
pub(crate) struct Unreported(Mutex<HashMap<[u8; 16], Position>>);

impl Unreported {
    pub(super) fn run(&self, log: &AuditLog, stop: &Stop) {
        while stop.sleep(TICK) {
            for (index, zone) in followed_zones(log).filter(|_| !stop.is_due()) {
                if let Err(error) = self.follow(log, &*zone).and_then(|()| self.record_due(log, index, &*zone)) {
                    tracing::debug!("cannot record the closes of other members for now: {error}");
                }
            }
        }
    }

    /// Reads all journals to their end, so that a first subscriber does not get the closes of earlier writes.
    pub(crate) fn catch_up(&self, log: &AuditLog) {
        for (_, zone) in followed_zones(log) {
            if let Err(error) = self.follow(log, &*zone) {
                tracing::debug!("cannot follow the journal of a zone: {error}");
            }
        }
    }

    fn follow(&self, log: &AuditLog, zone: &dyn Zone) -> Result<()> {
        let (root, id) = (log.tree.zone(ZoneIndex(0))?, zone.info().id);
        let key = format!("closes/{}", hex(id));
        let mut positions = self.0.lock();
        let journal = read(zone, journal_state)?;
        if let std::collections::hash_map::Entry::Vacant(vacant) = positions.entry(id) {
            let stored = read(&*root, |state| state.get(Table::Sys, &keys::sys(&key)))?;
            let saved = stored.and_then(|bytes| Some(u64::from_be_bytes(bytes[..].try_into().ok()?)));
            vacant.insert(Position { next: saved.unwrap_or(journal.next), files: HashMap::new(), saved });
        }
        let Some(position) = positions.get_mut(&id) else { return Ok(()) };
        if position.next == journal.next
            && position.files.is_empty()
            && position.saved.is_none_or(|at| at == journal.next)
        {
            return Ok(());
        }
        let is_wanted = has_subscribers(&mut log.db.read()?)?;
        if is_wanted {
            for first in (position.next.max(journal.first)..journal.next).step_by(BATCH) {
                let range = first..journal.next.min(first + BATCH as u64);
                let entries = read(zone, |state| journal_entries(state, range.clone(), BATCH))?;
                entries.into_iter().for_each(|(number, entry)| position.observe(number, entry));
            }
        } else {
            position.files.clear();
        }
        position.next = journal.next;
        let saved = is_wanted.then(|| position.files.values().map(|file| file.first).fold(journal.next, u64::min));
        if saved != position.saved {
            root.propose(&Command::SetSys { key, value: saved.map(|number| number.to_be_bytes().to_vec()) })?;
            position.saved = saved;
        }
        Ok(())
    }

    fn pending(&self, zone: &dyn Zone) -> HashMap<Ino, Pending> {
        self.0.lock().get(&zone.info().id).map(|position| position.files.clone()).unwrap_or_default()
    }

    fn record_due(&self, log: &AuditLog, index: ZoneIndex, zone: &dyn Zone) -> Result<()> {
        let (id, mut files) = (zone.info().id, self.pending(zone));
        if files.is_empty() {
            return Ok(());
        }
        let open = log.host.open_elsewhere(index, &files.keys().copied().collect::<Vec<_>>());
        let has_server = log.host.records()?.dialect() != Dialect::Sqlite;
        let grace = if has_server { GRACE_WITH_SERVER } else { GRACE };
        if let Some(position) = self.0.lock().get_mut(&id) {
            files.retain(|ino, asked| {
                let Some(file) = position.files.get_mut(ino).filter(|file| file.last == asked.last) else {
                    return false;
                };
                let is_closed = !open.contains(ino) && !log.closes.unclosed.has(FileId::new(index, *ino));
                file.closed_at.take_if(|_| !is_closed);
                file.closed_since = is_closed.then(|| file.closed_since.unwrap_or_else(Instant::now));
                file.closed_since.is_some_and(|since| since.elapsed() >= grace)
            });
        }
        let mut due = Vec::from_iter(files);
        due.cold_sort_by_key(|(_, file)| file.last);
        for batch in due.chunks(BATCH) {
            if !take_lease(log, zone)? {
                return Ok(());
            }
            // The last holder may have added some.
            self.follow(log, zone)?;
            for (ino, file) in batch {
                let is_unchanged =
                    |position: &Position| position.files.get(ino).is_some_and(|now| now.last == file.last);
                if self.0.lock().get(&id).is_some_and(is_unchanged) && !record(log, FileId::new(index, *ino), file)? {
                    self.0.lock().entry(id).or_default().files.remove(ino);
                }
            }
            zone.sync()?;
            self.follow(log, zone)?;
            log.copy_now(index)?;
        }
        Ok(())
    }
}

impl Position {
    fn observe(&mut self, number: u64, entry: JournalEntry) {
        let is_written = ["create", "write", "truncate"].contains(&entry.op.as_str());
        let is_change = entry.zone.is_none() && (is_written || ["rename", "link"].contains(&entry.op.as_str()));
        // A merge, restore or undo counts as a close.
        if entry.op == CLOSE || is_change && EventFacts::decode(&entry.op, &entry.detail).cause.is_some() {
            self.files.remove(&entry.ino);
        } else if is_change {
            let mark = Mark { author: entry.author, is_written };
            let new = Pending { mark: mark.clone(), first: number, last: number, closed_at: None, closed_since: None };
            let file = self.files.entry(entry.ino).or_insert(new);
            (file.last, file.closed_since, file.closed_at) = (number, None, entry.target.or(Some(entry.path)));
            // A rename does not take the file from its writer.
            if is_written {
                file.mark = mark;
            }
        }
    }
}

fn followed_zones(log: &AuditLog) -> impl Iterator<Item = (ZoneIndex, std::sync::Arc<dyn Zone>)> {
    let fs = log.host.fs();
    fs.router().zones().into_iter().filter(|(_, zone)| zone.is_replicated() && !zone.is_offline() && !fs.is_read_only())
}

/// Takes or renews the lease. Returns `false` if another member has it.
fn take_lease(log: &AuditLog, zone: &dyn Zone) -> Result<bool> {
    zone.read_barrier(ReadSet::Anything)?;
    let (node, now_sec) = (log.host.node(), zone.now().sec);
    let stored = read(zone, |state| state.get(Table::Sys, &keys::sys(LEASE_KEY)))?;
    let lease = stored.as_ref().and_then(|bytes| serde_json::from_slice::<Lease>(bytes).ok());
    // A lease that ends too late was taken by a wrong clock.
    if lease.is_some_and(|lease| lease.node != node && (now_sec..now_sec + 2 * LEASE_SEC).contains(&lease.expires_sec))
    {
        return Ok(false);
    }
    let value = serde_json::to_vec(&Lease { node, expires_sec: now_sec + LEASE_SEC }).ok();
    match zone.propose(&Command::CompareSys { key: LEASE_KEY.into(), expect: stored.map(Vec::from), value }) {
        Err(nexus_kernel::Error::Conflict) => Ok(false),
        result => Ok(result.map(|_| true)?),
    }
}

/// Adds the event, or returns `false` if this is no regular file with a name.
fn record(log: &AuditLog, file: FileId, Pending { mark, closed_at, .. }: &Pending) -> Result<bool> {
    let (tree, zone) = (&log.tree, log.tree.zone(file.zone())?);
    if zone.inode(file.ino())?.is_none_or(|inode| inode.kind != FileKind::Regular || inode.nlink == 0) {
        return Ok(false);
    }
    let (top, mut is_named) = (tree.path(FileId::new(file.zone(), Ino::ROOT))?, false);
    let links = tree.links(file, mark.is_written)?;
    let is_watched = |path: &Path| log.closes.urgent.read().iter().any(|matcher| matcher.matches(path));
    // If its directory has since been moved to where a trigger watches, that move has fired for it.
    let earlier = closed_at.as_ref().map(|path| join(&top, path)).filter(|path| links.len() == 1 && !is_watched(path));
    for link in links.into_iter().take(BATCH) {
        let Ok(path) = tree.path(link.dir).map(|dir| join(&dir, &link.name)) else { continue };
        let path = earlier.clone().filter(|_| is_watched(&path)).unwrap_or(path);
        if let Ok(in_zone) = path.strip_prefix(&top) {
            note_close(&*zone, file.ino(), in_zone, mark)?;
            is_named = true;
        }
    }
    Ok(is_named)
}
