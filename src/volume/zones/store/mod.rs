//! A zone's own store. docs/internals/zone-store.md explains the design.
//!
//! | Module | Job |
//! |---|---|
//! | `registry`, `resources`, `zone_store` | The state of the node and of each zone |
//! | `approval`, `bucket`, `access` | Which stores this node may use, and its connections to them |
//! | `backlog`, `upload`, `own_content`, `reader` | The write path and the read path |
//! | `backup`, `history`, `restore`, `collect`, `verify`, `migration` | The maintainer's jobs |
//! | `tasks`, `status` | When those run, and how they fare |

mod access;
mod approval;
mod backlog;
mod backup;
mod bucket;
mod collect;
mod history;
mod migration;
mod own_content;
mod reader;
mod registry;
mod resources;
mod restore;
pub(super) mod scrub;
mod status;
mod tasks;
mod upload;
mod verify;
mod zone_store;

use std::collections::BTreeSet;
use std::sync::Arc;

use nexus_drivers::object_store::Predecessor;
use nexus_errors::{CodedError, CodedResult, error};
use nexus_kernel::model::FileKind;
use nexus_kernel::query::history::read;
use nexus_kernel::util::text::printable;
use nexus_kernel::{BlobId, FileId, Ino, ReadSet, Zone, block_on};
use nexus_zone::cluster::node::JoinedZone;
use nexus_zone::cluster::store::records::{Generation, HORIZON, SETTING, Setting};

use self::bucket::{Bucket, Claim};
use self::zone_store::ZoneStore;
use crate::config::{StoreLocation, StoreUrl};
use crate::error::{Error, Result};
use crate::volume::backup::listing::JudgedBackup;
use crate::volume::backup::policy::KeepPolicy;
use crate::volume::stores::StoreList;
use crate::volume::zones::{KEEP_TIME, RestoredZone, ZoneManager, refused};

pub use self::approval::StoreApproval;
pub(in crate::volume) use self::registry::Registry;
pub(super) use self::resources::VolumeParts;
pub use self::status::ZoneStoreStatus;

/// The claim also names the zone, so this can be the same for all. Two attempts to set one store then agree.
const FIRST_TOKEN: &str = "first";

/// A store that a zone is to get.
#[derive(Clone, Debug)]
pub struct NewZoneStore {
    pub location: StoreLocation,
    /// Whether it relies on conditional writes.
    pub fencing: bool,
}

/// Whether a zone has a store with a backup in it.
pub(super) fn backs_itself_up(joined: &JoinedZone) -> bool {
    joined.store_writer().is_some() && matches!(read(&**joined.zone(), |state| HORIZON.get(state)), Ok(Some(_)))
}

/// Operations on the stores of zones; see [`ZoneManager::stores`].
pub struct ZoneStores<'a> {
    pub(super) zones: &'a ZoneManager,
}

