//! A second copy of a volume's metadata in its own data folder, for when the metastore is damaged: backups as those in
//! a bucket ([`crate::backup`]), and the log since the newest of them. So a rebuilt metastore lacks nothing, and
//! a copy is only made when the log has grown, or the volume is closed. [`rebuild`] puts the two together.
//!
//! What must hold:
//!
//! - The log keeps every record after the state that the newest copy has ([`Wal::keep_after`]). Where a full disk
//!   ends that, the next copy begins it anew.
//! - All changes of the metastore are in the log. A repair makes others, and so removes the copies first ([`forget`]).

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
use nexus_kernel::{Error, Lsn, MetaRead, Metastore, Result, Table, Zone};
use nexus_zone::backup::{Changes, Header, Recorder, read_header};
use nexus_zone::{LocalZone, Wal};
use parking_lot::Mutex;

use super::chain_state::{Chain, look_up, remember, write_whole};
use super::repository::{BackupRepository, chain_of, write_file};
use super::worker::Worker;
use crate::volume::data_dir::{FORMAT, Layout};

pub(crate) use rebuild::{Damage, damage, problem, rebuild};

/// Full segments of the log that are kept for a copy before the next one is made.
const MOST_SEGMENTS: u64 = 4;
/// How often that is looked at.
const LOOK: Duration = Duration::from_secs(1);
/// How long after a copy that failed the next one is tried.
const PAUSE: Duration = Duration::from_secs(60);
/// How long closing a volume waits for a copy that is being made.
const CLOSING: Duration = Duration::from_secs(1);
/// Files of which the first copy takes a moment, so that closing a volume can wait for it.
const FEW: u64 = 50_000;
/// The small file of a copy that tells up to which record of the log it goes.
const APPLIED: &str = "applied";

/// Makes the copies of an open volume.
pub(crate) struct LocalBackups {
    parts: Parts,
    root: Arc<LocalZone>,
    log: Arc<Wal>,
    chain: Mutex<Chain>,
    /// The newest copy and the log together have everything.
    is_whole: AtomicBool,
}

/// What copies are made of.
pub(crate) struct Parts {
    repository: BackupRepository,
    recorder: Arc<Recorder>,
    layout: Layout,
    volume: [u8; 16],
    chain: Chain,
}

impl Parts {
    /// Of a volume whose metastore nobody has changed yet since it was opened. It notes its changes from then on.
    pub fn open(layout: &Layout, volume: [u8; 16], metastore: &mut Arc<dyn Metastore>) -> Result<Parts> {
        let repository = open_repository(layout)?;
        // Which stays: a volume that can't be opened is not changed.
        let (chain, changes) = look_up(&layout.rescue.join("known"), &**metastore)?;
        let is_there = newest(&repository).map(|(number, _)| number) == chain.newest.map(|(number, _)| number);
        let (chain, changes) = if is_there { (chain, changes) } else { (Chain::default(), Changes::all()) };
        let recorder = Arc::new(Recorder::new(metastore.clone(), changes));
        *metastore = recorder.clone();
        Ok(Parts { repository, recorder, layout: layout.clone(), volume, chain })
    }
}

impl LocalBackups {
    /// For a volume whose log has been opened, and changed by nobody.
    pub fn new(parts: Parts, root: Arc<LocalZone>, log: Arc<Wal>) -> LocalBackups {
        let (chain, is_whole) = (Mutex::new(parts.chain), AtomicBool::new(log.keeps_more()));
        LocalBackups { parts, root, log, chain, is_whole }
    }

    /// Has copies made whenever it is time, until the answer is dropped.
    pub fn start(self: &Arc<Self>) -> std::io::Result<Worker> {
        let this = self.clone();
        Worker::spawn("nexus-rescue", move |stop| {
            let mut pause = LOOK;
            while !stop.wait(pause) {
                pause = LOOK;
                if this.is_due(MOST_SEGMENTS)
                    && let Err(error) = this.make()
                {
                    tracing::warn!("the metadata could not be copied, which is tried again: {error}");
                    pause = PAUSE;
                }
            }
        })
    }

    /// Whether there is no use in the newest copy, or so many segments of the log are kept for it.
    fn is_due(&self, segments: u64) -> bool {
        if !self.log.keeps_more() {
            // The disk was full.
            self.is_whole.store(false, Ordering::Relaxed);
        }
        !self.is_whole.load(Ordering::Relaxed) || self.log.kept_segments() >= segments
    }

    /// Makes one of what the metastore has now.
    pub fn make(&self) -> Result<()> {
        self.make_next(&mut self.chain.lock())
    }

