//! Backs a zone's metadata up to its store.
//!
//! A backup is one state of the zone, whole or as the changes since the backup before. That state usually has extents
//! in members' blobs. Their bytes are uploaded first, and the backup's [`Manifest`] says where they went.
//!
//! A backup is recorded as begun *before* its state is taken. Every object that it needs is therefore retired with at
//! least its number, and stays until that has expired.
//!
//! For example, backup 100 begins, and takes a state with a file in object A. The file is deleted while the backup is
//! being written, and A is retired with 100. The backup is stored and recorded as such, and A stays while 100 is kept.
//! Had the member crashed instead, 100 would have stayed begun. No backup builds on such an *abandoned* one, so the
//! next is full.

pub(super) mod checks;
pub(super) mod full_store;

use std::collections::{BTreeMap, BTreeSet};
use std::io::BufReader;
use std::ops::ControlFlow;
use std::time::Duration;

use nexus_kernel::model::{Extent, keys};
use nexus_kernel::ports::object_store::KeyId;
use nexus_kernel::query::scan::BlobExtent;
use nexus_kernel::util::failpoint::reach;
use nexus_kernel::{BlobId, Error, Ino, MetaRead, Result, Table, machine};
use nexus_zone::backup::{Changes, Header};
use nexus_zone::cluster::store::records::{
    self, BACKUP_WANTED, BACKUPS, Backup, CHANGED, Forward, Forwards, Generation, HORIZON, OBJECTS, RETIRED, SETTING,
};
use nexus_zone::or_tiny;

use super::history::{self, DETAILS, Details, History};
use super::zone_store::ZoneStore;
use super::{access, collect, migration, upload, verify};
use crate::volume::backup::clock::{Moment, from_ms};
use crate::volume::backup::manifest::Manifest;
use crate::volume::backup::repository::write_file;
use crate::volume::zones::backup::image::Image;

/// The most backups that build on one full backup.
const MAX_CHAIN: u32 = 1000;
/// While more than this waits for upload, as after `share`, a backup would only repeat the uploads.
const MAX_PENDING_BYTES: u64 = 4 << 30;
/// A backup waits for a pause in the uploads, but no longer than this many intervals.
const MAX_DELAY_INTERVALS: u64 = 5;

/// The least time between two backups that nobody has asked for.
fn interval() -> Duration {
    or_tiny(Duration::from_secs(60), Duration::from_secs(1))
}

/// This node's latest backups, on which its next one can build.
pub(crate) struct Chain {
    last: u64,
    generation: Generation,
    key: Option<KeyId>,
    length: u32,
    /// How much larger the full backup is than all the others. After that, a new full one is cheaper to restore.
    spare_bytes: u64,
}

/// The number of the newest backup in the current store.
pub(super) fn newest(store: &ZoneStore) -> Result<Option<u64>> {
    let current = store.setting()?.current.generation;
    store.read(|state| {
        BACKUPS.last(
            state,
            u64::MAX,
            |backup| matches!(backup, Backup::Stored { generation, .. } if *generation == current),
        )
    })
}

/// The bytes that a backup lacks.
pub(super) fn missing_bytes(store: &ZoneStore, number: u64) -> Result<u64> {
    match store.read(|state| BACKUPS.get(state, number))? {
        Some(Backup::Stored { missing_bytes, .. }) => Ok(missing_bytes),
        _ => Ok(0),
    }
}

/// Whether the newest backup has all of the zone as it is.
pub(super) fn is_current(store: &ZoneStore) -> Result<bool> {
    store.read(|state| {
        let last = BACKUPS.get(state, records::last_backup(state)?)?;
        Ok(CHANGED.get(state)?.is_none() && matches!(last, Some(Backup::Stored { missing_bytes: 0, .. })))
    })
}

/// Whether a member waits for a backup.
pub(super) fn is_wanted(store: &ZoneStore) -> Result<bool> {
    let Some(after) = store.read(|state| BACKUP_WANTED.get(state))? else { return Ok(false) };
    Ok(newest(store)?.is_none_or(|number| number <= after))
}

/// Asks the maintainer for a backup. Returns a number that is lower than that of any backup which begins from now on.
pub(super) fn request(store: &ZoneStore) -> Result<u64> {
    let last = store.read(records::last_backup)?;
    store.update(&BACKUP_WANTED, |wanted| Ok(last.max(wanted.unwrap_or(0))))
}