impl ZoneStores<'_> {
    /// Fails unless a new zone could have this store.
    pub fn check_new(&self, store: &NewZoneStore) -> Result<()> {
        self.connect_new(store, Claim::default()).map(drop).map_err(in_store(&store.location))
    }

    /// Gives a zone a store, or begins its move to another.
    pub fn set(&self, joined: &Arc<JoinedZone>, store: &NewZoneStore) -> Result<()> {
        self.zones.engine.check_writable()?;
        self.switch_to(joined, store).map_err(|error| refused(joined, error))
    }

    /// Sets which earlier backups are kept.
    pub fn set_keep_policy(&self, joined: &Arc<JoinedZone>, policy: &KeepPolicy) -> Result<()> {
        self.with_store(joined, |store| Ok(history::set_keep(store, Some(policy))?))
    }

    /// Lets this node use a zone's store with its own credentials.
    pub fn approve(&self, joined: &Arc<JoinedZone>, approval: &StoreApproval) -> Result<()> {
        self.with_store(joined, |store| {
            approval::approve(store, approval, &self.volume_stores()?)?;
            store.access.reset();
            Ok(access::check(store)?)
        })
    }

    /// Makes this node work through the other members.
    pub fn revoke(&self, joined: &Arc<JoinedZone>) -> Result<()> {
        self.with_store(joined, |store| {
            approval::Approvals::load(&store.resources, joined)?.clear()?;
            store.access.reset();
            Ok(access::check(store)?)
        })
    }

    /// Returns `None` if the zone has no store, or this node is a witness.
    pub fn status(&self, joined: &Arc<JoinedZone>) -> Result<Option<ZoneStoreStatus>> {
        if joined.store_writer().is_none() || joined.is_witness() {
            return Ok(None);
        }
        let status = self.registry().of_zone(joined).and_then(|store| status::status(&store));
        status.map(Some).map_err(|error| refused(joined, error.into()))
    }

    /// The stores that this node has approved for its open zones.
    pub fn approved(&self) -> Vec<StoreLocation> {
        let mut locations = Vec::new();
        for joined in self.zones.joined() {
            match approval::Approvals::load(&self.registry().resources, &joined) {
                Ok(approvals) => locations.extend(approvals.locations().cloned()),
                Err(error) => tracing::warn!("cannot read the approved stores of zone {}: {error}", joined.name()),
            }
        }
        locations
    }

    /// The Unix times of the backups in a zone's store, oldest first.
    pub fn backups(&self, location: &StoreLocation) -> Result<Vec<i64>> {
        let listing = self.archive(location).and_then(|archive| archive.listing()).map_err(in_store(location))?;
        Ok(listing.backups.iter().map(|backup| backup.time().sec).collect())
    }

    /// Lists the same backups with their verdicts.
    pub fn judge_backups(&self, location: &StoreLocation) -> Result<Vec<JudgedBackup>> {
        self.archive(location).and_then(|archive| archive.judge()).map_err(in_store(location))
    }

    /// Creates a new zone from the newest backup, or the newest up to the Unix time `at`, and mounts it at the empty
    /// directory `dir`. This fences the old zone.
    pub fn restore(&self, location: &StoreLocation, at: Option<i64>, dir: FileId) -> Result<RestoredZone> {
        self.zones.engine.check_writable()?;
        self.zones.snapshot_checks().check_live(dir)?;
        // The mount comes after the fence, which disturbs the old zone.
        let failed = |error| self.zones.engine.error("restore a zone of", error);
        let inode = self.zones.engine.fs.getattr(dir).map_err(failed)?.inode;
        if inode.kind != FileKind::Directory || inode.size > 0 || dir.ino() == Ino::ROOT {
            return Err(Error::refused("zone restore", error!(InvalidInput, "the zone needs an empty directory")));
        }
        if let Some(target) = self.zones.engine.fs.mounted_at(dir).map_err(failed)? {
            let problem = error!(Busy, "the directory is a mount point of zone {}", printable(&target.name))
                .hint("free it with `nexus-fuse zone unmount DIR`, or give another one");
            return Err(Error::refused("zone restore", problem));
        }
        let enclosing = self.zones.engine.fs.router().zone(dir.zone()).map_err(failed)?;
        if enclosing.may_go_offline() {
            return Err(Error::refused(
                "zone restore",
                error!(InvalidInput, "an eventual zone cannot contain other zones"),
            ));
        }
        enclosing.confirm_quorum().map_err(failed)?;
        // The new zone is unfinished for a while, and must not be taken for an interrupted share.
        let _sharing = self.zones.share_lock.lock();
        self.archive(location).and_then(|archive| archive.restore(self.zones, at, dir)).map_err(in_store(location))
    }

    /// Takes a zone's store back from a restored or recovered copy.
    pub fn claim(&self, joined: &Arc<JoinedZone>, force: bool) -> Result<()> {
        self.with_store(joined, |store| restore::take_back(store, force))
    }

    /// Gives up what the zones keep for the previous owners of their stores.
    pub fn end_takeovers(&self) -> Result<()> {
        for store in self.registry().all() {
            history::end_takeover(&store).map_err(|error| refused(&store.joined, error.into()))?;
        }
        Ok(())
    }

    /// Keeps the members that a recovered zone has left behind from changing its store.
    pub(super) fn fence_lost_members(&self, joined: &Arc<JoinedZone>) -> Result<()> {
        if joined.store_writer().is_none() {
            return Ok(());
        }
        self.with_store(joined, |store| Ok(access::check(store)?))
    }

    /// Whether a zone has a store that this node cannot write to at present.
    pub fn is_out_of_reach(&self, joined: &Arc<JoinedZone>) -> bool {
        joined.store_writer().is_some()
            && self.registry().of_zone(joined).and_then(|store| access::is_usable(&store)) != Ok(true)
    }

    fn registry(&self) -> &Registry {
        &self.zones.deps.stores
    }

    fn with_store(&self, joined: &Arc<JoinedZone>, work: impl FnOnce(&ZoneStore) -> CodedResult<()>) -> Result<()> {
        let run = || {
            check_has_files(joined)?;
            joined.zone().try_read_barrier(ReadSet::Anything)?;
            if joined.store_writer().is_none() {
                return Err(error!(InvalidState, "it has no store").hint("`nexus-fuse zone store ZONE URL` sets one"));
            }
            work(&*self.registry().of_zone(joined)?)
        };
        run().map_err(|error| refused(joined, error))
    }

    fn archive(&self, location: &StoreLocation) -> CodedResult<restore::Archive> {
        restore::Archive::open(&self.registry().resources, self.complete(location)?)
    }

    /// Adds the key's fingerprint, and the endpoint that the daemon would use: other members have other defaults.
    fn complete(&self, location: &StoreLocation) -> CodedResult<StoreLocation> {
        let mut location = location.clone().with_key_fingerprint()?;
        if location.endpoint.is_none() && location.credentials.is_none() {
            location.endpoint = approval::configured_endpoint(&self.registry().resources, &location.url);
        }
        Ok(location)
    }

    fn volume_stores(&self) -> CodedResult<Vec<StoreLocation>> {
        let engine = &self.zones.engine;
        let added = StoreList::load(engine.path())?;
        Ok(added.stores().iter().map(|store| store.place.clone()).chain(engine.dir.identity().cloud.clone()).collect())
    }

    /// Connects to a store that must be empty, and accept changes.
    fn connect_new(&self, store: &NewZoneStore, claim: Claim) -> CodedResult<Bucket> {
        let location = self.complete(&store.location)?;
        if location.url.is_volatile() {
            return Err(error!(InvalidInput, "a store in memory would lose the zone's files")
                .hint("give a bucket or a directory"));
        }
        #[cfg(feature = "cloud")]
        crate::volume::stores::cloud::prepare_directory(&location, self.zones.engine.path())?;
        let bucket = Bucket::connect(&self.registry().resources, &location, claim, Some(store.fencing))?;
        match bucket.ownership.owner()? {
            None => {}
            // An earlier attempt was interrupted.
            Some(owner)
                if owner == bucket.claim.owner() && block_on(bucket.objects.list(BlobId::NONE, 1))?.is_empty() => {}
            Some(owner) if owner.starts_with(bucket::OWNER_PREFIX) => {
                return Err(error!(AlreadyExists, "a zone has its content in {}", location.url)
                    .hint("choose a separate prefix, or bring that zone back with `nexus-fuse zone restore URL DIR`"));
            }
            Some(_) => {
                return Err(error!(AlreadyExists, "a volume has its content in {}", location.url)
                    .hint("choose a separate prefix"));
            }
        }
        // Users delete a store that they no longer need, with all that is below it.
        for other in self.approved() {
            if other.endpoint == location.endpoint && other.url != location.url && other.url.overlaps(&location.url) {
                return Err(error!(Conflict, "it and the store {} must not contain each other", other.url)
                    .hint("choose a separate prefix"));
            }
        }
        bucket.ownership.try_changes()?;
        Ok(bucket)
    }

    fn switch_to(&self, joined: &Arc<JoinedZone>, new: &NewZoneStore) -> CodedResult<()> {
        check_has_files(joined)?;
        let zone = joined.zone();
        zone.read_barrier(ReadSet::Anything)?;
        let location = self.complete(&new.location)?;
        let old = read(&**zone, |state| SETTING.get(state))?;
        let setting = match &old {
            Some(old) if old.current == approval::address_of(&location, old.current.generation) => return Ok(()),
            Some(old) => next_setting(old, &location)?,
            None => Setting {
                writer: self.unused_writer(joined)?,
                current: approval::address_of(&location, Generation(1)),
                earlier: Vec::new(),
                keep_s: KEEP_TIME.as_secs(),
                token: FIRST_TOKEN.to_owned(),
                revoked_tokens: Vec::new(),
            },
        };
        let bucket = self.connect_new(new, Claim::of(joined, &setting.token))?;

        if !bucket.ownership.take(Predecessor::Nobody)? {
            return Err(error!(Conflict, "{} was claimed by somebody else meanwhile", location.url));
        }
        approval::Approvals::load(&self.registry().resources, joined)?.add(setting.current.generation, location)?;
        zone.propose(&SETTING.swap(old.as_ref(), &setting)?).map_err(|error| match error {
            nexus_kernel::Error::Conflict => error!(Conflict, "another member has changed its store meanwhile"),
            error => error.into(),
        })?;
        let store = self.registry().of_zone(joined)?;
        if old.is_none() {
            history::set_keep(&store, None)?;
        }
        access::check(&store)?;
        // New writes go through the volume's own store until the first backup, so a small zone makes that at once.
        if old.is_none() && store.pending()?.values().sum::<u64>() <= upload::object_bytes() {
            tasks::maintain(&store);
            self.registry().end_volume_backups(&store)?;
        }
        Ok(())
    }

    /// A random writer id that no member and no other store on this node has.
    fn unused_writer(&self, joined: &JoinedZone) -> CodedResult<u32> {
        let members = joined.zone().group().status().membership.members;
        let mut used: BTreeSet<u32> = members.values().map(|member| member.writer).chain([0]).collect();
        used.extend(self.zones.joined().iter().filter_map(|zone| zone.store_writer()));
        loop {
            let (writer, _) = BlobId(bucket::random()?).origin();
            if !used.contains(&writer) {
                return Ok(writer);
            }
        }
    }
}

/// The setting of a zone that moves to `location`.
fn next_setting(old: &Setting, location: &StoreLocation) -> CodedResult<Setting> {
    // The user deletes the earlier store afterwards.
    for address in old.addresses().filter(|address| address.endpoint == location.endpoint) {
        if address.url.parse().is_ok_and(|url: StoreUrl| url.overlaps(&location.url)) {
            return Err(error!(Conflict, "{} overlaps its store {}", location.url, printable(&address.url))
                .hint("choose a separate prefix, also for another compression or key"));
        }
    }
    let next = old.current.generation.0.checked_add(1);
    let generation =
        Generation(next.ok_or_else(|| error!(LimitExceeded, "it has had {} stores, which is the limit", u8::MAX))?);
    Ok(Setting {
        current: approval::address_of(location, generation),
        earlier: old.addresses().cloned().collect(),
        ..old.clone()
    })
}

fn check_has_files(joined: &JoinedZone) -> CodedResult<()> {
    if joined.is_witness() {
        return Err(error!(InvalidState, "this node is only a witness").hint("run this on a member that has its files"));
    }
    Ok(())
}

fn in_store(location: &StoreLocation) -> impl FnOnce(CodedError) -> Error {
    move |error| Error::refused(format!("store {}", location.url), error)
}
