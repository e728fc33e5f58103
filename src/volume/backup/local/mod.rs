//! [`LocalBackups`]: a second copy of the metadata in the data directory (`rescue/`), from which a damaged metastore is
//! rebuilt.
//!
//! The copy consists of a backup chain, in the same format as the remote one, and the WAL since its newest backup. A
//! rebuilt metastore therefore loses nothing, and a backup is needed only when the WAL has grown or the volume closes.
//!
//! For example, the newest backup covers the WAL up to LSN 100, and the metastore is damaged at LSN 130. A rebuild
//! applies the chain to an empty metastore, and opening the zone replays the records from 101 to 130.
//!
//! Invariants:
//!
//! - The WAL retains every record after the newest backup ([`Wal::keep_after`]). If a full disk ends that retention,
//!   the next backup restarts it.
//! - Every change to the metastore goes through the WAL. A repair bypasses it, and so deletes the backups first
//!   ([`forget`]).

mod rebuild;

use std::fs;
use std::io::BufReader;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nexus_drivers::disk::RealDisk;
use nexus_drivers::object_store::LocalDiskStore;
use nexus_kernel::model::{decode, keys};
use nexus_kernel::ports::zone::APPLIED_KEY;
use nexus_kernel::util::worker::Worker;
use nexus_kernel::{Error, Lsn, MetaRead, Metastore, Result, Table, Zone};
use nexus_zone::backup::{Changes, Header, Recorder, read_header};
use nexus_zone::{LocalZone, Wal};
use parking_lot::Mutex;

use super::chain_state::{Chain, load_state, save_state};
use super::chains::chain_of;
use super::repository::{BackupRepository, write_file};
use crate::volume::atomic_file::write_atomically;
use crate::volume::data_dir::{FORMAT, Layout};

pub(crate) use rebuild::{Damage, damage, problem, rebuild};

/// A backup is due once the WAL retains this many full segments for the previous one.
const MAX_RETAINED_SEGMENTS: u64 = 4;
/// How often the thread checks whether a backup is due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before a failed backup is retried.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// How long closing the volume waits for a backup in progress.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Closing the volume makes a first, full backup only if it has at most this many inodes.
const QUICK_BACKUP_INODES: u64 = 50_000;
/// With little memory, WAL segments are an eighth of their usual size.
const SMALL_SEGMENTS_PER_SEGMENT: u64 = 8;
/// The name of the header entry that holds the last LSN that a backup covers.
const APPLIED: &str = "applied";

/// Makes the local backups of an open volume.
pub(crate) struct LocalBackups {
    parts: Parts,
    root: Arc<LocalZone>,
    log: Arc<Wal>,
    chain: Mutex<Chain>,
    /// Whether the newest backup and the WAL together cover every change.
    is_whole: AtomicBool,
}

/// The parts of [`LocalBackups`] that are set up before the root zone opens.
pub(crate) struct Parts {
    repository: BackupRepository,
    recorder: Arc<Recorder>,
    layout: Layout,
    volume: [u8; 16],
    chain: Chain,
    /// Whether every key always counts as changed, because tracking the changed ones takes up to 8 MiB.
    saves_memory: bool,
}

impl Parts {
    /// Loads the chain state and wraps `metastore` in a change recorder. The metastore must be unchanged since it was
    /// opened.
    pub(crate) fn open(
        layout: &Layout,
        volume: [u8; 16],
        metastore: &mut Arc<dyn Metastore>,
        saves_memory: bool,
    ) -> Result<Parts> {
        let repository = open_repository(layout)?;
        // The saved state is not deleted, so that a volume that fails to open is left unchanged.
        let (chain, changes) = load_state(&layout.rescue.join("known"), &**metastore)?;
        // The saved changes count from the saved chain's newest backup, and are of no use on top of another.
        let is_current = newest(&repository).map(|(number, _)| number) == chain.newest.map(|(number, _)| number);
        let (chain, changes) = if is_current { (chain, changes) } else { (Chain::default(), Changes::all()) };
        let recorder = Arc::new(Recorder::new(metastore.clone(), if saves_memory { Changes::all() } else { changes }));
        *metastore = recorder.clone();
        Ok(Parts { repository, recorder, layout: layout.clone(), volume, chain, saves_memory })
    }
}