/// Whether it is time for a routine backup.
pub(super) fn is_due(store: &ZoneStore) -> Result<bool> {
    let last = store.read(records::last_backup)?;
    if store.read(|state| CHANGED.get(state))?.is_none() && newest(store)? == Some(last) {
        if store.read(|state| RETIRED.last(state, u64::MAX, |_| true))?.is_none() {
            return Ok(false);
        }
        // Only a backup can say that earlier ones have expired.
        let mut history = History::read(store, u64::MAX)?;
        let unneeded = collect::unneeded(store, &history.retention, last)?.len();
        let next = details(store, history::now(store)?, missing_bytes(store, last)?)?;
        history.add(last + 1, next, &history::keep(store)?.policy);
        // Nothing has changed, so a backup is due only if it would let more objects go.
        return Ok(collect::unneeded(store, &history.retention, last)?.len() > unneeded);
    }
    let pending_bytes: u64 = store.pending()?.values().sum();
    let now_s = store.clock.correct(store.resources.clock.now()).sec.unsigned_abs();
    let intervals = now_s.abs_diff(history::time_s(store, newest(store)?.unwrap_or(0))?) / interval().as_secs();
    Ok(match intervals {
        0 => false,
        1..MAX_DELAY_INTERVALS => pending_bytes <= upload::object_bytes(),
        _ => pending_bytes <= MAX_PENDING_BYTES,
    })
}

/// Describes a backup whose objects have all been recorded.
fn details(store: &ZoneStore, moment: Moment, missing_bytes: u64) -> Result<Details> {
    // Members take ids in blocks, so the next free one would tie many later objects to this backup.
    let highest = store.read(|state| OBJECTS.last(state, store.ids.end.0, |_| true))?;
    let next = highest.map_or(store.ids.start, |id| BlobId(id + 1).max(store.ids.start));
    Ok(Details {
        moment,
        next_id: next.origin().1,
        is_complete: missing_bytes == 0 && !verify::has_lost_content(store)?,
    })
}

/// Makes a backup. Returns `false` if it has to be tried again, because of what other members did meanwhile.
pub(super) fn make(store: &ZoneStore, chain: &mut Option<Chain>) -> Result<bool> {
    // This comes before the backup begins, so that it does not count as needing the objects that are dead already.
    collect::retire_dead(store)?;
    let moment = history::now(store)?;
    let taken = from_ms(moment.time_ms);
    let number = u64::try_from(taken.sec).unwrap_or(0).max(store.read(records::last_backup)?.saturating_add(1));
    // This fails if another member has taken the number.
    if !store.try_commit(&BACKUPS.swap(number, None, Some(&Backup::Begun))?)? {
        return Ok(false);
    }
    let setting = store.setting()?;
    let generation = setting.current.generation;
    if !migration::remaining(store)?.is_empty() {
        return Ok(false);
    }
    let previous = store.read(|state| BACKUPS.last(state, number, |_| true))?;
    let key = access::with_bucket(store, generation, |bucket| Ok(bucket.backups.current_key()))?;
    // The chain is taken out, and is put back only on success. A failed attempt loses the changes that it has taken, so
    // the next backup must be full.
    let base = chain.take().filter(|chain| {
        Some(chain.last) == previous
            && chain.generation == generation
            && chain.key == key
            && chain.length < MAX_CHAIN
            && chain.spare_bytes > 0
    });
    let old_horizon = store.read(|state| HORIZON.get(state))?;
    let replica = store.zone().replica();
    // Until the first backup, the changes belong to the volume's backups.
    let (changes, state) =
        if old_horizon.is_some() { replica.take_changes()? } else { (Changes::all(), replica.snapshot(true)?.1) };
    // The manifest and the choice of the store follow `setting`, so the state must have the same.
    if SETTING.get(&*state)?.as_ref() != Some(&setting) {
        return Ok(false);
    }
    let mut manifest = Manifest {
        name: store.joined.name().to_owned(),
        setting,
        horizon: old_horizon.unwrap_or(0),
        forwards: BTreeMap::new(),
        objects: BTreeMap::new(),
    };
    let Some(missing_bytes) = add_pending(store, number, &*state, &mut manifest)? else { return Ok(false) };
    let details = details(store, moment, missing_bytes)?;
    let mut history = History::read(store, number)?;
    history.add(number, details, &history::keep(store)?.policy);
    manifest.horizon = history.exceptions.horizon();
    let mut header = Header {
        volume: store.joined.id().0,
        taken,
        base: base.as_ref().map(|chain| chain.last),
        inodes: state.usage()?.inodes,
        files: manifest.entries(&history.exceptions)?,
    };
    history.describe_in(store, &mut header)?;
    let image = Image { state, zone: store.joined.zone().clone(), checks_grants: false };
    let mut file = write_file(&store.resources.scratch_file()?, &header, &changes, &image)?;
    drop(image);
    std::io::Seek::rewind(&mut file).map_err(|error| Error::from_io("read a backup", &error))?;
    nexus_zone::backup::verify(&mut BufReader::new(&file))?;
    let bytes = match access::with_bucket(store, generation, |bucket| bucket.backups.put(number, file)) {
        Err(Error::Exists) => return Ok(false),
        stored => stored?,
    };
    reach("zone-store.backed-up");
    store.try_commit(&DETAILS.swap(number, None, Some(&details))?)?;
    let stored = Backup::Stored { generation, is_full: base.is_none(), missing_bytes };
    if !store.try_commit(&BACKUPS.swap(number, Some(&Backup::Begun), Some(&stored))?)? {
        return Ok(false);
    }
    // The first horizon ends the volume's backups of the zone, which may have what this one lacks.
    if missing_bytes == 0 || old_horizon.is_some() {
        history.commit(store)?;
    }
    if !history.findings.losses.is_empty() {
        // This records where the losses of the previous chain end, before a further chain begins.
        history::update_findings(store, |_, _| {})?;
    }
    *chain = match base {
        // This backup has not taken the zone's changes, so the next cannot build on it.
        _ if old_horizon.is_none() => None,
        Some(base) => Some(Chain {
            last: number,
            generation,
            key,
            length: base.length + 1,
            spare_bytes: base.spare_bytes.saturating_sub(bytes),
        }),
        None => Some(Chain { last: number, generation, key, length: 0, spare_bytes: bytes }),
    };
    Ok(true)
}

