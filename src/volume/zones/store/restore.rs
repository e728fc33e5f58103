//! Turns a backup in a zone's store into a new zone, which takes the store over, or takes it back for the old one. No
//! content is copied.

use std::sync::Arc;

use nexus_errors::{CodedError, CodedResult, ErrorCode, error};
use nexus_kernel::util::failpoint::reach;
use nexus_kernel::util::text::printable;
use nexus_kernel::{BlobId, Command, Error, FileId, Ino, MetaRead, Metastore, Result, Table, Zone, block_on};
use nexus_zone::cluster::node::JoinedZone;
use nexus_zone::cluster::store::records::{DAMAGED, OBJECT_IDS, OBJECTS, ObjectIds, RECOVERY_TOKEN, SETTING, Setting};

use super::bucket::{self, Bucket, Claim};
use super::resources::Resources;
use super::zone_store::ZoneStore;
use super::{access, approval, history, verify};
use crate::config::{StoreLocation, parse_compression};
use crate::volume::backup::client::{check_nothing_missing, first_id_after};
use crate::volume::backup::listing::{BackupChoice, JudgedBackup, Listing};
use crate::volume::backup::manifest::{self, Manifest};
use crate::volume::backup::repository::{BackupRepository, is_damage, temporary_metastore};
use crate::volume::backup::retention::UNKNOWN_IDS;
use crate::volume::zones::backup::restore;
use crate::volume::zones::{RestoredZone, ZoneManager, share};

/// The most records in one commit or command.
const BATCH_RECORDS: usize = 256;
/// How many of the oldest objects, and of the newest, a restore decrypts.
const KEY_SAMPLES: usize = 32;

/// A store whose zone this node is no member of.
pub(crate) struct Archive {
    location: StoreLocation,
    bucket: Bucket,
    /// `None` if the claim has been lost.
    owner: Option<String>,
}

impl Archive {
    pub(super) fn open(resources: &Resources, location: StoreLocation) -> CodedResult<Archive> {
        let mut bucket = Bucket::connect(resources, &location, Claim::default(), None)?;
        match bucket.ownership.owner()? {
            Some(owner) if owner.starts_with(bucket::OWNER_PREFIX) => {
                Ok(Archive { location, bucket, owner: Some(owner) })
            }
            Some(_) => {
                Err(error!(InvalidInput, "it is the store of a volume").hint("`nexus-fuse restore` brings that back"))
            }
            None => {
                bucket.objects = bucket.unclaimed.clone();
                bucket.backups =
                    BackupRepository::new(bucket.objects.clone(), location.coding.is_plain(), &resources.scratch()?)?;
                match Listing::read(&bucket.backups)? {
                    Some(listing) if manifest::is_of_zone(&listing.header) => {
                        Ok(Archive { location, bucket, owner: None })
                    }
                    _ => Err(error!(NotFound, "no zone has its store there")),
                }
            }
        }
    }

    /// The backups that have not expired.
    pub(super) fn listing(&self) -> CodedResult<Listing> {
        match Listing::read(&self.bucket.backups) {
            Ok(Some(listing)) => Ok(listing),
            Err(error) if !is_damage(&error) || matches!(error, Error::UnknownVersion(_)) => Err(error.into()),
            _ => Err(error!(NotFound, "it has no backup that can be read")
                .hint("give --store-key with the zone's own key if the store is encrypted, and none otherwise")),
        }
    }

    /// The same, with their verdicts.
    pub(super) fn judge(&self) -> CodedResult<Vec<JudgedBackup>> {
        Ok(self.listing()?.judge(&self.bucket.backups)?)
    }

