//! Copies the journals of zones and branches to the record store, exactly once, and does the log's other background work.

use std::collections::HashMap;
use std::ops::Range;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use nexus_kernel::command::JournalOp;
use nexus_kernel::model::{JournalEntry, JournalState};
use nexus_kernel::query::history::read;
use nexus_kernel::query::journal::{journal_entries, journal_state};
use nexus_kernel::router::View;
use nexus_kernel::{MetaRead, Zone, ZoneIndex};

use super::AuditLog;
use super::batches::{Batched, Batches, Contents};
use super::chain::{self, PAGE, Stored};
use crate::clock::WallClock;
use crate::db::Sql;
use crate::db::sharing::Announcer;
use crate::error::{Error, Result};
use crate::event_bus::Topic;
use crate::host::{Host, join};
use crate::principal::Principal;
use crate::util::{Stop, hex, nanoseconds};

/// The interval between copies. Each syncs the zones that have changed.
const TICK: Duration = Duration::from_secs(1);
/// The interval between checks of the settings and the retention.
const SETTINGS_INTERVAL: Duration = Duration::from_secs(60);
/// How long a zone is left alone after an error, because waiting for its quorum delays the others.
const ERROR_BACKOFF: Duration = Duration::from_secs(10);

/// An entry of a PostgreSQL index has room for about 2,700 bytes.
const MAX_INDEXED_CHARS: usize = 2000;

/// For each journal, the number below which this node knows its entries to be in the record store.
pub(super) type Cursors = HashMap<String, u64>;

/// A journal.
pub(super) struct Source {
    index: ZoneIndex,
    zone: Arc<dyn Zone>,
    /// The name of its cursor in the record store.
    key: String,
    is_branch: bool,
}

impl Source {
    fn blank_event(&self) -> Stored {
        Stored { zone: hex(self.zone.info().id), principal: Principal::Owner.to_string(), ..Stored::default() }
    }

    /// Reads what no leader change can take back.
    pub(super) fn committed<T>(&self, query: impl Fn(&dyn MetaRead) -> nexus_kernel::Result<T>) -> Result<T> {
        let mut found = None;
        self.zone.read_committed(&mut |state| query(state).map(|result| found = Some(result)))?;
        Ok(found.ok_or(nexus_kernel::Error::Stale)?)
    }

    /// Lets the zone delete the entries below `end`. A replicated zone keeps some for members that have their own log.
    pub(super) fn acknowledge(&self, end: u64) -> Result<()> {
        loop {
            let state = self.committed(journal_state)?;
            let keep = if self.zone.is_replicated() { state.capacity / 4 } else { 0 };
            let end = end.min(state.next);
            if state.copied >= end && state.first >= end.min(state.next.saturating_sub(keep)) {
                return Ok(());
            }
            self.zone.confirm_quorum()?;
            self.zone.propose(&JournalOp::Copied { end, keep }.into())?;
            if self.committed(journal_state)?.first == state.first {
                return Ok(());
            }
        }
    }
}

impl AuditLog {
    fn sources(&self) -> Vec<Source> {
        let router = self.host.fs().router();
        let zones = router.zones().into_iter().map(|(index, zone)| {
            let key = format!("journal:{}", hex(zone.info().id));
            Source { index, zone, key, is_branch: false }
        });
        let branches = router.views().into_iter().filter_map(|(index, view)| {
            let View::Branch(id) = view else { return None };
            Some(Source {
                index,
                zone: router.zone(index).ok()?,
                key: format!("journal:{:016x}", id.0),
                is_branch: true,
            })
        });
        zones.chain(branches).collect()
    }

    pub(super) fn copy_journals(&self) -> Result<()> {
        // A first subscriber copies before it subscribes, and must not get the closes of earlier writes.
        self.has_closes_to_record();
        self.closes.unreported.catch_up(self);
        for source in self.sources() {
            // Making room at once lets views go on after an outage. In a replicated zone it could wait for a quorum.
            let make_room = |end| if source.zone.is_replicated() { Ok(()) } else { source.acknowledge(end) };
            match self.copy_source(&source).and_then(make_room) {
                Err(error @ Error::Store(_)) => return Err(error),
                Err(error) => tracing::debug!("cannot copy a journal: {error}"),
                Ok(()) => {}
            }
        }
        Ok(())
    }

