//! [`ZoneMap`]: translates between the server's file ids and a client's, and watches the zones that the client has seen.
//!
//! A zone's index differs from one server to the next, and from one run to the next. The client's indexes stand for the
//! zones' ids instead, so its file ids and inode numbers survive a restart and a failover.
//!
//! A file id is a zone's index and an inode number, and only the index is translated. The first time that a reply names
//! a zone, the server picks the lowest index that the client has free, announces it with the zone's id, and subscribes
//! to the zone's changes. The client sends these pairs back whenever it starts a session.
//!
//! For example, a client that knows only the zone of its root, as its index 0, looks up `shared/notes`:
//!
//! 1. On server A that is inode 9 of the zone with the id Z, which A has at index 5. A announces "1 is Z", and replies
//!    with the file (1, 9).
//! 2. A fails. The client starts a session on server B, with the pairs that it knows.
//! 3. It asks for (1, 9). B looks for Z among its own zones, finds it at index 2, and serves (2, 9). If B lacked Z, the
//!    id would be stale: it never leads to another zone's file.
//!
//! Buckets and snapshots have no id. They get one that is valid for one run of the server, so their files are stale
//! in a new session. The exported directory is always [`FileId::ROOT`] to the client.
//!
//! A session of a branch or snapshot gives that an id of its own, which lasts as long as it does. Such a session reaches
//! other zones only by looking them up below its root, never by an id that the client names.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use nexus_kernel::fs::InvalidationSink;
use nexus_kernel::vfs::{Invalidation, is_attached};
use nexus_kernel::{Error, FileId, Ino, NexusFs, Result, ZoneIndex};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::outbox::Outbox;
use crate::wire::pb;

type ZoneId = [u8; 16];

/// The most zones that a client can know.
const MAX_ZONES: usize = 4096;

pub(crate) struct ZoneMap {
    volume: Arc<NexusFs>,
    root: FileId,
    /// Random in each run of the server. It makes the ids of buckets and snapshots, which have none.
    run: ZoneId,
    /// The id of the branch or snapshot that has the root, if one does.
    fork: Option<ZoneId>,
    outbox: Arc<Mutex<Outbox>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// By the client's index.
    ids: HashMap<u16, ZoneId>,
    local: HashMap<u16, ZoneIndex>,
    by_local: HashMap<ZoneIndex, (u16, Arc<Sink>)>,
}

/// What a client knows of the zones, for the server that takes over at a restart.
#[derive(Serialize, Deserialize)]
pub(crate) struct SavedZones {
    pub run: ZoneId,
    ids: HashMap<u16, ZoneId>,
    /// Their indexes on the server, which a restart keeps.
    local: Vec<ZoneIndex>,
}

impl ZoneMap {
    pub(super) fn save(&self) -> SavedZones {
        let state = self.state.lock();
        SavedZones { run: self.run, ids: state.ids.clone(), local: state.local.values().copied().collect() }
    }

    pub(super) fn restore(mut self, saved: &SavedZones) -> ZoneMap {
        self.state.get_mut().ids = saved.ids.clone();
        // The files of a zone that is gone are stale.
        saved.local.iter().for_each(|zone| drop(self.watch(&mut self.state.lock(), *zone)));
        self
    }

    pub(super) fn of_fork(self, fork: Option<ZoneId>) -> ZoneMap {
        ZoneMap { fork, ..self }
    }

    pub(super) fn new(
        volume: Arc<NexusFs>,
        root: FileId,
        run: ZoneId,
        known: &[pb::Zone],
        outbox: Arc<Mutex<Outbox>>,
    ) -> ZoneMap {
        let parse = |zone: &pb::Zone| Some((u16::try_from(zone.index).ok()?, ZoneId::try_from(&*zone.id).ok()?));
        let ids = known.iter().take(MAX_ZONES).filter_map(parse).collect();
        ZoneMap { volume, root, run, fork: None, outbox, state: Mutex::new(State { ids, ..State::default() }) }
    }

    /// Tells the client all its zones, since it may have missed some.
    pub(super) fn announce_all(&self) {
        let state = self.state.lock();
        let zones = state.ids.iter().map(|(index, id)| announcement(*index, id));
        self.outbox.lock().amend(|message| message.zones = zones.collect());
    }

    pub(super) fn to_client(&self, file: FileId) -> Result<u64> {
        let index = self.watch(&mut self.state.lock(), file.zone())?;
        match FileId::new(ZoneIndex(index), file.ino()) {
            _ if file == self.root => Ok(FileId::ROOT.0),
            // A directory above the session's root.
            FileId::ROOT => Err(Error::Stale),
            translated => Ok(translated.0),
        }
    }