    /// Creates a zone from the newest backup, or the newest up to the time `at`, and mounts it at `dir`.
    pub(super) fn restore(&self, zones: &ZoneManager, at: Option<i64>, dir: FileId) -> CodedResult<RestoredZone> {
        let listing = self.listing()?;
        let number = listing.choose(at.map(|sec| BackupChoice::Until(sec.saturating_mul(1000).saturating_add(999))))?;
        let resources = &zones.deps.stores.resources;
        let image = temporary_metastore(&resources.scratch_file()?)?;
        let manifest = manifest::load(&self.bucket.backups, &listing, number, &image).map_err(|error| match error {
            error if is_damage(&error) => {
                error!(Damaged, "the backup cannot be read: {error}").hint("--at chooses an earlier one")
            }
            error => error.into(),
        })?;
        let writer = manifest.setting.writer;
        if let Some(old) = zones.joined().iter().find(|joined| joined.store_writer() == Some(writer)) {
            return Err(error!(Conflict, "this node is still a member of its zone {}", printable(old.name())).hint(
                "`nexus-fuse mount DIR --from URL` shows a backup; to restore one, leave or destroy that zone first",
            ));
        }
        if writer == zones.engine.writer() {
            return Err(error!(Conflict, "this volume has the store's writer id").hint("restore on another volume"));
        }
        let state = image.snapshot()?;
        let joined =
            restore::begin(zones, &restore::unused_name(zones, &manifest.name), &*state)?.ok_or(Error::Stale)?;
        let filled = self.fill(zones, &joined, &*state, &manifest).and_then(|kept_now| {
            if kept_now.choose(Some(BackupChoice::Number(number))).is_err() {
                return Err(error!(Conflict, "the zone was still running, and that backup has expired meanwhile")
                    .hint("the zone is fenced by now, so repeat the command"));
            }
            zones.drivers.attach(&joined)?;
            zones.lifecycle().mount(&joined, dir).map_err(|error| {
                CodedError::from(error)
                    .hint("the old zone is fenced by now, so repeat the command with another directory")
            })?;
            Ok(kept_now.newest() != listing.newest())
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

    /// Imports the files and their objects, and then fences the old zone. Returns the backups that it has left.
    fn fill(
        &self,
        zones: &ZoneManager,
        joined: &Arc<JoinedZone>,
        state: &dyn MetaRead,
        manifest: &Manifest,
    ) -> CodedResult<Listing> {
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
        let store = zones.deps.stores.of_zone(joined)?;
        history::restore_keep(&store, &self.listing()?.header)?;
        self.take_over(&store, &bucket)
    }

    /// Fences the store's owner with the claim of `bucket`. The zone then numbers its objects and backups above that
    /// owner's, and keeps them all. Returns those backups.
    fn take_over(&self, store: &ZoneStore, bucket: &Bucket) -> CodedResult<Listing> {
        let _no_maintenance = store.maintenance.lock();
        let (writer, _) = store.ids.start.origin();
        let own_next = store.read(|state| OBJECT_IDS.get(state))?.map_or(store.ids.start, |ids| ids.next);
        let first_id =
            first_id_after(&*bucket.client, &self.bucket.list()?, writer)?.max(own_next.origin().1 + UNKNOWN_IDS);
        let next = BlobId::in_store(writer, store.ids.start.store(), first_id);
        if !store.ids.contains(&next) {
            return Err(error!(LimitExceeded, "it has been taken over so often that its object ids are used up"));
        }
        store.update(&OBJECT_IDS, |_| Ok(ObjectIds { next, floor: next }))?;
        if !bucket.client.take_over_shared(self.owner.as_deref(), first_id)? {
            return Err(error!(Conflict, "another node has restored it meanwhile"));
        }
        reach("zone-store.fenced");
        let listing = self.listing()?;
        history::inherit(store, &*bucket.client, &listing, first_id)?;
        Ok(listing)
    }
}

/// Takes the store of a fenced zone back. Unless `force`d, it changes nothing if objects of the live files are gone.
pub(super) fn take_back(store: &ZoneStore, force: bool) -> CodedResult<()> {
    store.zone().confirm_quorum()?;
    access::check(store)?;
    let setting = store.setting()?;
    let approvals = approval::Approvals::load(&store.resources, &store.joined)?;
    let location = approvals.find(&setting.current).ok_or_else(access::not_approved)?;
    match store.access.problem(setting.current.generation) {
        Some(access::Problem::Fenced) => {}
        Some(problem) => return Err(problem.to_error().into()),
        None => return Err(error!(InvalidState, "no restore has taken its store")),
    }
    let archive = Archive::open(&store.resources, location.clone())?;
    if Manifest::of(&archive.listing()?.header)?.setting.writer != setting.writer {
        return Err(error!(Conflict, "{} belongs to an unrelated zone now", location.url));
    }
    if !force {
        check_nothing_missing(verify::list(store)?.missing.len())?;
    }
    // No member has this token until the end, so none deletes anything before the zone knows what to keep.
    let token = bucket::new_token()?;
    archive.take_over(store, &Bucket::connect(&store.resources, &location, Claim::of(&store.joined, &token), None)?)?;
    store.update(&RECOVERY_TOKEN, |_| Ok(token.clone()))?;
    Ok(access::check(store)?)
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
