//! [`Wal`], the handle to a node's write-ahead log: opening, appending, syncing, replay and closing.

mod space;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nexus_kernel::error::{Error, Result};
use nexus_kernel::ports::content::{ContentSync, JournalLimits, JournaledData};
use nexus_kernel::ports::disk::Disk;
use nexus_kernel::util::worker::Worker;
use nexus_kernel::{Command, Lsn, ZoneIndex};
use parking_lot::{Mutex, MutexGuard};

use super::config::WalConfig;
use super::format::{NO_ZONE, RecordKind};
use super::group_commit::GroupCommit;
use super::pool::{Pool, SpaceClass, Spare};
use super::scan::{ADVICE, Scan, Scanned, Truncation, scan, scan_damaged};
use super::segment::{Records, read_file, segment_path, spare_path, unfinished_path};
use super::writer::{ImagesUpTo, Writer};

/// The write-ahead log of a node, shared by all its zones.
///
/// - Opening modifies no WAL file. The first write completes recovery.
/// - When [`Wal::append`] returns, the record survives a SIGKILL of this process.
/// - When `Wal::sync_to` returns, all records up to that LSN, and the content written before their last command,
///   survive a power loss. Concurrent callers share one sync.
/// - After a failed sync, or a write with an unknown outcome, all writes fail with [`Error::Unavailable`].
/// - Dropping the WAL without [`Wal::close`] is equivalent to a crash.
pub struct Wal {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    content: Arc<dyn ContentSync>,
    config: WalConfig,
    pool: Arc<Pool>,
    state: Mutex<State>,
    thread: Mutex<Option<Worker>>,
    /// Held while full segments are read or released; taken before `state`. Segments are released oldest first, because
    /// recovery treats a gap as corruption.
    full: Mutex<()>,
    group_commit: GroupCommit,
    syncs: AtomicU64,
    image_bytes: AtomicU64,
    /// The LSN of the last command of a local zone. Changed with `state` held.
    last_command: AtomicU64,
    /// All records after this LSN are retained, whatever the zones need. Changed with `state` held.
    kept_after: AtomicU64,
}

/// Syncs the content store, with either foreground or background priority.
type SyncContent = fn(&dyn ContentSync) -> Result<()>;

/// The value of `kept_after` when only the records that zones need are retained.
const NO_RETENTION: u64 = u64::MAX;

enum State {
    /// Scanned, and not yet modified.
    Found(Box<Scan>),
    /// Accepting records.
    Writing(Box<Writer>),
    /// Closed cleanly.
    Closed,
}

/// Statistics of the WAL.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WalStats {
    /// Last record.
    pub last: Lsn,
    /// Last record known to be durable.
    pub durable: Lsn,
    /// The number of retained segments with records.
    pub segments: u64,
    /// The total size of all segment files, including spares.
    pub bytes: u64,
    /// The number of syncs since the WAL was opened.
    pub syncs: u64,
}

/// Takes a record's zone, number and payload.
type RecordVisitor<'a> = dyn FnMut(ZoneIndex, Lsn, &[u8]) -> Result<()> + 'a;