    fn make_next(&self, chain: &mut Chain) -> Result<()> {
        if !self.log.keeps_more() {
            // From what is there now on, as the state that is taken next may be just that.
            self.log.keep_after(Some(LocalZone::applied(&*self.parts.recorder)?));
        }
        let (changes, state) = self.parts.recorder.take()?;
        match self.store(chain, &changes, &*state) {
            Ok(applied) => {
                drop(state);
                if self.log.keeps_more() {
                    self.log.keep_after(Some(applied));
                    self.is_whole.store(true, Ordering::Relaxed);
                }
                self.log.trim()
            }
            Err(error) => {
                self.parts.recorder.put_back(changes);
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
            base: chain.base(),
            inodes: state.usage()?.inodes,
            files: vec![(APPLIED.to_owned(), applied.0.to_string().into_bytes())],
        };
        let file = write_file(&self.parts.layout.rescue.join("new"), &header, changes, state)?;
        let mut number = match chain.newest {
            Some((number, _)) => number + 1,
            None => self.parts.repository.numbers()?.last().map_or(1, |last| last + 1),
        };
        let bytes = loop {
            let again = file.try_clone().map_err(|error| Error::from_io("write a copy of the metadata", &error))?;
            match self.parts.repository.put(number, again) {
                Err(Error::Exists) => number += 1,
                stored => break stored?,
            }
        };
        *chain = chain.with((number, header.taken), bytes, 0, header.base.is_some());
        if header.base.is_none() {
            self.parts.repository.forget_before(number);
        }
        Ok(applied)
    }

    /// Reads all copies that count. If one can't be read, the next has everything, and is made soon.
    pub fn verify(&self) -> Result<()> {
        let mut chain = self.chain.lock();
        let read = verify_all(&self.parts.repository);
        if read.is_err() {
            *chain = Chain::default();
            self.log.keep_after(None);
        }
        read
    }

    /// Makes the last one of a volume that is closed but for its log, if that takes a moment, and notes where to go on.
    /// What does not work costs a copy of everything after the next start.
    pub fn close(&self) {
        // One of everything may be on its way, which is made anew after the next start.
        let Some(mut chain) = self.chain.try_lock_for(CLOSING) else { return };
        let is_short = chain.newest.is_some() || self.root.usage().is_ok_and(|usage| usage.inodes <= FEW);
        if is_short
            && self.is_due(1)
            && let Err(error) = self.make_next(&mut chain)
        {
            tracing::warn!("the newest changes of the metadata have no second copy but the log: {error}");
        }
        let recorder = &*self.parts.recorder;
        let known = self.parts.layout.rescue.join("known");
        if let Err(error) = remember(&known, recorder, *chain, &recorder.changes()) {
            tracing::warn!("the next copy of the metadata will have all of it: {error}");
        }
    }
}

/// Has the log of a volume that is being opened keep what the newest copy lacks, if it has all of that still.
pub(crate) fn keep(layout: &Layout, log: &Wal) -> Result<()> {
    if layout.rescue.exists() {
        let (first, newest) = (log.first()?, newest(&open_repository(layout)?));
        log.keep_after(newest.map(|(_, applied)| applied).filter(|applied| first.0 <= applied.0 + 1));
    }
    Ok(())
}

/// Keeps a copy of the file that tells what the volume is.
pub(crate) fn keep_format(folder: &Path) {
    let (format, copy) = (folder.join(FORMAT), Layout::of(folder).format_copy());
    let kept = || -> std::io::Result<()> {
        let text = fs::read(format)?;
        if fs::read(&copy).is_ok_and(|there| there == text) {
            return Ok(());
        }
        fs::create_dir_all(copy.parent().unwrap_or(folder))?;
        write_whole(&copy, &text).map_err(std::io::Error::other)
    };
    if let Err(error) = kept() {
        tracing::warn!("{FORMAT} has no second copy until the next start: {error}");
    }
}

/// Reads all copies of a volume that nobody has open.
pub(crate) fn verify(layout: &Layout) -> Result<()> {
    verify_all(&open_repository(layout)?)
}

fn verify_all(repository: &BackupRepository) -> Result<()> {
    let Some(newest) = repository.numbers()?.last().copied() else { return Ok(()) };
    let (copies, _) = chain_of(repository, newest)?;
    copies
        .into_iter()
        .try_for_each(|number| nexus_zone::backup::verify(&mut BufReader::new(repository.open(number)?)).map(drop))
}

/// Removes all copies, before the metastore is changed past the log.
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
    BackupRepository::new(Arc::new(store), true, &layout.rescue.join("tmp")).map_err(Error::Io)
}

/// The number of the newest copy, and up to which record of the log it goes; `None` where that can't be read.
fn newest(repository: &BackupRepository) -> Option<(u64, Lsn)> {
    let number = repository.numbers().ok()?.last().copied()?;
    let header = read_header(&mut repository.open(number).ok()?).ok()?;
    Some((number, applied_of(&header)?))
}

/// Up to which record of the log a copy goes.
fn applied_of(header: &Header) -> Option<Lsn> {
    let (_, text) = header.files.iter().find(|(name, _)| name == APPLIED)?;
    std::str::from_utf8(text).ok()?.parse().ok().map(Lsn)
}

#[cfg(test)]
mod tests;
