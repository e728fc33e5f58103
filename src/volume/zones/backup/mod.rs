//! [`ZoneBackups`]: adds replicated zones to the volume's remote backups.
//!
//! A zone's section holds its files, without its members, keys and snapshots ([`image`]). The content that this node wrote
//! is in the store anyway. That of other members is copied there ([`copier`]), and until all of it has been tried, the
//! section stays empty, which leaves the zone as the previous backup has it. Content that cannot be read is left out, and
//! tried again with each backup. The zone's last complete backup is [`kept`] meanwhile, as is that of a destroyed zone.
//!
//! For example, another member writes two files, and goes offline when only the first has been copied. The first backup
//! that has tried both sets the zone's previous state aside, and then has both files, with content only for the first.
//! A restore from it marks the second as lost. When the member returns, a later backup copies the rest, and the state
//! that was set aside is dropped.

mod copier;
mod copies;
mod copy_format;
pub(in crate::volume) mod copy_reader;
mod coverage;
pub(super) mod image;
pub(crate) mod kept;
pub(in crate::volume) mod restore;
#[cfg(test)]
mod tests;
mod tracked;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufWriter, Write};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use nexus_kernel::util::text::printable;
use nexus_kernel::util::worker::Worker;
use nexus_kernel::{BlobId, Clock, ContentStore, Error, MetaRead, Result, Timestamp};
use nexus_zone::backup::{Changes, Header};
use nexus_zone::cluster::node::{JoinedZone, ZoneNode, ZoneReport};
use nexus_zone::cluster::pki::ZoneId;
use parking_lot::Mutex;

use self::copies::{Copies, Needed};
pub use self::kept::{KEEP_TIME, KeptBackup, KeptReason};
use self::kept::{KeptBackups, Record};
use self::tracked::{Prepared, Round, Tracked};
use crate::volume::atomic_file::write_atomically;
use crate::volume::backup::clock::BackupClock;
use crate::volume::backup::remote::zones::{CopyTimes, MAGIC, SharedZones, ZoneSections};
use crate::volume::backup::repository::{BackupRepository, is_damage, temporary_file};
use crate::volume::data_dir::Layout;
use crate::volume::health::{Condition, ConditionKind};

/// The entry of a section's header that has the zone's name.
const NAME_ENTRY: &str = "name";
/// The entry of a section's header that says that the store lacks content of other members.
const INCOMPLETE_ENTRY: &str = "incomplete";
/// How often this node checks that the zones know whether it backs them up.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(5);

/// Knows which zones this node backs up, and what the backups lack of them.
pub(super) struct ZoneBackups {
    layout: Layout,
    writer: u32,
    /// Reads the content of all members.
    content: Arc<dyn ContentStore>,
    clock: Arc<dyn Clock>,
    /// Corrects `clock`, if the volume makes backups.
    backup_clock: OnceLock<Arc<BackupClock>>,
    /// Where the backups go, if the volume makes any.
    repository: OnceLock<BackupRepository>,
    /// The node while it runs. Afterwards, the final backup uses the zones that were open last.
    node: Mutex<Option<Arc<ZoneNode>>>,
    /// Held while the list of chosen zones is rewritten.
    choosing: Mutex<()>,
    kept: KeptBackups,
    /// Held for as long as a capture takes.
    state: Mutex<State>,
    /// The warnings of the last capture.
    warnings: Mutex<Vec<Condition>>,
    /// Grows whenever work is left for the next backup, although no zone has changed.
    unfinished: AtomicU64,
    announcer: Mutex<Option<Worker>>,
    /// Held while a zone is told whether this node backs it up.
    announcing: Mutex<()>,
}

#[derive(Default)]
struct State {
    zones: BTreeMap<ZoneId, Tracked>,
    /// The zones that have a section in the newest backup, if this process has made it.
    stored: Option<BTreeSet<ZoneId>>,
    /// The copies that the last capture refers to. Unknown if it has held a zone back.
    needed: Option<Needed>,
    copies: Option<Copies>,
}

impl ZoneBackups {
    pub(crate) fn new(
        layout: Layout,
        writer: u32,
        content: Arc<dyn ContentStore>,
        clock: Arc<dyn Clock>,
    ) -> ZoneBackups {
        ZoneBackups {
            kept: KeptBackups::new(&layout, writer),
            layout,
            writer,
            content,
            clock,
            backup_clock: OnceLock::new(),
            repository: OnceLock::new(),
            node: Mutex::default(),
            choosing: Mutex::default(),
            state: Mutex::default(),
            warnings: Mutex::default(),
            unfinished: AtomicU64::new(0),
            announcer: Mutex::default(),
            announcing: Mutex::default(),
        }
    }