    pub(super) fn to_server(&self, file: u64) -> Result<FileId> {
        let (file, mut state) = (FileId(file), self.state.lock());
        if file == FileId::ROOT {
            return Ok(self.root);
        }
        let zone = match state.local.get(&file.zone().0) {
            Some(zone) => *zone,
            None => state.ids.get(&file.zone().0).and_then(|id| self.find(id)).ok_or(Error::Stale)?,
        };
        self.watch(&mut state, zone).map(|_| FileId::new(zone, file.ino()))
    }

    /// Finds a zone or bucket. A snapshot can be reached only by its path.
    fn find(&self, id: &ZoneId) -> Option<ZoneIndex> {
        if self.fork.is_some() {
            return None;
        }
        let [.., high, low] = *id;
        let bucket = ZoneIndex(u16::from_be_bytes([high, low]));
        if is_attached(FileId::new(bucket, Ino::ROOT)) && self.id_of(bucket).as_ref() == Ok(id) {
            return Some(bucket);
        }
        self.volume.router().zones().into_iter().find(|(_, zone)| zone.info().id == *id).map(|(index, _)| index)
    }

    fn id_of(&self, zone: ZoneIndex) -> Result<ZoneId> {
        if let Some(fork) = self.fork.filter(|_| zone == self.root.zone()) {
            return Ok(fork);
        }
        if !is_attached(FileId::new(zone, Ino::ROOT)) && !self.volume.router().is_view(zone) {
            return Ok(self.volume.router().zone(zone)?.info().id);
        }
        let mut id = self.run;
        let [.., high, low] = &mut id;
        [*high, *low] = zone.0.to_be_bytes();
        Ok(id)
    }

    /// Returns the client's index of a zone. On first use, it announces the index and subscribes to the zone's changes.
    fn watch(&self, state: &mut State, zone: ZoneIndex) -> Result<u16> {
        if let Some((index, _)) = state.by_local.get(&zone) {
            return Ok(*index);
        }
        let id = self.id_of(zone)?;
        let known = state.ids.iter().find(|(_, other)| **other == id).map(|(index, _)| *index);
        let free = || (0..MAX_ZONES as u16).find(|index| !state.ids.contains_key(index));
        let index = known.or_else(free).ok_or(Error::NoSpace)?;
        let sink = Arc::new(Sink { zone, outbox: self.outbox.clone() });
        self.volume.add_invalidation_sink(Arc::downgrade(&sink) as _);
        state.ids.insert(index, id);
        state.local.insert(index, zone);
        state.by_local.insert(zone, (index, sink));
        let mut outbox = self.outbox.lock();
        outbox.forget_order();
        outbox.amend(|message| message.zones.push(announcement(index, &id)));
        Ok(index)
    }
}

fn announcement(index: u16, id: &ZoneId) -> pb::Zone {
    pb::Zone { index: index.into(), id: Bytes::copy_from_slice(id) }
}

/// Turns the changes of other mounts, sessions and nodes into revocations.
struct Sink {
    zone: ZoneIndex,
    outbox: Arc<Mutex<Outbox>>,
}

impl InvalidationSink for Sink {
    fn zone(&self) -> ZoneIndex {
        self.zone
    }

    fn has(&self, file: FileId) -> bool {
        self.outbox.lock().holds(file)
    }

    /// A file that is freed during its lookup is stale, which the client survives.
    fn drain(&self, _: Instant) -> bool {
        true
    }

    fn invalidate_attributes(&self, files: &[FileId]) {
        let mut outbox = self.outbox.lock();
        files.iter().for_each(|file| outbox.changed(*file));
    }

    fn renamed(&self, files: &[FileId]) {
        let mut outbox = self.outbox.lock();
        files.iter().for_each(|file| outbox.unnamed(*file, false));
    }

    fn invalidate_entry(&self, _: FileId, _: &[u8]) {
        self.invalidate_all();
    }

    fn invalidate_all(&self) {
        self.outbox.lock().revoke_all();
    }

    fn end_exclusive_caching(&self) {}

    fn invalidate(&self, change: &Invalidation<'_>) {
        let mut outbox = self.outbox.lock();
        match *change {
            Invalidation::Attributes(file) | Invalidation::Content(file, _) => outbox.changed(file),
            Invalidation::Entry { dir, name, previous } => {
                outbox.entry_changed(dir, name, false);
                previous.into_iter().for_each(|file| outbox.unnamed(file, false));
            }
        }
    }
}