/// Uploads what `state` has in members' blobs, and adds its places to the manifest of backup `number`. Returns the bytes
/// that no member can supply, or `None` if some were overwritten and freed before they could be read.
fn add_pending(store: &ZoneStore, number: u64, state: &dyn MetaRead, manifest: &mut Manifest) -> Result<Option<u64>> {
    let pending = pending_extents(store, state)?;
    let generation = manifest.setting.current.generation;
    let forwards_of = |blob: BlobId| {
        store.read(|state| {
            Forwards::read(state, blob, &|id| {
                let is_kept = RETIRED.get(state, id.0)?.is_none_or(|retired| retired.last_backup >= number);
                Ok(is_kept && OBJECTS.get(state, id.0)?.is_some_and(|object| object.generation == generation))
            })
        })
    };
    // The writers upload their oldest blobs meanwhile, so this begins with the newest.
    let mut left = pending.iter().rev().peekable();
    while left.peek().is_some() {
        let _exclusive = store.uploads.exclusive.lock();
        let mut batches = Vec::new();
        let mut bytes = 0;
        while bytes < 2 * upload::object_bytes()
            && let Some((blob, extents)) = left.next()
        {
            let extents = without_forward(extents, &forwards_of(*blob)?);
            bytes += extents.iter().map(|extent| extent.len).sum::<u64>();
            batches.push(upload::Batch { blob: *blob, extents });
        }
        upload::move_all(store, &batches)?;
    }
    let mut missing_bytes = 0;
    for (blob, extents) in &pending {
        let forwards = forwards_of(*blob)?;
        let missing = without_forward(extents, &forwards);
        // The rest of a blob may live on, so its being live says nothing about these bytes.
        for extent in &missing {
            if !is_still_in_file(store, *blob, extent)? {
                return Ok(None);
            }
        }
        missing_bytes += missing.iter().map(|extent| extent.len).sum::<u64>();
        for id in BTreeSet::from_iter(forwards.as_slice().iter().map(|forward| forward.to.blob)) {
            manifest.objects.insert(id, store.object(id)?);
        }
        manifest.forwards.insert(*blob, forwards);
    }
    Ok(Some(missing_bytes))
}

/// Whether a file still has any of these bytes of a blob at the same place.
fn is_still_in_file(store: &ZoneStore, blob: BlobId, extent: &BlobExtent) -> Result<bool> {
    let BlobExtent { ino, offset, len, .. } = *extent;
    let now = store.read(|state| machine::extents(state, ino, offset, offset + len, usize::MAX))?;
    Ok(now.iter().any(|(at, now)| now.blob == blob && now.blob_offset + offset == extent.blob_offset + at))
}

/// The extents that named files have in members' blobs.
fn pending_extents(store: &ZoneStore, state: &dyn MetaRead) -> Result<BTreeMap<BlobId, Vec<BlobExtent>>> {
    let mut files = BTreeSet::new();
    for blobs in [BlobId::NONE..store.ids.start, store.ids.end..BlobId::LOST] {
        state.try_scan(Table::BlobRef, &keys::blob(blobs.start), &keys::blob(blobs.end), &mut |key, _| {
            files.insert(Ino(keys::parse_pair(key)?.1));
            Ok(ControlFlow::Continue(()))
        })?;
    }
    let mut found: BTreeMap<BlobId, Vec<BlobExtent>> = BTreeMap::new();
    for ino in files {
        if state.inode(ino)?.is_none_or(|inode| inode.nlink == 0) {
            continue;
        }
        for (offset, Extent { len, blob, blob_offset }) in machine::extents(state, ino, 0, u64::MAX, usize::MAX)? {
            if blob.is_some() && !blob.is_zone_object() {
                found.entry(blob).or_default().push(BlobExtent { ino, offset, blob_offset, len });
            }
        }
    }
    Ok(found)
}

fn without_forward(extents: &[BlobExtent], forwards: &Forwards) -> Vec<BlobExtent> {
    let mut missing = Vec::new();
    for extent in extents {
        for Forward { from_offset, to } in forwards.follow(extent.blob_offset, extent.len) {
            if !to.blob.is_some() {
                let offset = extent.offset + (from_offset - extent.blob_offset);
                missing.push(BlobExtent { ino: extent.ino, offset, blob_offset: from_offset, len: to.len });
            }
        }
    }
    missing
}