    /// Follows the zones of `node` from now on.
    pub(super) fn attach(&self, node: &Arc<ZoneNode>) {
        *self.node.lock() = Some(node.clone());
    }

    /// Lets go of the node, which is about to close.
    pub(super) fn detach(&self) {
        // A backup that holds the lock has just looked at the zones itself.
        if let Some(mut state) = self.state.try_lock()
            && let Err(error) = self.refresh(&mut state)
        {
            tracing::warn!("{error}");
        }
        self.node.lock().take();
    }

    /// Starts the thread that repeats [`ZoneBackups::announce`] for all zones.
    pub(super) fn start(self: &Arc<Self>) -> Result<()> {
        let weak = Arc::downgrade(self);
        let announcer = Worker::spawn_detachable("nexus-zone-backups", move |stop| {
            while stop.sleep(ANNOUNCE_INTERVAL) {
                let Some(this) = weak.upgrade() else { return };
                let node = this.node.lock().clone();
                for joined in node.iter().flat_map(|node| node.zones()) {
                    this.announce(&joined);
                }
            }
        })?;
        *self.announcer.lock() = Some(announcer);
        Ok(())
    }

    /// Ends that thread.
    pub(super) fn stop(&self) {
        self.announcer.lock().take();
    }

    /// Tells a zone's members whether this node backs it up. Without a quorum, that happens later.
    pub(super) fn announce(&self, joined: &JoinedZone) {
        let _announcing = self.announcing.lock();
        if !joined.is_witness()
            && let Err(error) = self.is_active(joined.id()).and_then(|is_active| coverage::publish(joined, is_active))
        {
            tracing::debug!("cannot tell zone {} yet whether this node backs it up: {error}", joined.name());
        }
    }

    /// Makes the members of a zone that was a directory of `outer` warn if that has ended its backups.
    pub(super) fn inherit(&self, joined: &JoinedZone, outer: &JoinedZone) -> Result<()> {
        if self.is_active(joined.id())? { Ok(()) } else { coverage::inherit(joined, outer) }
    }

    /// Ends the warning that nobody backs a zone up any more.
    pub(super) fn accept_end(&self, joined: &JoinedZone) -> Result<()> {
        coverage::accept_end(joined)
    }

    /// The warnings about kept backups, whose zones may be gone.
    pub(super) fn kept_conditions(&self) -> Vec<Condition> {
        let mut conditions = Vec::new();
        for name in self.kept.lost() {
            let message = format!(
                "the kept backup of zone {} was damaged in the store, and is lost. This warning ends with the next mount",
                printable(&name)
            );
            conditions.push(Condition::new(ConditionKind::ZoneBackupLost, message).warning());
        }
        conditions
    }

    /// The warnings about the backups of these zones.
    pub(super) fn conditions(&self, node: &ZoneNode, reports: &[ZoneReport]) -> Vec<Condition> {
        let mut conditions = self.warnings.lock().clone();
        conditions.extend(self.kept_conditions());
        for report in reports {
            // The other checks report a zone or a list that cannot be read.
            if let Some(joined) = node.zone(report.id)
                && joined.store_writer().is_none()
                && self.is_active(report.id) == Ok(false)
                && let Ok(condition) = coverage::condition(&joined, report)
            {
                conditions.extend(condition);
            }
        }
        conditions
    }

    /// Whether the volume makes backups, and they include this zone.
    pub(super) fn is_active(&self, zone: ZoneId) -> Result<bool> {
        Ok(self.repository.get().is_some() && self.chosen()?.contains(&zone))
    }

    /// The zones that are to be backed up.
    pub(super) fn chosen(&self) -> Result<BTreeSet<ZoneId>> {
        let path = self.list_path();
        let text = match std::fs::read_to_string(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
            text => text.map_err(|error| Error::from_io(format!("read {}", path.display()), &error))?,
        };
        let damaged = |_| Error::Corrupt(format!("{} must have one zone id on each line", path.display()));
        text.split_whitespace().map(|id| ZoneId::parse(id).map_err(damaged)).collect()
    }

