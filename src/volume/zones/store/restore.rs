//! Turns a backup in a zone's store into a new zone, which takes the store over. No content is copied.

use std::io::BufReader;
use std::ops::ControlFlow;
use std::sync::Arc;

use nexus_drivers::object_store::Predecessor;
use nexus_errors::{CodedError, CodedResult, ErrorCode, error};
use nexus_kernel::model::{self, Blob, BlobState, Extent, keys};
use nexus_kernel::ports::metastore::Durability;
use nexus_kernel::util::failpoint::reach;
use nexus_kernel::util::text::printable;
use nexus_kernel::{
    BlobId, Command, Error, FileId, Ino, MetaRead, Metastore, Result, Table, WriteBatch, Zone, block_on,
};
use nexus_zone::backup::read_header;
use nexus_zone::cluster::node::JoinedZone;
use nexus_zone::cluster::store::records::{BACKUPS, Backup, DAMAGED, Forwards, HORIZON, OBJECTS, SETTING, Setting};

use super::backup::Manifest;
use super::bucket::{self, Bucket, Claim};
use super::resources::Resources;
use super::zone_store::ZoneStore;
use super::{access, approval, upload, verify};
use crate::config::{StoreLocation, parse_compression};
use crate::volume::backup::repository::{chain_of, is_damage};
use crate::volume::zones::backup::kept::temporary_metastore;
use crate::volume::zones::backup::restore;
use crate::volume::zones::{RestoredZone, ZoneManager, share};

/// The most records in one commit or command.
const BATCH_RECORDS: usize = 256;
/// How many of the oldest objects, and of the newest, a restore decrypts.
const KEY_SAMPLES: usize = 32;
/// An upper bound on the object ids that a fenced zone may have taken, beyond those that are known.
pub const UNKNOWN_IDS: u64 = 1 << 20;

/// A store whose zone this node is no member of.
pub struct Archive {
    location: StoreLocation,
    bucket: Bucket,
    owner: String,
}

impl Archive {
    pub fn open(resources: &Resources, location: StoreLocation) -> CodedResult<Archive> {
        let bucket = Bucket::connect(resources, &location, Claim::default(), None)?;
        match bucket.ownership.owner()? {
            Some(owner) if owner.starts_with(bucket::OWNER_PREFIX) => Ok(Archive { location, bucket, owner }),
            Some(_) => {
                Err(error!(InvalidInput, "it is the store of a volume").hint("`nexus-fuse restore` brings that back"))
            }
            None => Err(error!(NotFound, "no zone has its store there")),
        }
    }

    /// The numbers of the backups that have not expired, in ascending order.
    pub fn kept_backups(&self) -> CodedResult<Vec<u64>> {
        let backups = &self.bucket.backups;
        let numbers = backups.numbers()?;
        for newest in numbers.iter().rev() {
            match backups.read(*newest, read_header) {
                Err(error) if is_damage(&error) => {}
                header => {
                    let horizon = Manifest::of(&header?)?.horizon;
                    return Ok(numbers.iter().copied().filter(|number| *number >= horizon).collect());
                }
            }
        }
        let problem = error!(NotFound, "it has no backup that can be read");
        Err(problem.hint("give --store-key with the zone's own key if the store is encrypted, and none otherwise"))
    }

