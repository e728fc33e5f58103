//! The rules that every replica applies to the commands of a zone that has a store.
//!
//! An uploader or a collector may be suspended for any time, and then go on with what it had planned. So an object
//! passes through its states in one direction only, and each step is checked in the order of the log:
//!
//! ```text
//! uploaded --(its record)--> recorded --(DropBlob)--> retired --(the object, then its records go)--> deleted
//!     \-------------(the floor has passed its id)-------^
//! ```
//!
//! Only a recorded object takes extents, and only a retired one is deleted.

use std::ops::ControlFlow;

use nexus_kernel::command::{HistoryOp, Relocation};
use nexus_kernel::machine::Applied;
use nexus_kernel::model::{self, Blob, BlobState, Extent, keys};
use nexus_kernel::ports::metastore::Key;
use nexus_kernel::{BlobId, Command, Error, MetaRead, Result, Table};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::records::{
    BACKUPS, CHANGED, DAMAGED, FORWARDS, Forward, Forwards, MAX_OBJECT_BYTES, OBJECT_IDS, OBJECTS, Object, ObjectIds,
    RETIRED, Retired, SETTING, Setting, end_of, last_backup,
};
use crate::cluster::raft::ZoneSettings;

/// Whether a command moves extents into a zone's store.
pub(crate) fn is_upload(command: &Command) -> bool {
    matches!(command, Command::Relocate { moves, .. } if moves.iter().any(|moved| moved.to.blob.is_zone_object()))
}

/// Checks a command that the state machine has accepted on `state`, and adds its effects on the store's records. Fails
/// with [`Error::Conflict`] if the command comes too late. `writer` is the store's writer id.
pub(crate) fn apply(state: &dyn MetaRead, writer: u32, command: &Command, applied: &mut Applied) -> Result<()> {
    let mut rules = Rules { state, applied };
    match command {
        Command::Relocate { from, moves, .. } if is_upload(command) => rules.relocate(*from, moves)?,
        Command::DropBlob { blob } if BlobId::zone_objects(writer).contains(blob) => rules.retire(*blob)?,
        Command::SetSys { key, .. } if ZoneSettings::is_stored_at(key.as_bytes()) => rules.note_change()?,
        Command::CompareSys { key, expect, value } => rules.swap(key.as_bytes(), expect.is_none(), value.as_deref())?,
        Command::History(op) if matches!(**op, HistoryOp::Quota(_)) => rules.note_change()?,
        _ => {}
    }
    if !rules.applied.inodes.is_empty() && !matches!(command, Command::SetAtime { .. }) {
        rules.note_change()?;
    }
    Ok(())
}

struct Rules<'a> {
    state: &'a dyn MetaRead,
    applied: &'a mut Applied,
}