    /// Starts or stops backing a zone up.
    pub(super) fn choose(&self, zone: ZoneId, is_backed_up: bool) -> Result<()> {
        let _choosing = self.choosing.lock();
        let mut chosen = self.chosen()?;
        let is_changed = if is_backed_up { chosen.insert(zone) } else { chosen.remove(&zone) };
        let text: String = chosen.iter().map(|id| format!("{id}\n")).collect();
        if is_changed { write_atomically(&self.list_path(), text.as_bytes()) } else { Ok(()) }
    }

    /// Keeps the last backup of a zone for [`KEEP_TIME`]. Must be called before the zone is deleted, so that no backup
    /// goes without both.
    pub(super) fn keep_last(&self, zone: ZoneId, name: &str) -> Result<()> {
        if !self.is_active(zone)? {
            return Ok(());
        }
        self.kept.change(|records| {
            records.retain(|record| !record.is_for(zone, KeptReason::Destroyed));
            records.push(Record::new(zone, name, KeptReason::Destroyed, self.now()));
        })
    }

    /// The kept backups, oldest first.
    pub(super) fn kept_backups(&self) -> Result<Vec<KeptBackup>> {
        let records = if self.repository.get().is_some() { self.kept.records()? } else { Vec::new() };
        Ok(records.into_iter().map(|record| record.about).collect())
    }

    /// Lets the next backup delete a kept one.
    pub(super) fn forget_kept(&self, backup: &KeptBackup) -> Result<()> {
        let _not_in_use = self.kept.begin_restoring();
        self.kept.change(|records| records.retain(|record| record.about != *backup))
    }

    fn now(&self) -> Timestamp {
        let local = self.clock.now();
        self.backup_clock.get().map_or(local, |clock| clock.correct(local))
    }

    fn list_path(&self) -> PathBuf {
        self.layout.backup.with_extension("zones")
    }

    /// Makes `state` list the chosen zones of which this node is a member.
    fn refresh(&self, state: &mut State) -> Result<()> {
        let Some(node) = self.node.lock().clone() else { return Ok(()) };
        let failed = node.failed_zones();
        let chosen = self.chosen()?;
        let mut before = std::mem::take(&mut state.zones);
        for id in chosen {
            let open = node.zone(id).filter(|joined| !joined.is_witness());
            let (name, zone) = match (open, failed.iter().find(|zone| zone.id.is_none_or(|own| own == id))) {
                (Some(joined), _) => (joined.name().to_owned(), Some(joined)),
                (None, Some(failed)) => (failed.title(), None),
                (None, None) => continue,
            };
            // A zone that was opened again reports everything as changed.
            let mut tracked = before.remove(&id).unwrap_or_else(Tracked::new);
            tracked.name = name;
            tracked.zone = zone;
            tracked.is_captured = false;
            state.zones.insert(id, tracked);
        }
        Ok(())
    }

    /// Prepares a zone's section. Before the first that lacks content, the one before it is set aside.
    fn prepare(&self, id: ZoneId, tracked: &mut Tracked, round: &mut Round<'_>) -> Result<Prepared> {
        let prepared = tracked.prepare(round)?;
        if tracked.is_incomplete()
            && !tracked.has_kept_last_complete
            && let Some(problem) = tracked.problem()
        {
            // Somebody waits for this backup, so the zone is held back, and a regular backup sets the last one aside.
            if round.improve_until.is_none() {
                return Err(Error::Io(problem));
            }
            if !self.kept.records()?.iter().any(|record| record.is_for(id, KeptReason::LastComplete)) {
                let record = Record::new(id, &tracked.name, KeptReason::LastComplete, self.now());
                self.kept.set_aside(round.repository, round.copies, record)?;
            }
            tracked.has_kept_last_complete = true;
        }
        Ok(prepared)
    }

    /// Removes the kept backups that have expired, and those of zones whose next backup is complete.
    fn expire(&self, zones: &BTreeMap<ZoneId, Tracked>) -> Result<()> {
        let now = self.now();
        self.kept.change(|records| {
            records.retain_mut(|record| match zones.get(&ZoneId(record.zone)) {
                // Its deletion may still be under way, or was interrupted.
                Some(_) if record.about.reason == KeptReason::Destroyed => record.about.expires > now.sec,
                Some(tracked) if tracked.is_captured && !tracked.is_incomplete() => self.kept.is_restoring(),
                Some(_) => {
                    record.extend(now);
                    true
                }
                None => record.about.expires > now.sec,
            });
        })
    }
}