    /// Creates a zone from the newest backup, or the newest up to the time `at`, and mounts it at `dir`.
    pub fn restore(&self, zones: &ZoneManager, at: Option<i64>, dir: FileId) -> CodedResult<RestoredZone> {
        let kept = self.kept_backups()?;
        let Some(number) =
            kept.iter().copied().rfind(|number| at.is_none_or(|at| i128::from(*number) <= i128::from(at)))
        else {
            return Err(
                error!(NotFound, "it has no backup from that time or before").hint("--list shows those that it has")
            );
        };
        let resources = &zones.deps.stores.resources;
        let image = temporary_metastore(&resources.scratch_file()?)?;
        let manifest = self.load(number, &image).map_err(|error| match error {
            error if is_damage(&error) => {
                error!(Damaged, "the backup cannot be read: {error}").hint("--at chooses an earlier one")
            }
            error => error.into(),
        })?;
        let writer = manifest.setting.writer;
        if let Some(old) = zones.joined().iter().find(|joined| joined.store_writer() == Some(writer)) {
            return Err(error!(Conflict, "this node is still a member of its zone {}", printable(old.name()))
                .hint("leave or destroy that zone first, or restore on another volume"));
        }
        if writer == zones.engine.writer() {
            return Err(error!(Conflict, "this volume has the store's writer id").hint("restore on another volume"));
        }
        follow_forwards(&image, &manifest)?;
        let state = image.snapshot()?;
        let joined =
            restore::begin(zones, &restore::unused_name(zones, &manifest.name), &*state)?.ok_or(Error::Stale)?;
        let filled = self.fill(zones, &joined, &*state, &manifest).and_then(|()| {
            let kept_now = self.kept_backups()?;
            if !kept_now.contains(&number) {
                return Err(error!(Conflict, "the zone was still running, and that backup has expired meanwhile")
                    .hint("the zone is fenced by now, so repeat the command"));
            }
            self.continue_after(&*zones.deps.stores.of_zone(&joined)?, &kept_now)?;
            zones.drivers.attach(&joined)?;
            zones.lifecycle().mount(&joined, dir).map_err(|error| {
                CodedError::from(error)
                    .hint("the old zone is fenced by now, so repeat the command with another directory")
            })?;
            Ok(kept_now.last() != kept.last())
        });
        if filled.is_err()
            && let Err(error) = zones.sharing().roll_back(&joined)
        {
            tracing::warn!("cannot remove the unfinished zone: {error}");
        }
        let was_running = filled?;
        zones.node()?.finish_import(&joined)?;
        let mut notes = vec![restore::new_zone_note(joined.name())];
        if was_running {
            notes.push("the old zone was still running: its most recent changes are not restored".to_owned());
        }
        notes.extend(restore::lost_files_note(&zones.engine, &joined)?);
        let store = zones.deps.stores.of_zone(&joined)?;
        access::check(&store)?;
        // The operator may have put an object back since the backup.
        DAMAGED.for_each(store.zone(), |id, _| store.suspects.lock().extend([BlobId(id)]))?;
        verify::list(&store)?;
        verify::repair_suspects(&store)?;
        try_keys(&store)?;
        Ok(RestoredZone { zone: joined, notes })
    }

    fn load(&self, number: u64, image: &dyn Metastore) -> Result<Manifest> {
        let (chain, header) = chain_of(&self.bucket.backups, number)?;
        for link in chain {
            self.bucket.backups.read(link, |bytes| nexus_zone::backup::apply(&mut BufReader::new(bytes), image))?;
        }
        Manifest::of(&header)
    }

    /// Imports the files and their objects, and then fences the old zone.
    fn fill(
        &self,
        zones: &ZoneManager,
        joined: &Arc<JoinedZone>,
        state: &dyn MetaRead,
        manifest: &Manifest,
    ) -> CodedResult<()> {
        let used = Vec::from_iter(share::blobs_below(state, Ino::ROOT).map_err(restore::export_failed)?);
        for some in used.chunks(BATCH_RECORDS) {
            let mut pairs = Vec::new();
            for id in some {
                let key = OBJECTS.key(id.0).into_bytes();
                let record = state
                    .get(Table::Sys, &key)?
                    .ok_or_else(|| error!(Damaged, "the backup lacks object {:016x}", id.0))?;
                pairs.push((Table::Sys as u8, key, record.to_vec()));
                let key = DAMAGED.key(id.0).into_bytes();
                if let Some(ranges) = state.get(Table::Sys, &key)? {
                    pairs.push((Table::Sys as u8, key, ranges.to_vec()));
                }
            }
            joined.zone().propose(&Command::Import { pairs, done: false })?;
        }
        restore::import(zones, joined, state)?;

        let old = &manifest.setting;
        let mut location = self.location.clone();
        location.coding.compression =
            nexus_errors::OrCode::or_code(parse_compression(&old.current.compression), ErrorCode::Damaged)?;
        let setting = Setting {
            current: approval::address_of(&location, old.current.generation),
            earlier: Vec::new(),
            token: bucket::new_token()?,
            revoked_tokens: Vec::new(),
            ..old.clone()
        };
        let resources = &zones.deps.stores.resources;
        let bucket = Bucket::connect(resources, &location, Claim::of(joined, &setting.token), None)?;
        approval::Approvals::load(resources, joined)?.add(setting.current.generation, location)?;
        joined.zone().propose(&SETTING.swap(None, &setting)?)?;
        if !bucket.ownership.take(Predecessor::Owner(self.owner.clone()))? {
            return Err(error!(Conflict, "another node has restored it meanwhile"));
        }
        reach("zone-store.fenced");
        Ok(())
    }