impl Rules<'_> {
    fn swap(&mut self, key: &[u8], is_new: bool, value: Option<&[u8]>) -> Result<()> {
        if let Some(id) = OBJECTS.number(key) {
            return self.record(BlobId(id), is_new, &decode(value)?);
        }
        if let Some(id) = RETIRED.number(key) {
            return if is_new { self.retire_unrecorded(BlobId(id)) } else { self.forget(BlobId(id)) };
        }
        if is_new && let Some(number) = BACKUPS.number(key) {
            require(number > last_backup(self.state)?)?;
            self.delete(CHANGED.key.as_bytes());
        }
        if key == SETTING.key.as_bytes() {
            self.note_change()?;
        }
        Ok(())
    }

    /// Records an upload, or the copy of an object in the zone's next store.
    fn record(&mut self, id: BlobId, is_new: bool, object: &Object) -> Result<()> {
        let setting: Setting = self.existing(SETTING.key)?;
        require(object.generation == setting.current.generation && object.len <= MAX_OBJECT_BYTES)?;
        require(!self.has(&RETIRED.key(id.0))?)?;
        if is_new {
            let ids: ObjectIds = self.existing(OBJECT_IDS.key)?;
            require(id >= ids.floor && BlobId::zone_objects(setting.writer).contains(&id))?;
            require(self.state.get(Table::Blob, &keys::blob(id))?.is_none())?;
            let blob = Blob { store: id.store(), state: BlobState::Sealed, len: object.len, live: 0 };
            self.applied.writes.push((Table::Blob, keys::blob(id), Some(model::encode(&blob)?)));
        }
        Ok(())
    }

    fn relocate(&mut self, from: BlobId, moves: &[Relocation]) -> Result<()> {
        let first = moves.first().ok_or(Error::Conflict)?.to;
        let object: Object = self.existing(&OBJECTS.key(first.blob.0))?;
        require(!self.has(&RETIRED.key(first.blob.0))?)?;
        let mut forwards = Vec::new();
        for Relocation { from_offset, to, .. } in moves {
            require(to.blob == first.blob && to.blob_offset.saturating_add(to.len) <= object.len)?;
            let to = Extent { len: to.len, blob: to.blob, blob_offset: to.blob_offset };
            forwards.push(Forward { from_offset: *from_offset, to });
        }
        if !object.sources.contains(&from) {
            return Ok(());
        }
        // Files that share bytes can make two commands begin at the same offset.
        let key = format!("{}{:08x}", forwards_key(from, first.blob), first.blob_offset);
        if self.has(&key)? {
            forwards.extend(self.existing::<Vec<Forward>>(&key)?);
        }
        self.put(&key, &Forwards::new(forwards))
    }

    fn retire(&mut self, id: BlobId) -> Result<()> {
        let blob: Blob = decode(self.state.get(Table::Blob, &keys::blob(id))?.as_deref())?;
        self.put(&RETIRED.key(id.0), &Retired { last_backup: last_backup(self.state)?, len: blob.len })?;
        self.note_change()
    }

    fn retire_unrecorded(&mut self, id: BlobId) -> Result<()> {
        let ids: ObjectIds = self.existing(OBJECT_IDS.key)?;
        require(id < ids.floor && !self.has(&OBJECTS.key(id.0))?)?;
        self.note_change()
    }

    /// Removes the other records of an object that has been deleted.
    fn forget(&mut self, id: BlobId) -> Result<()> {
        if !self.has(&OBJECTS.key(id.0))? {
            return Ok(());
        }
        let state = self.state;
        for source in self.existing::<Object>(&OBJECTS.key(id.0))?.sources {
            let start = forwards_key(source, id);
            state.scan(Table::Sys, start.as_bytes(), end_of(&start).as_bytes(), &mut |key, _| {
                self.delete(key);
                ControlFlow::Continue(())
            })?;
        }
        self.delete(OBJECTS.key(id.0).as_bytes());
        self.delete(DAMAGED.key(id.0).as_bytes());
        Ok(())
    }

    fn note_change(&mut self) -> Result<()> {
        if self.has(CHANGED.key)? { Ok(()) } else { self.put(CHANGED.key, &true) }
    }

    fn has(&self, key: &str) -> Result<bool> {
        Ok(self.state.get(Table::Sys, key.as_bytes())?.is_some())
    }

    fn existing<T: DeserializeOwned>(&self, key: &str) -> Result<T> {
        decode(self.state.get(Table::Sys, key.as_bytes())?.as_deref())
    }

    fn put(&mut self, key: &str, value: &impl Serialize) -> Result<()> {
        self.applied.writes.push((Table::Sys, keys::sys(key), Some(model::encode(value)?)));
        Ok(())
    }

    fn delete(&mut self, key: &[u8]) {
        self.applied.writes.push((Table::Sys, Key::from(key), None));
    }
}

fn forwards_key(source: BlobId, object: BlobId) -> String {
    format!("{}{:016x}", FORWARDS.key(source.0), object.0)
}

/// A record that is absent or malformed fails the command. Any other error would stop the replica.
fn decode<T: DeserializeOwned>(bytes: Option<&[u8]>) -> Result<T> {
    bytes.and_then(|bytes| model::decode("record", bytes).ok()).ok_or(Error::Conflict)
}

fn require(condition: bool) -> Result<()> {
    if condition { Ok(()) } else { Err(Error::Conflict) }
}

#[cfg(test)]
mod tests {
    use nexus_drivers::metastore::MemoryMetastore;
    use nexus_kernel::model::BlobSlice;
    use nexus_kernel::ports::metastore::Durability;
    use nexus_kernel::{Ino, Metastore, Timestamp, WriteBatch, machine};

    use super::super::records::{Address, Backup, Generation};
    use super::*;

    const WRITER: u32 = 9;
    const SOURCE: BlobId = BlobId(1 << 40);
    const UNUSED: Retired = Retired { last_backup: 0, len: 0 };