    /// Copies all that this node has applied of one zone, and leaves the trimming to the background thread.
    pub(super) fn copy_now(&self, index: ZoneIndex) -> Result<()> {
        self.copy_source(&self.source(index)?).map(drop)
    }

    pub(super) fn source(&self, index: ZoneIndex) -> Result<Source> {
        Ok(self.sources().into_iter().find(|source| source.index == index).ok_or(nexus_kernel::Error::Stale)?)
    }

    /// Returns the number below which the source's entries are in the record store.
    pub(super) fn copy_source(&self, source: &Source) -> Result<u64> {
        let mut cursors = self.cursors.lock();
        // It is read first, because a later entry may have to follow an event of the next batch.
        let end = source.committed(journal_state)?.next;
        if let Some(batches) = self.batches_of(source.index) {
            // While the record store fails, the second batch goes on collecting.
            let copied = self.copy_sealed(batches, source, &mut cursors).and_then(|()| {
                batches.seal();
                self.copy_sealed(batches, source, &mut cursors)
            });
            copied.inspect_err(|_| batches.sync())?;
        }
        self.copy_entries(source, end, &mut cursors).map(|()| end)
    }

    /// Copies the sealed batches, and between their events the entries of the volume's own journal.
    fn copy_sealed(&self, batches: &Batches, root: &Source, cursors: &mut Cursors) -> Result<()> {
        while let Some(batch) = batches.oldest_sealed()? {
            let Contents { events, is_torn } = batches.read(batch.name)?;
            let key = format!("batch:{}:{}", self.host.node(), batch.name);
            let blank = root.blank_event();
            let numbers = events.first().map_or(0..0, |first| first.number..first.number + events.len() as u64);
            let groups = events.chunk_by(|one, next| one.position == next.position);
            for page in groups.flat_map(|group| group.chunks(PAGE as usize)) {
                let Some(&Batched { number: last, position, .. }) = page.last() else { continue };
                self.copy_entries(root, position, cursors)?;
                self.append_page(&key, |_, stored| {
                    let copied = stored.filter(|number| numbers.contains(number));
                    let new = page.iter().filter(|event| Some(event.number) > copied);
                    Ok((last, new.map(|event| stored_event(event.entry.clone(), 0, Path::new(""), &blank)).collect()))
                })?;
            }
            if is_torn {
                let detail = "events of tracked directories were lost: the machine went down, or their file is damaged";
                self.append_page(&key, |sql, stored| {
                    Ok((stored.unwrap_or(0), vec![gap(&blank, 0, detail, sql.clock())]))
                })?;
            }
            batches.clear(batch.name)?;
        }
        Ok(())
    }

    /// Copies the entries of a journal that are below `end`.
    fn copy_entries(&self, source: &Source, end: u64, cursors: &mut Cursors) -> Result<()> {
        let state = source.committed(journal_state)?;
        let end = end.min(state.next);
        if state.capacity == 0 || cursors.get(&source.key).is_some_and(|cursor| (end..=state.next).contains(cursor)) {
            return Ok(());
        }
        // The log must not have events of changes that a power loss can take back.
        if !source.zone.is_replicated() {
            source.zone.sync()?;
        }
        let branch = source.is_branch.then(|| self.host.describe_branch(source.index).unwrap_or_default());
        loop {
            let cursor = self.append_page(&source.key, |sql, stored| {
                let numbers = stored.unwrap_or(state.first)..end;
                page(&*self.host, source, &state, numbers, branch.as_ref(), sql.clock())
            })?;
            if cursor >= end {
                cursors.insert(source.key.clone(), end);
                return Ok(());
            }
        }
    }