impl LocalBackups {
    /// Takes over from `parts`. The WAL must be unchanged since it was opened.
    pub(crate) fn new(parts: Parts, root: Arc<LocalZone>, log: Arc<Wal>) -> LocalBackups {
        let chain = Mutex::new(parts.chain);
        let is_whole = AtomicBool::new(log.keeps_more());
        LocalBackups { parts, root, log, chain, is_whole }
    }

    /// Starts the thread that makes a backup whenever one is due.
    pub(super) fn start(self: &Arc<Self>) -> Result<Worker> {
        let this = self.clone();
        Worker::spawn_detachable("nexus-rescue", move |stop| {
            let mut pause = POLL_INTERVAL;
            while stop.sleep(pause) {
                pause = POLL_INTERVAL;
                if this.is_due(MAX_RETAINED_SEGMENTS)
                    && let Err(error) = this.make()
                {
                    tracing::warn!("the local metadata backup failed and will be retried: {error}");
                    pause = RETRY_DELAY;
                }
            }
        })
    }

    /// Whether the newest backup is unusable, or the WAL retains at least `segments` segments for it.
    fn is_due(&self, segments: u64) -> bool {
        if !self.log.keeps_more() {
            // A full disk ended the retention.
            self.is_whole.store(false, Ordering::Relaxed);
        }
        !self.is_whole.load(Ordering::Relaxed) || self.log.kept_segments() >= segments * self.spacing()
    }

    /// The factor by which more WAL segments must be retained before a backup is due. To save memory every backup is
    /// full, so they get rarer as the volume grows, which keeps their cost linear.
    fn spacing(&self) -> u64 {
        let size = || self.root.usage().map_or(0, |usage| usage.inodes / QUICK_BACKUP_INODES);
        if self.parts.saves_memory { size().max(SMALL_SEGMENTS_PER_SEGMENT) } else { 1 }
    }

    /// Backs up the current contents of the metastore.
    pub(crate) fn make(&self) -> Result<()> {
        self.make_next(&mut self.chain.lock())
    }

    fn make_next(&self, chain: &mut Chain) -> Result<()> {
        if !self.log.keeps_more() {
            // Restart retention at the current LSN, since the state taken below may be exactly this one.
            self.log.keep_after(Some(LocalZone::applied(&*self.parts.recorder)?));
        }
        let (changes, state) = self.parts.recorder.take()?;
        if self.parts.saves_memory {
            self.parts.recorder.put_back(Changes::all());
        }
        match self.store(chain, &changes, &*state) {
            Ok(applied) => {
                drop(state);
                // The WAL gives up its records only now that a stored backup covers them.
                // If a full disk has ended the retention meanwhile, records after this backup may be gone already.
                if self.log.keeps_more() {
                    self.log.keep_after(Some(applied));
                    self.is_whole.store(true, Ordering::Relaxed);
                }
                self.log.trim()
            }
            Err(error) => {
                self.parts.recorder.put_back(changes);
                // Without a backup that they continue, the retained records are of no use.
                if !self.is_whole.load(Ordering::Relaxed) {
                    self.log.keep_after(None);
                }
                Err(error)
            }
        }
    }

    fn store(&self, chain: &mut Chain, changes: &Changes, state: &dyn MetaRead) -> Result<Lsn> {
        let applied = state.get(Table::Sys, &keys::sys(APPLIED_KEY))?;
        let applied: Lsn = applied.map(|bytes| decode("applied", &bytes)).transpose()?.unwrap_or_default();
        let header = Header {
            volume: self.parts.volume,
            taken: self.root.now(),
            base: chain.base().filter(|_| !self.parts.saves_memory),
            inodes: state.usage()?.inodes,
            files: vec![(APPLIED.to_owned(), applied.0.to_string().into_bytes())],
        };
        let file = write_file(&self.parts.layout.rescue.join("new"), &header, changes, state)?;
        let mut number = match chain.newest {
            Some((number, _)) => number + 1,
            None => self.parts.repository.numbers()?.last().map_or(1, |last| last + 1),
        };
        let bytes = loop {
            let again =
                file.try_clone().map_err(|error| Error::from_io("write a local backup of the metadata", &error))?;
            match self.parts.repository.put(number, again) {
                Err(Error::Exists) => number += 1,
                stored => break stored?,
            }
        };
        *chain = chain.with((number, header.taken), bytes, 0, header.base.is_some());
        // The old chain goes only after a full backup has been stored in its place.
        if header.base.is_none() {
            self.parts.repository.delete_unless(&|other| other >= number);
        }
        Ok(applied)
    }