impl Wal {
    /// Opens the WAL in `dir`. A missing or empty directory is a new WAL. Recovery drops unsynced records from the
    /// first one whose content fails verification by `content`.
    ///
    /// Fails with [`Error::Corrupt`] if a record that had been synced is damaged.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, content: Arc<dyn ContentSync>, config: WalConfig) -> Result<Arc<Wal>> {
        config.check()?;
        let found = scan(&*disk, dir, &*content)?;
        Self::with_found(disk, dir, content, config, found)
    }

    /// Opens the WAL of a node with a single zone for repair. If a synced record is damaged, the WAL ends there, and
    /// the [`Truncation`] reports the loss. `checkpoint` is the last record that the zone's metastore includes. Nothing
    /// is modified until the WAL is activated.
    pub fn open_damaged(
        disk: Arc<dyn Disk>,
        dir: &Path,
        content: Arc<dyn ContentSync>,
        config: WalConfig,
        checkpoint: Lsn,
    ) -> Result<(Arc<Wal>, Option<Truncation>)> {
        config.check()?;
        let (found, cut) = scan_damaged(&*disk, dir, &*content, checkpoint)?;
        Ok((Self::with_found(disk, dir, content, config, found)?, cut))
    }

    fn with_found(
        disk: Arc<dyn Disk>,
        dir: &Path,
        content: Arc<dyn ContentSync>,
        config: WalConfig,
        found: Scan,
    ) -> Result<Arc<Wal>> {
        let mut ready = Vec::new();
        for (serial, _) in found.spares.iter().filter(|(_, len)| *len == config.segment_bytes) {
            ready.push(Spare { serial: *serial, file: disk.open_in_place(&spare_path(dir, *serial))? });
        }
        let serials = found.spares.iter().map(|(serial, _)| serial).chain(&found.unfinished);
        let next_serial = serials.max().map_or(0, |highest| highest.saturating_add(1));
        let pool = Pool::new(disk.clone(), dir.to_owned(), config.clone(), ready.into(), next_serial);
        let durable = found.durable;
        Ok(Arc::new(Wal {
            disk,
            dir: dir.to_owned(),
            content,
            config,
            pool: Arc::new(pool),
            state: Mutex::new(State::Found(Box::new(found))),
            thread: Mutex::new(None),
            full: Mutex::new(()),
            group_commit: GroupCommit::new(durable),
            syncs: AtomicU64::new(0),
            image_bytes: AtomicU64::new(0),
            last_command: AtomicU64::new(0),
            kept_after: AtomicU64::new(NO_RETENTION),
        }))
    }

    /// Last record.
    pub fn last(&self) -> Lsn {
        match &*self.state.lock() {
            State::Found(scan) => Lsn(scan.end.0 - 1),
            State::Writing(writer) => writer.last(),
            State::Closed => self.durable(),
        }
    }

    /// Last record known to be durable.
    pub(crate) fn durable(&self) -> Lsn {
        self.group_commit.durable()
    }

    /// Returns statistics for `status`.
    pub fn stats(&self) -> WalStats {
        let (last, segments) = match &*self.state.lock() {
            State::Found(scan) => (Lsn(scan.end.0 - 1), scan.segments.len() as u64),
            State::Writing(writer) => (writer.last(), writer.full_segments() + 1),
            State::Closed => (self.durable(), 0),
        };
        let files = segments + self.pool.len() as u64;
        let syncs = self.syncs.load(Ordering::Relaxed);
        WalStats { last, durable: self.durable(), segments, bytes: files * self.config.segment_bytes, syncs }
    }

    /// Returns whether [`Wal::stats`] would have to wait for longer than `timeout`, as it does behind a write that hangs.
    pub fn is_stalled(&self, timeout: std::time::Duration) -> bool {
        self.state.try_lock_for(timeout).is_none()
    }

    /// Completes recovery, so that the WAL accepts records. Idempotent.
    pub fn activate(&self) -> Result<()> {
        self.writing().map(drop)
    }

    /// Activates the WAL and returns its epoch, which increases each time the WAL is opened for writing.
    pub(crate) fn epoch(&self) -> Result<u32> {
        match &*self.writing()? {
            State::Writing(writer) => Ok(writer.epoch()),
            State::Found(_) | State::Closed => Err(closed()),
        }
    }

    /// Appends an encoded command of `zone`. `class` says whether it may use the reserved space. On [`Error::NoSpace`],
    /// nothing was appended.
    pub fn append(&self, zone: ZoneIndex, class: SpaceClass, payload: &[u8]) -> Result<Lsn> {
        if zone == NO_ZONE {
            return Err(Error::Invalid);
        }
        self.append_record(class, zone, RecordKind::Command, payload)
    }

    /// Appends a record of a replicated zone's Raft log. Content that it refers to must be durable already. Otherwise
    /// like [`Wal::append`].
    pub fn append_group(&self, zone: ZoneIndex, class: SpaceClass, payload: &[u8]) -> Result<Lsn> {
        if zone == NO_ZONE {
            return Err(Error::Invalid);
        }
        self.append_record(class, zone, RecordKind::Group, payload)
    }

    fn append_record(&self, class: SpaceClass, zone: ZoneIndex, kind: RecordKind, payload: &[u8]) -> Result<Lsn> {
        match self.append_once(class, zone, kind, payload) {
            Err(Error::NoSpace | Error::QuotaExceeded) if self.keeps_more() => {
                self.keep_after(None);
                self.trim()?;
                self.append_once(class, zone, kind, payload)
            }
            appended => appended,
        }
    }

    fn append_once(&self, class: SpaceClass, zone: ZoneIndex, kind: RecordKind, payload: &[u8]) -> Result<Lsn> {
        let mut state = self.writing()?;
        let State::Writing(writer) = &mut *state else { return Err(closed()) };
        let appended = writer.append(&self.pool, class, zone, kind, payload, self.durable());
        match &appended {
            Ok(lsn) if kind == RecordKind::Command => self.last_command.store(lsn.0, Ordering::Relaxed),
            Ok(_) | Err(Error::NoSpace | Error::QuotaExceeded | Error::TooLong) => {}
            Err(error) => self.poison(error),
        }
        appended
    }

    /// Makes all records up to `lsn` durable, with their content. A small amount of content is journaled in the WAL,
    /// and a larger amount is synced in place.
    ///
    /// Content and WAL may reach the disk in either order, because recovery verifies the content of records not known
    /// to be durable. The call waits for both.
    pub(crate) fn sync_to(&self, lsn: Lsn) -> Result<()> {
        self.sync_by(lsn, |content| content.sync())
    }

    fn sync_by(&self, lsn: Lsn, sync: SyncContent) -> Result<()> {
        if self.durable() >= lsn {
            return self.check();
        }
        self.activate()?;
        match self.group_commit.run(lsn, || self.sync_once(sync).inspect_err(|error| self.log_failure(error))) {
            Ok(()) => Ok(()),
            Err(Some(error)) => Err(error),
            Err(None) => self.check(),
        }
    }

    /// Fails if the WAL no longer accepts writes.
    pub fn check(&self) -> Result<()> {
        self.group_commit.check().map_err(|error| refused(&error))
    }

    /// Makes everything so far durable.
    pub fn sync(&self) -> Result<()> {
        self.sync_to(self.last())
    }

    fn sync_once(&self, sync: SyncContent) -> Result<Lsn> {
        let (work, settles) = {
            let mut state = self.writing()?;
            let State::Writing(writer) = &mut *state else { return Err(closed()) };
            // The lock excludes new records, so the images cover the content of all records so far.
            let is_journaled = self.take_images(writer)?;
            // A Raft entry need not wait for the content that a large write has added behind it.
            let has_command = self.last_command.load(Ordering::Relaxed) > self.durable().0;
            let is_needed = has_command || writer.unsettled_bytes() >= self.config.unsettled_bytes;
            let settles = (is_needed && !is_journaled).then(|| writer.images());
            (writer.sync_work(), settles)
        };
        self.syncs.fetch_add(1, Ordering::Relaxed);
        if let Some(images) = settles {
            self.settle(images, sync)?;
        }
        for file in &work.files {
            file.sync_data()?;
        }
        if work.names {
            self.disk.sync_dir(&self.dir)?;
        }
        Ok(work.target)
    }

    /// Journals the unsynced content if it is small enough. Returns whether it did.
    fn take_images(&self, writer: &mut Writer) -> Result<bool> {
        if self.config.image_bytes == 0 || writer.unsettled_bytes() >= self.config.unsettled_bytes {
            return Ok(false);
        }
        let limits = JournalLimits { total: self.config.image_bytes, each: self.config.max_image() };
        let durable = self.durable();
        let keep = &mut |image: JournaledData<'_>| {
            self.image_bytes.fetch_add(image.bytes.len() as u64, Ordering::Relaxed);
            writer.append_image(&self.pool, image, durable)
        };
        match self.content.journal(limits, keep) {
            Err(Error::NoSpace | Error::QuotaExceeded) => Ok(false),
            other => other,
        }
    }

    /// The background variant of [`Wal::sync_to`]. It syncs content in place, without blocking concurrent foreground
    /// syncs on that.
    pub(crate) fn sync_behind(&self, lsn: Lsn) -> Result<()> {
        let images = match &*self.state.lock() {
            State::Writing(writer) if writer.unsettled_bytes() > 0 || lsn > self.durable() => writer.images(),
            _ => return self.check(),
        };
        self.settle(images, |content| content.background_sync())?;
        self.sync_by(lsn, |content| content.background_sync())
    }

    /// Whether a background sync may be postponed, because the content that it would write to this disk is being
    /// uploaded.
    pub(crate) fn may_wait(&self) -> bool {
        self.content.is_uploading()
    }

    /// Syncs content in place, so that the WAL no longer needs these images.
    fn settle(&self, images: ImagesUpTo, sync: SyncContent) -> Result<()> {
        sync(&*self.content).inspect_err(|error| self.poison(error))?;
        if let State::Writing(writer) = &mut *self.state.lock() {
            writer.settled(images);
        }
        Ok(())
    }

    /// Settles all images, if there are any.
    fn settle_all(&self) -> Result<()> {
        let images = match &*self.state.lock() {
            State::Writing(writer) if writer.unsettled_bytes() > 0 => writer.images(),
            _ => return Ok(()),
        };
        self.settle(images, |content| content.sync())
    }

    /// The bytes of content journaled since the WAL was opened.
    pub(crate) fn image_bytes(&self) -> u64 {
        self.image_bytes.load(Ordering::Relaxed)
    }

    /// Appends a mark that records the durable LSN, unless a record already does. Meant for idle periods. Recovery can
    /// then tell damage to earlier records from a torn tail.
    pub(crate) fn mark(&self) -> Result<()> {
        let wanted = match &*self.state.lock() {
            State::Writing(writer) => writer.wants_mark(self.durable()),
            State::Found(_) | State::Closed => false,
        };
        if wanted { self.append_record(SpaceClass::Reserved, NO_ZONE, RecordKind::Mark, &[]).map(drop) } else { Ok(()) }
    }

    /// Syncs up to `lsn`, and durably records that fact, so that no future recovery verifies the content of those
    /// records.
    pub fn settle_to(&self, lsn: Lsn) -> Result<()> {
        self.sync_to(lsn)?;
        let known_by = {
            let state = self.writing()?;
            let State::Writing(writer) = &*state else { return Err(closed()) };
            writer.record_of(lsn)
        };
        match known_by {
            Some(record) => self.sync_to(record),
            None => self.sync_to(self.append_record(SpaceClass::Reserved, NO_ZONE, RecordKind::Mark, &[])?),
        }
    }

    /// Calls `visit` for each command of `zone` after `after`, in order. Fails with [`Error::Corrupt`] if some may be
    /// missing, or if the WAL ends before `after`.
    pub fn replay(&self, zone: ZoneIndex, after: Lsn, visit: &mut dyn FnMut(Lsn, Command) -> Result<()>) -> Result<()> {
        let (segments, end) = self.segments()?;
        let dir = self.dir.display();
        if end <= after {
            return Err(Error::Corrupt(format!(
                "the WAL in {dir} ends at record {}, but the metastore is at record {after}: WAL segments are missing; {ADVICE}",
                end.0 - 1
            )));
        }
        let first = segments.first().map_or(end, |segment| segment.header.first);
        if first.0 > after.0 + 1 {
            return Err(Error::Corrupt(format!(
                "the WAL in {dir} starts at record {first}, but the metastore is only at record {after}: WAL segments are missing; {ADVICE}"
            )));
        }
        self.visit(RecordKind::Command, after, &mut |of, lsn, payload| {
            if of == zone { visit(lsn, Command::decode(payload)?) } else { Ok(()) }
        })
    }

    fn segments(&self) -> Result<(Vec<Scanned>, Lsn)> {
        match &*self.state.lock() {
            State::Found(scan) => Ok((scan.segments.clone(), scan.end)),
            State::Writing(writer) => Ok((writer.segments(), Lsn(writer.last().0 + 1))),
            State::Closed => Err(closed()),
        }
    }

    /// Visits the records of one kind after `after`.
    fn visit(&self, kind: RecordKind, after: Lsn, visit: &mut RecordVisitor<'_>) -> Result<()> {
        let _full = self.full.lock();
        for Scanned { header, end } in self.segments()?.0.iter().filter(|segment| segment.end.0 > after.0 + 1) {
            let path = segment_path(&self.dir, header.number);
            let bytes = read_file(&*self.disk, &path, header.segment_bytes)?;
            let mut records = Records::new(&bytes, header, *end);
            for (record, payload) in records.by_ref() {
                if record.lsn > after && record.kind == kind {
                    visit(record.zone, record.lsn, payload)?;
                }
            }
            if records.next_lsn() != *end {
                let lsn = records.next_lsn();
                return Err(Error::Corrupt(format!(
                    "WAL segment {}: record {lsn} has become unreadable; {ADVICE}",
                    path.display()
                )));
            }
        }
        Ok(())
    }

    /// Calls `visit` for each retained record of a replicated zone's Raft log, in order.
    pub fn replay_group(&self, zone: ZoneIndex, visit: &mut dyn FnMut(Lsn, &[u8]) -> Result<()>) -> Result<()> {
        self.replay_groups(&mut |of, lsn, payload| if of == zone { visit(lsn, payload) } else { Ok(()) })
    }

    /// Calls `visit` for each retained record of all Raft logs, in order.
    pub(crate) fn replay_groups(&self, visit: &mut RecordVisitor<'_>) -> Result<()> {
        self.visit(RecordKind::Group, Lsn(0), visit)
    }

    /// Syncs everything, records a clean shutdown, and rejects further writes.
    pub fn close(&self) -> Result<()> {
        if matches!(&*self.state.lock(), State::Writing(_)) {
            self.sync()?;
            self.settle_all()?;
            match self.append_record(SpaceClass::Reserved, NO_ZONE, RecordKind::Clean, &[]) {
                // Everything is durable. Without the record, the next start merely runs crash recovery.
                Err(Error::NoSpace | Error::QuotaExceeded) => {}
                appended => appended.and_then(|_| self.sync())?,
            }
        }
        *self.state.lock() = State::Closed;
        self.stop();
        Ok(())
    }

    fn stop(&self) {
        self.pool.stop();
        *self.thread.lock() = None;
    }

    fn poison(&self, error: &Error) {
        self.group_commit.fail(error);
        self.log_failure(error);
    }

    fn log_failure(&self, error: &Error) {
        tracing::error!("the WAL in {} has failed: {error}; all further changes are rejected", self.dir.display());
    }

    /// Locks the state, first completing recovery if necessary.
    fn writing(&self) -> Result<MutexGuard<'_, State>> {
        self.check()?;
        let mut state = self.state.lock();
        match &*state {
            State::Writing(_) => {}
            State::Closed => return Err(closed()),
            State::Found(found) => {
                let writer = self.recover(found)?;
                self.group_commit.advance(Lsn(found.end.0 - 1));
                *state = State::Writing(Box::new(writer));
            }
        }
        Ok(state)
    }

    /// Syncs the records that survived a crash, removes leftover files, and starts a new epoch.
    fn recover(&self, found: &Scan) -> Result<Writer> {
        self.disk.create_dir_all(&self.dir)?;
        let tail = found.segments.iter().filter(|segment| segment.end.0 > found.durable.0 + 1);
        for segment in tail {
            self.disk.open(&segment_path(&self.dir, segment.header.number))?.sync_data()?;
        }
        if found.end.0 > found.durable.0 + 1 || found.has_images {
            self.content.sync()?;
        }
        for serial in &found.unfinished {
            self.disk.remove(&unfinished_path(&self.dir, *serial))?;
        }
        for (serial, _) in found.spares.iter().filter(|(_, len)| *len != self.config.segment_bytes) {
            self.disk.remove(&spare_path(&self.dir, *serial))?;
        }
        for number in &found.unused {
            self.disk.remove(&segment_path(&self.dir, *number))?;
        }
        self.disk.sync_dir(&self.dir)?;
        let mut thread = self.thread.lock();
        if thread.is_none() {
            *thread = self.pool.start()?;
        }
        Writer::start(self.disk.clone(), &self.dir, &self.config, found, &self.pool)
    }
}

impl Drop for Wal {
    fn drop(&mut self) {
        self.stop();
    }
}

fn refused(error: &Error) -> Error {
    Error::Unavailable(format!(
        "changes are rejected because the WAL failed: {error}; check the disk, then mount again"
    ))
}

fn closed() -> Error {
    Error::Unavailable("the WAL is closed".into())
}
