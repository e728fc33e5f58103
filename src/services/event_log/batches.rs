//! [`Batches`]: the events of tracked directories, on their way to the record store.
//!
//! Such an event changes no zone, so it needs no command. The request appends it to a file, where it survives a crash of
//! the daemon as it would in the WAL. Two files take turns: one collects events while the other is copied and emptied.
//!
//! Each event has the position that the volume's own journal had at its time, so a copy can merge the two in order. An
//! event that no batch can take simply goes to that journal.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;

use nexus_kernel::model::JournalEntry;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::util::{nanoseconds, random};

const FILES: [&str; 2] = ["events.0", "events.1"];
const MAX_BATCH_BYTES: u64 = 4 << 20;
/// The length and the CRC-32C of an event.
const HEADER_BYTES: usize = 8;

/// An event as it is stored. The order of the fields is part of the format.
#[derive(Serialize, Deserialize)]
pub(crate) struct Batched<Entry = JournalEntry> {
    /// It counts up from a random start in each batch, so a cursor never fits a later one.
    pub number: u64,
    /// The journal's entries below this number come before it.
    pub position: u64,
    pub entry: Entry,
}

/// A batch that takes no more events.
#[derive(Clone, Copy)]
pub(crate) struct Sealed {
    pub name: &'static str,
    count: u64,
}

/// The content of a batch.
pub(crate) struct Contents {
    pub events: Vec<Batched>,
    /// It ends in bytes that are no event, as a power cut leaves them.
    pub is_torn: bool,
}

struct Collecting {
    name: &'static str,
    file: File,
    first_number: u64,
    count: u64,
    len_bytes: u64,
}

#[derive(Default)]
struct State {
    is_recovered: bool,
    collecting: Option<Collecting>,
    /// Oldest first.
    sealed: VecDeque<Sealed>,
}

pub(crate) struct Batches {
    dir: PathBuf,
    state: Mutex<State>,
}

impl Batches {
    pub(super) fn new(dir: PathBuf) -> Batches {
        Batches { dir, state: Mutex::default() }
    }

    /// Locks the state, which includes what an earlier daemon has left.
    fn recovered(&self) -> Result<MutexGuard<'_, State>> {
        let mut state = self.state.lock();
        if !state.is_recovered {
            let mut left = Vec::new();
            for name in FILES {
                let Contents { events, is_torn } = self.read(name)?;
                if is_torn || !events.is_empty() {
                    let start_ns = events.first().map_or(i64::MAX, |first| nanoseconds(first.entry.time));
                    left.push((start_ns, Sealed { name, count: events.len() as u64 }));
                }
            }
            left.sort_by_key(|(start_ns, _)| *start_ns);
            state.sealed = left.into_iter().map(|(_, sealed)| sealed).collect();
            state.is_recovered = true;
        }
        Ok(state)
    }

    fn failure(&self, action: &str, name: &str, error: &io::Error) -> Error {
        Error::Store(nexus_kernel::Error::Io(format!("cannot {action} {}: {error}", self.dir.join(name).display())))
    }

    fn open(&self, name: &str) -> io::Result<File> {
        OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(self.dir.join(name))
    }

    /// The number of events in all batches.
    pub(super) fn waiting(&self) -> u64 {
        let state = self.state.lock();
        let collected = state.collecting.as_ref().map_or(0, |batch| batch.count);
        collected + state.sealed.iter().map(|batch| batch.count).sum::<u64>()
    }

    /// Adds an event. Returns `false` if the batches are full.
    pub(super) fn add(&self, entry: &JournalEntry, position: u64) -> Result<bool> {
        let mut state = self.recovered()?;
        if state.collecting.is_none()
            && let Some(name) = FILES.into_iter().find(|name| state.sealed.iter().all(|batch| batch.name != *name))
        {
            let file = self.open(name).map_err(|error| self.failure("open", name, &error))?;
            // The record store has signed numbers.
            state.collecting = Some(Collecting { name, file, first_number: random()? >> 2, count: 0, len_bytes: 0 });
        }
        let Some(batch) = &mut state.collecting else { return Ok(false) };
        if batch.len_bytes >= MAX_BATCH_BYTES {
            return Ok(false);
        }
        let frame = encode(&Batched { number: batch.first_number + batch.count, position, entry })
            .map_err(|error| self.failure("write", batch.name, &error))?;
        if let Err(error) = batch.file.write_all_at(&frame, batch.len_bytes) {
            // A remainder would pass for lost events.
            let _ = batch.file.set_len(batch.len_bytes);
            return Err(self.failure("write", batch.name, &error));
        }
        batch.count += 1;
        batch.len_bytes += frame.len() as u64;
        Ok(true)
    }

    /// Has further events go to the next batch.
    pub(super) fn seal(&self) {
        let mut state = self.state.lock();
        if let Some(Collecting { name, count, .. }) = state.collecting.take() {
            state.sealed.push_back(Sealed { name, count });
        }
    }

    pub(super) fn oldest_sealed(&self) -> Result<Option<Sealed>> {
        Ok(self.recovered()?.sealed.front().copied())
    }

    pub(super) fn read(&self, name: &str) -> Result<Contents> {
        let bytes = match std::fs::read(self.dir.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            read => read.map_err(|error| self.failure("read", name, &error))?,
        };
        let mut rest = bytes.as_slice();
        let events = std::iter::from_fn(|| take_event(&mut rest)).collect();
        Ok(Contents { events, is_torn: !rest.is_empty() })
    }

    /// Frees a sealed batch whose events are in the record store.
    pub(super) fn clear(&self, name: &str) -> Result<()> {
        self.open(name).and_then(|file| file.set_len(0)).map_err(|error| self.failure("truncate", name, &error))?;
        self.state.lock().sealed.retain(|batch| batch.name != name);
        Ok(())
    }

    /// Makes the events durable that have to go on waiting.
    pub(super) fn sync(&self) {
        if self.waiting() == 0 {
            return;
        }
        for name in FILES.into_iter().chain(["."]) {
            if let Err(error) = File::open(self.dir.join(name)).and_then(|file| file.sync_all())
                && error.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!("{}", self.failure("sync", name, &error));
            }
        }
    }
}

fn encode(event: &Batched<&JournalEntry>) -> io::Result<Vec<u8>> {
    let mut frame = Vec::with_capacity(event.entry.path.len() + 128);
    frame.extend([0; HEADER_BYTES]);
    postcard::to_extend(event, &mut frame).map_err(|error| io::Error::other(error.to_string()))?;
    let (header, body) = frame.split_at_mut(HEADER_BYTES);
    header.copy_from_slice([body.len() as u32, crc32c::crc32c(body)].map(u32::to_le_bytes).as_flattened());
    Ok(frame)
}

fn take_event(bytes: &mut &[u8]) -> Option<Batched> {
    let (len, rest) = bytes.split_first_chunk()?;
    let (checksum, rest) = rest.split_first_chunk()?;
    let (body, rest) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
    if crc32c::crc32c(body) != u32::from_le_bytes(*checksum) {
        return None;
    }
    let event = postcard::from_bytes(body).ok()?;
    *bytes = rest;
    Some(event)
}
