//! The records in a zone's `sys` table that describe its store. None of them holds a credential or an encryption key.

use std::marker::PhantomData;
use std::ops::{ControlFlow, Range};

use nexus_kernel::model::{self, Extent, keys};
use nexus_kernel::query::scan::pages_between;
use nexus_kernel::{BlobId, Command, Error, MetaRead, Result, Table, Zone};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The number of an object's bytes that one checksum covers. Part of the format.
pub const FRAME_BYTES: u64 = 64 << 10;
/// The greatest length of an object.
pub const MAX_OBJECT_BYTES: u64 = 8 << 20;

/// Witnesses keep this record too, since they admit new members.
pub const SETTING: Single<Setting> = Single::at("zone/store");
pub const OBJECT_IDS: Single<ObjectIds> = Single::at("store/ids");
/// The number of the oldest backup that is kept. It exists once the zone has a backup, and only grows.
pub const HORIZON: Single<u64> = Single::at("store/horizon");
/// Exists if anything that a backup holds has changed since the last one began.
pub const CHANGED: Single<bool> = Single::at("store/changed");
/// Somebody waits for a backup with a higher number than this.
pub const BACKUP_WANTED: Single<u64> = Single::at("store/wanted");
/// The fencing token that the last `zone recover` has chosen. The store is not used until the setting has it too.
pub const RECOVERY_TOKEN: Single<String> = Single::at("store/recovery-token");
/// Grows while any member is busy with a slow upload.
pub const HEARTBEAT: Single<u64> = Single::at("store/heartbeat");
pub const SCRUBBER: Single<Scrubber> = Single::at("store/scrubber");

/// By the object's id.
pub const OBJECTS: Numbered<Object> = Numbered::at("store/object/");
/// By the object's id.
pub const RETIRED: Numbered<Retired> = Numbered::at("store/retired/");
/// The ranges of an object that the store lacks or has wrong, by its id.
pub const DAMAGED: Numbered<Vec<Range<u64>>> = Numbered::at("store/damaged/");
/// By the backup's number, which is the Unix time of its start unless an earlier one has a higher number.
pub const BACKUPS: Numbered<Backup> = Numbered::at("store/backup/");
/// By the member's id.
pub const MEMBERS: Numbered<MemberAccess> = Numbered::at("store/member/");
/// By the member's id. Release 0.3.0 wrote it. It is only deleted, with its member.
pub(crate) const MEMBER_HORIZONS: Numbered<u64> = Numbered::at("store/member-horizon/");
/// By the source blob, the object and the offset in that.
pub(super) const FORWARDS: Numbered<Vec<Forward>> = Numbered::at("store/forward/");

/// Counts the stores that a zone has had.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Generation(pub u8);

/// A zone's store.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Setting {
    /// The writer id in the ids of the zone's objects. It never changes.
    pub writer: u32,
    /// Where new objects go.
    pub current: Address,
    /// The stores that the zone is moving out of.
    pub earlier: Vec<Address>,
    /// How long a backup is kept after the next one was made.
    pub keep_s: u64,
    /// The fencing token.
    pub token: String,
    /// The tokens from before `zone recover`. A member that finds one in the store replaces it.
    pub revoked_tokens: Vec<String>,
}

impl Setting {
    /// All stores that may have objects, the current one last.
    pub fn addresses(&self) -> impl Iterator<Item = &Address> {
        self.earlier.iter().chain([&self.current])
    }
}

/// Where a store is. Any member can write this, so a node connects only to what its operator has approved.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Address {
    pub generation: Generation,
    pub url: String,
    pub endpoint: Option<String>,
    pub region: Option<String>,
    pub compression: String,
    /// Set if the store is encrypted.
    pub key_fingerprint: Option<String>,
}

/// The member whose background scrub verifies the objects.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Scrubber {
    pub member: u64,
    /// The last day on which it did so, in days since 1970.
    pub day: u64,
}

/// Allocates the ids of objects, and fences uploads.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ObjectIds {
    pub next: BlobId,
    /// No object with a lower id can be recorded any more.
    pub floor: BlobId,
}

/// An object that has been uploaded.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Object {
    pub generation: Generation,
    pub len: u64,
    /// The big-endian CRC-32C of each frame.
    pub sums: Vec<[u8; 4]>,
    /// The members' blobs that its bytes came from.
    pub sources: Vec<BlobId>,
}

impl Object {
    /// Describes an object with these bytes.
    pub fn of(bytes: &[u8], generation: Generation, sources: Vec<BlobId>) -> Object {
        let sums = bytes.chunks(FRAME_BYTES as usize).map(checksum).collect();
        Object { generation, len: bytes.len() as u64, sums, sources }
    }

    /// Widens a range to whole frames. Fails if it is not within the object.
    pub fn frames(&self, range: &Range<u64>) -> Result<Range<u64>> {
        if range.start > range.end || range.end > self.len {
            return Err(Error::Invalid);
        }
        Ok(range.start - range.start % FRAME_BYTES..self.len.min(range.end.next_multiple_of(FRAME_BYTES)))
    }