    /// Appends events and advances the cursor `key` in one transaction, and returns that cursor. `next_page` gets its stored
    /// value, and returns the new one with the events.
    fn append_page(
        &self,
        key: &str,
        next_page: impl Fn(&Sql<'_>, Option<u64>) -> Result<(u64, Vec<Stored>)>,
    ) -> Result<u64> {
        let append = |adapt: fn(Stored) -> Stored| {
            self.db.transact(|sql| {
                let stored = sql.counter(key)?;
                let (cursor, events) = next_page(sql, stored)?;
                let count = events.len() as u64;
                if count > 0 {
                    sql.set_counter(key, cursor)?;
                    chain::append(sql, &self.host.node(), events.into_iter().map(adapt).collect())?;
                }
                Ok((cursor, count))
            })
        };
        let (cursor, count) = match append(std::convert::identity) {
            Err(Error::Store(nexus_kernel::Error::Io(_)) | Error::Invalid(_)) => append(in_ascii)?,
            copied => copied?,
        };
        if count > 0 {
            self.copied.fetch_add(count, Ordering::Relaxed);
            self.bus.signal(Topic::Log);
        }
        Ok(cursor)
    }

    /// Gives the journals their configured capacity, and removes old events for as long as `go_on` says.
    pub(super) fn apply_settings(&self, go_on: &dyn Fn() -> bool) -> Result<()> {
        let settings = self.settings()?;
        for source in self.sources() {
            let capacity = read(&*source.zone, journal_state).map_or(0, |state| state.capacity);
            // Members with a record store each could undo each other's setting forever.
            if ![0, settings.spool_events].contains(&capacity) && source.zone.is_leader() {
                self.host.start_journal(source.index, settings.spool_events)?;
            }
        }
        let age_ns = i64::try_from(settings.retention_sec).unwrap_or(i64::MAX).saturating_mul(1_000_000_000);
        let clock = self.db.clock();
        let before_ns = clock.now_ns().saturating_sub(age_ns);
        let mut has_removed = false;
        while go_on() && self.db.transact(|sql| chain::remove_old(sql, before_ns))? {
            has_removed = true;
        }
        if has_removed && go_on() {
            self.db.transact(|sql| crate::agents::tenures::remove_old(sql, before_ns))?;
            self.db.shrink()?;
        }
        Ok(())
    }

    /// The background thread.
    pub(super) fn run(&self, stop: &Stop) {
        let clock = self.db.clock();
        let mut retry_at = HashMap::<String, Instant>::new();
        let mut announcer = Announcer::default();
        let mut applied_ms = i64::MIN;
        loop {
            retry_at.retain(|_, time| *time > Instant::now());
            let mut result = Ok(());
            for source in self.sources().iter().filter(|_| !stop.is_due()) {
                match self.tend(source, retry_at.contains_key(&source.key)) {
                    Err(error @ Error::Store(_)) => result = Err(error),
                    Err(error) => {
                        tracing::warn!("the audit log cannot follow a zone for now: {error}");
                        retry_at.insert(source.key.clone(), Instant::now() + ERROR_BACKOFF);
                    }
                    Ok(()) => {}
                }
            }
            if result.is_ok() && clock.is_due(applied_ms, SETTINGS_INTERVAL) && !self.host.fs().is_read_only() {
                applied_ms = clock.now_ms();
                result = self.apply_settings(&|| !stop.is_due());
            }
            if result.is_ok() {
                announcer.run_if_due(&*self.host, &self.db, stop);
            }
            if !stop.is_due() {
                self.note_round(result);
            }
            if !stop.sleep(TICK) {
                return;
            }
        }
    }

    /// Keeps a zone's journal started, copied and trimmed. A zone that has just failed is only read.
    fn tend(&self, source: &Source, has_failed: bool) -> Result<()> {
        if has_failed {
            return self.copy_source(source).map(drop);
        }
        if !source.is_branch && !self.host.fs().is_read_only() {
            self.tree.journal(source.index)?;
        }
        source.acknowledge(self.copy_source(source)?)
    }
}

fn gap(blank: &Stored, entry: u64, detail: &str, clock: WallClock<'_>) -> Stored {
    Stored {
        op: "gap".into(),
        path: "/".into(),
        entry,
        detail: detail.into(),
        time_ns: clock.now_ns(),
        ..blank.clone()
    }
}

/// Returns the first events of a journal in a range that starts at the stored cursor, and the new cursor.
fn page(
    host: &dyn Host,
    source: &Source,
    state: &JournalState,
    numbers: Range<u64>,
    branch: Option<&(String, PathBuf)>,
    clock: WallClock<'_>,
) -> Result<(u64, Vec<Stored>)> {
    let (name, base) = branch.map_or((String::new(), Path::new("")), |(name, base)| (name.clone(), &**base));
    let blank = Stored { branch: name, ..source.blank_event() };
    let gap = |entry: u64, detail: &str| gap(&blank, entry, detail, clock);
    let lost = "events were not recorded: the spool was full, or the log was not loaded";
    let Range { start: mut cursor, end } = numbers;
    let mut events = Vec::new();
    if cursor > state.next && !source.zone.is_replicated() {
        events.push(gap(cursor, "the volume has gone back to an earlier state"));
        cursor = state.next;
    }
    let entries = source.committed(|read| journal_entries(read, cursor..end, PAGE as usize))?;
    let is_last = (entries.len() as u64) < PAGE;
    for (number, entry) in entries {
        events.extend((number > cursor).then(|| gap(number, lost)));
        cursor = number + 1;
        let mut event = stored_event(entry, cursor, base, &blank);
        // A note, such as a close, may have been added on behalf of another member.
        if event.entry != 0 && source.zone.is_replicated() {
            event.member = source.committed(|state| host.journal_member(state, number))?;
        }
        events.push(event);
    }
    if is_last && cursor < end {
        cursor = end;
        events.push(gap(cursor, lost));
    }
    Ok((cursor, events))
}

fn stored_event(entry: JournalEntry, number: u64, base: &Path, blank: &Stored) -> Stored {
    let place = |path: Vec<u8>| match path.is_empty() || base.as_os_str().is_empty() {
        true => path,
        false => join(&Path::new("/").join(base), &path).into_os_string().into_vec(),
    };
    // Only the notes of services name a zone, or have no file.
    let is_change = entry.zone.is_none() && entry.ino.0 != 0;
    let (principal, generation) =
        entry.author.map_or((blank.principal.clone(), 0), |author| (author.principal, author.generation));
    // PostgreSQL has no NUL in text, and an entry that it refused would block the log.
    let text = |text: String| if text.contains('\0') { text.replace('\0', "\u{fffd}") } else { text };
    let noted_branch = entry.target.as_deref().and_then(|target| target.strip_prefix(super::BRANCH_MARK));
    let noted_branch = noted_branch.map(|name| text(String::from_utf8_lossy(name).into_owned()));
    let target = entry.target.filter(|_| noted_branch.is_none());
    Stored {
        time_ns: nanoseconds(entry.time),
        principal: text(principal),
        generation: generation.min(i64::MAX as u64),
        op: text(entry.op),
        zone: entry.zone.map_or_else(|| blank.zone.clone(), hex),
        branch: noted_branch.unwrap_or_else(|| blank.branch.clone()),
        entry: if is_change { number } else { 0 },
        ino: entry.ino.0,
        replaced: entry.replaced.map_or(0, |ino| ino.0),
        path: place(entry.path),
        target: place(target.unwrap_or_default()),
        detail: if entry.replaced.is_some() { "replaced".into() } else { text(entry.detail) },
        ..Stored::default()
    }
}

/// Returns an event in a form that every database takes, whatever its encoding and the size of its index entries. One event
/// that it rejects would hold up all later ones.
fn in_ascii(event: Stored) -> Stored {
    let escape = |text: &str| -> String {
        let letter = |c: char| if c.is_ascii() && c != '\0' { c.to_string() } else { c.escape_unicode().to_string() };
        text.chars().map(letter).collect()
    };
    Stored {
        principal: escape(&event.principal).chars().take(MAX_INDEXED_CHARS).collect(),
        op: escape(&event.op),
        branch: escape(&event.branch),
        detail: escape(&event.detail),
        member: event.member.as_deref().map(escape),
        ..event
    }
}