    /// Makes the new zone number its objects and backups above those of the old one, whose backups stay for the
    /// retention time.
    fn continue_after(&self, store: &ZoneStore, kept: &[u64]) -> Result<()> {
        let highest = self.bucket.list()?.range(store.ids.clone()).next_back().map_or(store.ids.start, |(id, _)| *id);
        upload::fence(store, highest.0 - store.ids.start.0 + UNKNOWN_IDS)?;
        if let (Some(oldest), Some(newest)) = (kept.first(), kept.last()) {
            store.zone().propose(&HORIZON.swap(None, oldest)?)?;
            store.zone().propose(&BACKUPS.swap(*newest, None, Some(&Backup::Begun))?)?;
        }
        Ok(())
    }
}

/// Reads from the oldest and newest objects of an encrypted store, so that `status` reports a key that is missing after
/// a rotation. The backup proves only the key of the member that made it.
fn try_keys(store: &ZoneStore) -> Result<()> {
    let current = store.setting()?.current;
    if current.key_fingerprint.is_none() {
        return Ok(());
    }
    let mut ids = Vec::new();
    store.for_each_object(|id, _| ids.push(id))?;
    for id in ids.iter().take(KEY_SAMPLES).chain(ids.iter().skip(KEY_SAMPLES).rev().take(KEY_SAMPLES)) {
        let read = access::with_bucket(store, current.generation, |bucket| block_on(bucket.objects.get(*id, 0..1)));
        if matches!(read, Err(Error::Unavailable(_))) || store.access.missing_key().is_some() {
            break;
        }
    }
    Ok(())
}

/// Points the extents in members' blobs at the objects that have their bytes, or else marks them as lost.
fn follow_forwards(image: &dyn Metastore, manifest: &Manifest) -> Result<()> {
    let objects = BlobId::zone_objects(manifest.setting.writer);
    let mut batch = WriteBatch::default();
    for (id, object) in &manifest.objects {
        let blob = Blob { store: id.store(), state: BlobState::Sealed, len: object.len, live: 0 };
        batch.writes.push((Table::Blob, keys::blob(*id), Some(model::encode(&blob)?)));
        batch.writes.push((Table::Sys, keys::sys(&OBJECTS.key(id.0)), Some(model::encode(object)?)));
    }
    let none = Forwards::default();
    image.snapshot()?.try_scan(Table::Extent, &[], &[0xff; 9], &mut |key, value| {
        let extent: Extent = model::decode("extent", value)?;
        if extent.blob.is_some() && !objects.contains(&extent.blob) {
            let (ino, offset) = keys::parse_pair(key)?;
            for part in manifest.forwards.get(&extent.blob).unwrap_or(&none).follow(extent.blob_offset, extent.len) {
                let key = keys::pair(ino, offset + (part.from_offset - extent.blob_offset));
                batch.writes.push((Table::Extent, key, Some(model::encode(&part.to)?)));
            }
        }
        if batch.writes.len() >= BATCH_RECORDS {
            image.commit(&std::mem::take(&mut batch), Durability::Buffered)?;
        }
        Ok(ControlFlow::Continue(()))
    })?;
    image.commit(&batch, Durability::Buffered)
}