    /// Returns those of `frames` that `bytes`, which was read from there, lacks or has wrong.
    pub fn damage(&self, frames: &Range<u64>, bytes: &[u8]) -> Vec<Range<u64>> {
        let mut damaged = Vec::new();
        for start in frames.clone().step_by(FRAME_BYTES as usize) {
            let end = frames.end.min(start + FRAME_BYTES);
            let sum = bytes.get((start - frames.start) as usize..(end - frames.start) as usize).map(checksum);
            if sum.is_none() || sum.as_ref() != self.sums.get((start / FRAME_BYTES) as usize) {
                damaged.push(start..end);
            }
        }
        damaged
    }
}

fn checksum(frame: &[u8]) -> [u8; 4] {
    crc32c::crc32c(frame).to_be_bytes()
}

/// An object that the zone will never refer to again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Retired {
    /// No backup with a higher number needs it.
    pub last_backup: u64,
    pub len: u64,
}

/// A backup of the zone's metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Backup {
    /// It is being made, or was abandoned.
    Begun,
    Stored {
        generation: Generation,
        /// Otherwise it builds on the backup before it.
        is_full: bool,
        /// Content that no member could supply.
        missing_bytes: u64,
    },
}

/// What a member says about itself.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MemberAccess {
    /// The stores that it can use at present.
    pub generations: Vec<Generation>,
    /// The size of its disk.
    pub disk_bytes: u64,
}

/// Where a range of a member's blob has gone. It serves those who have an older state: backups and offline branches.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Forward {
    pub from_offset: u64,
    pub to: Extent,
}

impl Forward {
    fn end(&self) -> u64 {
        self.from_offset.saturating_add(self.to.len)
    }
}

/// The forwards of one blob, in order and without overlaps.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Forwards(Vec<Forward>);

impl Forwards {
    /// Sorts the forwards, and joins adjacent ones. Of two copies of a byte, one is enough.
    pub fn new(mut all: Vec<Forward>) -> Forwards {
        all.sort_by_key(|forward| forward.from_offset);
        let mut kept: Vec<Forward> = Vec::new();
        for next in all {
            let start = kept.last().map_or(0, Forward::end).max(next.from_offset);
            if start >= next.end() {
                continue;
            }
            let to = next.to.part(start - next.from_offset, next.end() - start);
            match kept.last_mut() {
                Some(last) if last.end() == start && last.to.continues_with(&to) => last.to.len += to.len,
                _ => kept.push(Forward { from_offset: start, to }),
            }
        }
        Forwards(kept)
    }

    /// Reads the recorded forwards of `source` that lead to objects which `is_usable` accepts.
    pub fn read(state: &dyn MetaRead, source: BlobId, is_usable: &dyn Fn(BlobId) -> Result<bool>) -> Result<Forwards> {
        let start = FORWARDS.key(source.0);
        let mut records = Vec::new();
        state.try_scan(Table::Sys, start.as_bytes(), end_of(&start).as_bytes(), &mut |_, value| {
            records.push(model::decode::<Vec<Forward>>("forwards", value)?);
            Ok(ControlFlow::Continue(()))
        })?;
        let mut all = Vec::new();
        for record in records {
            if let Some(first) = record.first()
                && is_usable(first.to.blob)?
            {
                all.extend(record);
            }
        }
        Ok(Forwards::new(all))
    }

    /// Lists the blobs among `ids` that have forwards, in order.
    pub fn sources(zone: &dyn Zone, ids: Range<BlobId>) -> Result<Vec<BlobId>> {
        let end = FORWARDS.key(ids.end.0);
        let mut found = Vec::new();
        pages_between(zone, Table::Sys, FORWARDS.key(ids.start.0).into(), end.as_bytes(), &mut |key, _| {
            // The key goes on with the object and the offset.
            found.extend(key.get(..end.len()).and_then(|key| FORWARDS.number(key)).map(BlobId));
            Ok(ControlFlow::Continue(()))
        })?;
        found.dedup();
        Ok(found)
    }

    /// Divides a range of the source into consecutive parts. Those without a forward lead to [`BlobId::LOST`].
    pub fn follow(&self, offset: u64, len: u64) -> Vec<Forward> {
        let end = offset.saturating_add(len);
        let mut parts = Vec::new();
        let mut at = offset;
        while at < end {
            let next = self.0.get(self.0.partition_point(|forward| forward.end() <= at));
            let to = match next {
                Some(next) if next.from_offset <= at => next.to.part(at - next.from_offset, next.end().min(end) - at),
                _ => {
                    let gap_end = next.map_or(end, |next| next.from_offset.min(end));
                    Extent { len: gap_end - at, blob: BlobId::LOST, blob_offset: 0 }
                }
            };
            parts.push(Forward { from_offset: at, to });
            at += to.len;
        }
        parts
    }

    pub fn as_slice(&self) -> &[Forward] {
        &self.0
    }
}

/// The key and the type of a record that exists once.
pub struct Single<T> {
    pub key: &'static str,
    value: PhantomData<T>,
}