    /// Reads the whole current chain. If that fails, a full backup becomes due.
    pub(super) fn verify(&self) -> Result<()> {
        let mut chain = self.chain.lock();
        let read = verify_all(&self.parts.repository);
        if read.is_err() {
            *chain = Chain::default();
            self.log.keep_after(None);
        }
        read
    }

    /// Makes a final backup if that is quick, and saves the chain state. The root zone must be closed and the WAL still
    /// open. A failure only costs a full backup after the next start.
    pub(super) fn close(&self) {
        // A full backup may be in progress. It is repeated after the next start.
        let Some(mut chain) = self.chain.try_lock_for(CLOSE_TIMEOUT) else { return };
        let is_incremental = chain.newest.is_some() && !self.parts.saves_memory;
        let is_quick = is_incremental || self.root.usage().is_ok_and(|usage| usage.inodes <= QUICK_BACKUP_INODES);
        if is_quick
            && self.is_due(1)
            && let Err(error) = self.make_next(&mut chain)
        {
            tracing::warn!(
                "the final local backup failed, so only the WAL has a second copy of the newest changes: {error}"
            );
        }
        let recorder = &*self.parts.recorder;
        let known = self.parts.layout.rescue.join("known");
        if let Err(error) = save_state(&known, recorder, *chain, &recorder.changes()) {
            tracing::warn!("cannot save the local backup state, so the next backup will be a full one: {error}");
        }
    }
}

/// Makes a newly opened WAL retain the records after the newest backup, if it still has all of them.
pub(crate) fn keep(layout: &Layout, log: &Wal) -> Result<()> {
    if layout.rescue.exists() {
        let first = log.first()?;
        let newest = newest(&open_repository(layout)?);
        log.keep_after(newest.map(|(_, applied)| applied).filter(|applied| first.0 <= applied.0 + 1));
    }
    Ok(())
}

/// Keeps a copy of `FORMAT` with the backups.
pub(crate) fn keep_format(dir: &Path) {
    let format = dir.join(FORMAT);
    let copy = Layout::of(dir).format_copy();
    let kept = || -> std::io::Result<()> {
        let text = fs::read(format)?;
        if fs::read(&copy).is_ok_and(|there| there == text) {
            return Ok(());
        }
        fs::create_dir_all(copy.parent().unwrap_or(dir))?;
        write_atomically(&copy, &text).map_err(std::io::Error::other)
    };
    if let Err(error) = kept() {
        tracing::warn!("{FORMAT} has no second copy until the next start: {error}");
    }
}

/// Reads the whole current chain of a volume that makes no backups at present.
pub(crate) fn verify(layout: &Layout) -> Result<()> {
    verify_all(&open_repository(layout)?)
}

fn verify_all(repository: &BackupRepository) -> Result<()> {
    let Some(newest) = repository.numbers()?.last().copied() else { return Ok(()) };
    for number in chain_of(repository, &[], newest)?.numbers {
        nexus_zone::backup::verify(&mut BufReader::new(repository.open(number)?))?;
    }
    Ok(())
}

/// Deletes all local backups. Called before a change to the metastore that bypasses the WAL.
pub(crate) fn forget(layout: &Layout) -> Result<()> {
    match fs::remove_dir_all(&layout.rescue) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(Error::from_io(format!("remove {}", layout.rescue.display()), &error))
        }
        _ => Ok(()),
    }
}

fn open_repository(layout: &Layout) -> Result<BackupRepository> {
    let store = LocalDiskStore::open(Arc::new(RealDisk::new()), &layout.rescue)?;
    BackupRepository::new(Arc::new(store), true, &layout.rescue.join("tmp"))
        .map_err(|error| Error::Io(error.to_string()))
}

/// The number of the newest backup and the last LSN that it covers; `None` if it cannot be read.
fn newest(repository: &BackupRepository) -> Option<(u64, Lsn)> {
    let number = repository.numbers().ok()?.last().copied()?;
    let header = read_header(&mut repository.open(number).ok()?).ok()?;
    Some((number, applied_of(&header)?))
}

/// The last LSN that a backup covers.
fn applied_of(header: &Header) -> Option<Lsn> {
    let (_, text) = header.files.iter().find(|(name, _)| name == APPLIED)?;
    std::str::from_utf8(text).ok()?.parse().ok().map(Lsn)
}

#[cfg(test)]
mod tests;