    struct State(MemoryMetastore);

    impl State {
        /// A zone whose uploads below `id(1)` are fenced.
        fn new() -> State {
            let state = State(MemoryMetastore::new());
            let now = Timestamp::default();
            state.run(Ok(Command::Format { id: [1; 16], hash_seed: 1, mode: 0o755, uid: 0, gid: 0, now })).unwrap();
            let current = Address {
                generation: Generation(2),
                url: "s3://team/data".into(),
                endpoint: None,
                region: None,
                compression: "none".into(),
                key_fingerprint: None,
            };
            let setting = Setting {
                writer: WRITER,
                current,
                earlier: vec![],
                keep_s: 0,
                token: "1".into(),
                revoked_tokens: vec![],
            };
            state.run(SETTING.swap(None, &setting)).unwrap();
            state.run(OBJECT_IDS.swap(None, &ObjectIds { next: id(9), floor: id(1) })).unwrap();
            state
        }

        fn run(&self, command: Result<Command>) -> Result<()> {
            let command = command?;
            let state = self.0.snapshot()?;
            let mut applied = machine::apply(&*state, &command)?;
            apply(&*state, WRITER, &command, &mut applied)?;
            let mut batch = WriteBatch::default();
            batch.writes.extend(applied.writes);
            self.0.commit(&batch, Durability::Buffered)
        }

        fn record(&self, object: BlobId, generation: u8) -> Result<()> {
            self.run(OBJECTS.swap(object.0, None, Some(&Object::of(b"data", Generation(generation), vec![SOURCE]))))
        }

        fn relocate(&self, blob: BlobId) -> Result<()> {
            let to = BlobSlice { len: 4, blob, blob_offset: 0, crc: 0 };
            let moves = vec![Relocation { ino: Ino(7), offset: 0, from_offset: 0, to }];
            self.run(Ok(Command::Relocate { from: SOURCE, store: blob.store(), moves }))
        }

        fn forwards(&self) -> usize {
            Forwards::read(&*self.0.snapshot().unwrap(), SOURCE, &|_| Ok(true)).unwrap().as_slice().len()
        }
    }

    fn id(number: u64) -> BlobId {
        BlobId(BlobId::zone_objects(WRITER).start.0 + number)
    }

    #[test]
    fn only_a_recorded_object_takes_extents() {
        let state = State::new();
        assert_eq!(state.relocate(id(1)), Err(Error::Conflict));
        state.record(id(1), 2).unwrap();
        state.relocate(id(1)).unwrap();
        state.run(BACKUPS.swap(50, None, Some(&Backup::Begun))).unwrap();
        state.run(Ok(Command::DropBlob { blob: id(1) })).unwrap();
        assert_eq!((state.relocate(id(1)), state.forwards()), (Err(Error::Conflict), 1));
        state.run(RETIRED.swap(id(1).0, Some(&Retired { last_backup: 50, len: 4 }), None)).unwrap();
        assert_eq!((state.relocate(id(1)), state.forwards()), (Err(Error::Conflict), 0));
    }

    #[test]
    fn an_upload_is_either_recorded_or_collected() {
        let state = State::new();
        assert_eq!(state.record(id(0), 2), Err(Error::Conflict));
        state.run(RETIRED.swap(id(0).0, None, Some(&UNUSED))).unwrap();
        assert_eq!(state.run(RETIRED.swap(id(1).0, None, Some(&UNUSED))), Err(Error::Conflict));
        state.record(id(1), 2).unwrap();
        let ids = ObjectIds { next: id(9), floor: id(1) };
        state.run(OBJECT_IDS.swap(Some(&ids), &ObjectIds { floor: id(9), ..ids })).unwrap();
        assert_eq!(state.run(RETIRED.swap(id(1).0, None, Some(&UNUSED))), Err(Error::Conflict));
    }

    #[test]
    fn an_upload_to_an_earlier_store_and_a_backup_out_of_order_are_refused() {
        let state = State::new();
        assert_eq!(state.record(id(1), 1), Err(Error::Conflict));
        state.run(BACKUPS.swap(50, None, Some(&Backup::Begun))).unwrap();
        assert_eq!(state.run(BACKUPS.swap(49, None, Some(&Backup::Begun))), Err(Error::Conflict));
    }
}