impl<T: Serialize + DeserializeOwned> Single<T> {
    pub const fn at(key: &'static str) -> Self {
        Single { key, value: PhantomData }
    }

    pub fn get(&self, state: &dyn MetaRead) -> Result<Option<T>> {
        get(state, self.key)
    }

    /// The command that replaces `old` with `new`, and fails with [`Error::Conflict`] if the record is not `old`.
    pub fn swap(&self, old: Option<&T>, new: &T) -> Result<Command> {
        swap(self.key.to_owned(), old, Some(new))
    }
}

/// The key prefix and the type of records that have a number each.
pub struct Numbered<T> {
    pub prefix: &'static str,
    value: PhantomData<T>,
}

impl<T: Serialize + DeserializeOwned> Numbered<T> {
    pub const fn at(prefix: &'static str) -> Self {
        Numbered { prefix, value: PhantomData }
    }

    pub fn key(&self, number: u64) -> String {
        format!("{}{number:016x}", self.prefix)
    }

    /// The number in a key, if that is a key of these records.
    pub fn number(&self, key: &[u8]) -> Option<u64> {
        let digits = std::str::from_utf8(key.strip_prefix(self.prefix.as_bytes())?).ok()?;
        u64::from_str_radix(digits, 16).ok()
    }

    pub fn get(&self, state: &dyn MetaRead, number: u64) -> Result<Option<T>> {
        get(state, &self.key(number))
    }

    /// The command that replaces `old` with `new`, and fails with [`Error::Conflict`] if the record is not `old`.
    pub fn swap(&self, number: u64, old: Option<&T>, new: Option<&T>) -> Result<Command> {
        swap(self.key(number), old, new)
    }

    /// The highest number below `end` whose record `is_wanted` accepts.
    pub fn last(&self, state: &dyn MetaRead, end: u64, is_wanted: impl Fn(&T) -> bool) -> Result<Option<u64>> {
        let mut found = None;
        state.scan_back(Table::Sys, self.prefix.as_bytes(), self.key(end).as_bytes(), &mut |key, value| {
            if !model::decode(self.prefix, value).is_ok_and(|record| is_wanted(&record)) {
                return ControlFlow::Continue(());
            }
            found = self.number(key);
            ControlFlow::Break(())
        })?;
        Ok(found)
    }

    /// Visits all records in order, with a read transaction for each page.
    pub fn for_each(&self, zone: &dyn Zone, mut visit: impl FnMut(u64, T)) -> Result<()> {
        pages_between(zone, Table::Sys, self.prefix.into(), end_of(self.prefix).as_bytes(), &mut |key, value| {
            if let Some(number) = self.number(key) {
                visit(number, model::decode(self.prefix, value)?);
            }
            Ok(ControlFlow::Continue(()))
        })
    }
}

/// The number of the last backup that has begun, or 0.
pub fn last_backup(state: &dyn MetaRead) -> Result<u64> {
    Ok(BACKUPS.last(state, u64::MAX, |_| true)?.unwrap_or(0))
}

/// A key above all that consist of `prefix` and hex digits.
pub(super) fn end_of(prefix: &str) -> String {
    format!("{prefix}g")
}

fn get<T: DeserializeOwned>(state: &dyn MetaRead, key: &str) -> Result<Option<T>> {
    state.get(Table::Sys, &keys::sys(key))?.map(|bytes| model::decode(key, &bytes)).transpose()
}

fn swap<T: Serialize>(key: String, old: Option<&T>, new: Option<&T>) -> Result<Command> {
    let encode = |value: &T| model::encode(value).map(Vec::from);
    Ok(Command::CompareSys { key, expect: old.map(encode).transpose()?, value: new.map(encode).transpose()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn forward(from_offset: u64, len: u64, blob: u64, blob_offset: u64) -> Forward {
        Forward { from_offset, to: Extent { len, blob: BlobId(blob), blob_offset } }
    }

    #[test]
    fn forwards_cover_each_byte_once_and_name_the_gaps() {
        let all = [forward(40, 10, 2, 50), forward(10, 5, 1, 0), forward(15, 5, 1, 5), forward(18, 7, 2, 0)];
        let lost = BlobId::LOST.0;
        assert_eq!(
            Forwards::new(all.to_vec()).follow(12, 40),
            [forward(12, 8, 1, 2), forward(20, 5, 2, 2), forward(25, 15, lost, 0), all[0], forward(50, 2, lost, 0)]
        );
    }

    #[test]
    fn wrong_and_missing_frames_are_damaged() {
        let mut bytes = vec![7; 2 * FRAME_BYTES as usize + 10];
        let object = Object::of(&bytes, Generation(1), Vec::new());
        let all = object.frames(&(1..object.len - 1)).unwrap();
        assert_eq!(object.damage(&all, &bytes), []);
        bytes[3] = 0;
        bytes.pop();
        assert_eq!(object.damage(&all, &bytes), [0..FRAME_BYTES, 2 * FRAME_BYTES..object.len]);
        assert_eq!(object.frames(&(0..object.len + 1)), Err(Error::Invalid));
    }
}