/// Writes the section of a zone that stays as the previous backup has it.
fn hold_back(out: &mut dyn Write, header: &Header, name: &str, cause: &Error) -> Result<Error> {
    write_section(out, header, &Changes::default(), &image::Nothing)?;
    Ok(Error::Unavailable(format!("zone {} is left out for now: {cause}", printable(name))))
}

fn write_section(out: &mut dyn Write, header: &Header, changes: &Changes, state: &dyn MetaRead) -> Result<()> {
    out.write_all(MAGIC).map_err(|error| Error::from_io("write the backup of a zone", &error))?;
    nexus_zone::backup::write(out, header, changes, state).map(drop)
}

/// The header of a section. It has no time yet, which is how a reader recognises a zone that is held back.
fn header_of(zone: ZoneId, name: &str) -> Header {
    Header { volume: zone.0, files: vec![(NAME_ENTRY.to_owned(), name.as_bytes().to_vec())], ..Header::default() }
}

impl SharedZones for ZoneBackups {
    fn connect(&self, repository: &BackupRepository, clock: &Arc<BackupClock>) {
        self.backup_clock.get_or_init(|| clock.clone());
        self.repository.get_or_init(|| repository.clone());
    }

    fn position(&self) -> Vec<u64> {
        let now = self.now().sec;
        let expired = self.kept.records().unwrap_or_default().iter().filter(|kept| kept.about.expires <= now).count();
        let mut position = vec![self.unfinished.load(Ordering::Relaxed), expired as u64];
        if let Some(node) = self.node.lock().clone() {
            for joined in self.chosen().unwrap_or_default().into_iter().filter_map(|id| node.zone(id)) {
                position.extend([joined.index().0.into(), joined.zone().replica().applied()]);
            }
        }
        position
    }

    fn capture(&self, is_full: bool, repository: &BackupRepository, times: CopyTimes) -> Result<ZoneSections> {
        if self.layout.zone_images().exists() {
            return Err(Error::Unavailable("the zones of the last backup are still being restored".to_owned()));
        }
        let mut state = self.state.lock();
        self.refresh(&mut state)?;
        let State { zones, stored, needed: last_needed, copies } = &mut *state;
        let ids: BTreeSet<ZoneId> = zones.keys().copied().collect();
        let is_changed = stored.as_ref().map_or(self.list_path().exists(), |stored| *stored != ids);
        let mut sections = ZoneSections { is_changed, ..ZoneSections::default() };
        // This is set again only at the end, so that `confirm` releases no copy after a capture that failed or held a
        // zone back.
        *last_needed = None;
        // This node has never backed a zone up.
        if !self.list_path().exists() && !self.kept.is_in_use() {
            return Ok(sections);
        }
        let began = Instant::now();
        let mut round = Round {
            repository,
            content: &*self.content,
            copies: Copies::load_once(copies, &self.layout)?,
            writer: self.writer,
            copy_until: began + times.new,
            improve_until: times.improve.map(|time| began + time),
            is_full,
        };
        let file = temporary_file(&self.layout.backup.with_extension("new"))?;
        let mut out = BufWriter::new(&file);
        let mut needed = Needed::default();
        let mut warnings = Vec::new();
        for (id, tracked) in zones.iter_mut() {
            let mut header = header_of(*id, &tracked.name);
            match self.prepare(*id, tracked, &mut round) {
                Ok(Prepared { image, blobs, replaced }) => {
                    header.taken = self.now();
                    header.inodes = image.usage()?.inodes;
                    if tracked.is_incomplete() {
                        header.files.push((INCOMPLETE_ENTRY.to_owned(), Vec::new()));
                        needed.is_incomplete = true;
                    }
                    write_section(&mut out, &header, &tracked.pending, &image)?;
                    tracked.is_captured = true;
                    // Copies are deleted only after a backup.
                    sections.is_changed |= !tracked.pending.is_empty() || !replaced.is_empty();
                    sections.blobs.extend(blobs.own);
                    sections.live_bytes += image.usage()?.allocated;
                    sections.incomplete = tracked.problem().map(Error::Io).or(sections.incomplete);
                    needed.blobs.extend(blobs.foreign);
                    needed.replaced.extend(replaced);
                }
                Err(error) => sections.held_back = Some(hold_back(&mut out, &header, &tracked.name, &error)?),
            }
            if let Some(doubt) = tracked.doubt() {
                let condition = Condition::new(ConditionKind::ZoneBackupUnchecked, doubt);
                warnings.push(condition.warning().of_zone(&tracked.name, Some(id)));
            }
            if tracked.needs_survey {
                self.unfinished.fetch_add(1, Ordering::Relaxed);
            }
        }
        *self.warnings.lock() = warnings;
        self.expire(zones)?;
        // The state of a destroyed zone is set aside now. If that fails, an empty section keeps it in the chain, since
        // a zone without a section would be dropped.
        for record in self.kept.records()? {
            let id = ZoneId(record.zone);
            if record.object.is_none()
                && !zones.contains_key(&id)
                && let Err(error) = self.kept.set_aside(repository, round.copies, record.clone())
            {
                let name = &record.about.name;
                sections.held_back = Some(hold_back(&mut out, &header_of(id, name), name, &error)?);
            }
        }
        needed.kept = self.kept.content(repository)?.copies;
        out.flush().map_err(|error| Error::from_io("write the backup of a zone", &error))?;
        drop(out);
        round.copies.save()?;
        sections.next_copy = round.copies.listed(repository)?.last().map_or(0, |last| last + 1);
        if sections.held_back.is_none() {
            *last_needed = Some(needed);
        }
        Ok(ZoneSections { file: Some(file), is_chain_damaged: self.kept.take_chain_damage(), ..sections })
    }

    fn confirm(&self, repository: &BackupRepository) {
        let mut state = self.state.lock();
        // A zone that was held back keeps its changes for the next backup.
        for tracked in state.zones.values_mut().filter(|tracked| tracked.is_captured) {
            tracked.pending = Changes::default();
        }
        state.stored = Some(state.zones.keys().copied().collect());
        let Some(needed) = state.needed.take() else { return };
        let copies = Copies::load_once(&mut state.copies, &self.layout);
        if let Err(error) = copies.and_then(|copies| copies.retain(repository, &needed)) {
            tracing::warn!("cannot delete old copies of other members' content yet: {error}");
        }
    }

    fn unused_copies(&self) -> BTreeSet<u64> {
        self.state.lock().copies.as_ref().map(|copies| copies.unused.clone()).unwrap_or_default()
    }

    fn delete_copies(&self, repository: &BackupRepository, numbers: &[u64]) {
        if let Some(copies) = &mut self.state.lock().copies
            && let Err(error) = copies.delete(repository, numbers)
        {
            tracing::warn!("cannot delete old copies of other members' content yet: {error}");
        }
    }

    fn forget_listing(&self) {
        self.state.lock().copies = None;
    }

    fn kept_blobs(&self) -> BTreeSet<BlobId> {
        self.kept.blobs()
    }

    fn objects(&self) -> Result<BTreeSet<u64>> {
        let mut state = self.state.lock();
        let mut numbers = Copies::load_once(&mut state.copies, &self.layout)?.numbers();
        numbers.extend(self.kept.records()?.iter().filter_map(|record| record.object));
        Ok(numbers)
    }

    fn verify(&self, repository: &BackupRepository, number: u64) -> Result<Option<String>> {
        if let Some(record) = self.kept.records()?.iter().find(|record| record.object == Some(number)) {
            return match kept::verify(repository, number) {
                Err(error) if is_damage(&error) => {
                    Ok(Some(format!("the kept backup of zone {} is damaged or missing", record.about.name)))
                }
                verified => verified.map(|_| None),
            };
        }
        let object = repository.salvage(number)?;
        if object.is_whole && copy_format::examine(&object.bytes).is_some_and(|contents| contents.is_whole) {
            return Ok(None);
        }
        Ok(Some(format!("object {number:016x}, the backup's copy of other members' content, is damaged or missing")))
    }

    fn mark_damaged(&self, number: u64) -> Result<()> {
        let mut state = self.state.lock();
        for tracked in state.zones.values_mut() {
            tracked.needs_survey = true;
        }
        self.unfinished.fetch_add(1, Ordering::Relaxed);
        self.kept.distrust(number);
        Copies::load_once(&mut state.copies, &self.layout)?.mark_damaged(number)
    }
}
