//! Shows a volume's zones in its mounts.
//!
//! In the plain mount, each zone is a FUSE mount of its own, so that local files keep their fast path. Mounts with a
//! mount table cross into zones by themselves, and only need their cached mount points invalidated.

mod addresses;
mod audit;
mod changes;
mod kept;
mod listen;
mod nested;
mod nested_members;
mod offline;
mod repair;
mod requests;
mod status;
pub(crate) mod store;
mod survey;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus::Volume;
use nexus::zones::{JoinedZone, Watcher};
use nexus_control::UnjoinedZone;
use nexus_errors::{CodedResult, Context};
use nexus_kernel::util::cold::ColdCollect;
use nexus_kernel::vfs::PinnedDir;
use nexus_kernel::{FileId, Ino, ZoneIndex};
use parking_lot::{Condvar, Mutex};

use self::survey::Place;
use crate::front_end::{LinuxMount, Mounts};
use crate::gate;

/// The interval between attempts to recover interrupted shares and to repair content.
const REPAIR_INTERVAL: Duration = Duration::from_secs(10);

/// The zones that have a mount of their own, by mount point.
type MountsByPath = BTreeMap<PathBuf, (ZoneIndex, Box<dyn LinuxMount>)>;

/// The zones in a daemon's mounts.
pub struct Zones {
    volume: Arc<Volume>,
    mounts: Arc<dyn Mounts>,
    /// The mount points that mount tables have been told of, and the zone that each shows.
    crossings: Mutex<BTreeMap<FileId, Option<ZoneIndex>>>,
    /// The same as `crossings`, for the whole tree that clients see.
    exported: Mutex<BTreeMap<FileId, Option<ZoneIndex>>>,
    /// The mount points of `mounted`.
    pins: Mutex<Vec<PinnedDir>>,
    /// Why the last attempt to mount a zone failed, by directory.
    failed: Mutex<BTreeMap<PathBuf, String>>,
    /// Why this node does not listen for other members.
    listen_error: Mutex<Option<String>>,
    /// The address that this node is bound to, if it advertises whichever the machine has.
    wildcard: Mutex<Option<SocketAddr>>,
    mounted: Mutex<MountsByPath>,
    /// Unjoined zones for which the log already says how to join.
    logged: Mutex<BTreeSet<UnjoinedZone>>,
    /// Zones that other members have destroyed, and when this node learned of it.
    ended: Mutex<BTreeMap<[u8; 16], Instant>>,
    /// Held during a refresh. One that acted on an older survey would undo the work of a later one.
    refreshing: Mutex<()>,
    stale: Mutex<RefreshState>,
    changed: Condvar,
}

/// Where this node listens for the other members of its zones.
pub struct ZoneAddress {
    /// The address to bind.
    pub listen: SocketAddr,
    /// The addresses to tell the others, if not the machine's own.
    pub advertised: Vec<String>,
}

#[derive(Default)]
struct RefreshState {
    is_stale: bool,
    suspended: bool,
    stopping: bool,
}

/// Triggers a refresh when another node mounts or unmounts a zone.
struct RefreshTrigger(std::sync::Weak<Zones>);

impl Watcher for RefreshTrigger {
    fn changed(&self, _index: ZoneIndex, _inodes: &[Ino]) {}

    fn mounts_changed(&self) {
        if let Some(mounts) = self.0.upgrade() {
            mounts.stale.lock().is_stale = true;
            mounts.changed.notify_all();
        }
    }
}

impl Zones {
    /// Mounts no zone yet.
    pub fn new(volume: Arc<Volume>, mounts: Arc<dyn Mounts>) -> Arc<Zones> {
        let zones = Arc::new(Zones {
            volume: volume.clone(),
            mounts,
            crossings: Mutex::default(),
            exported: Mutex::default(),
            pins: Mutex::default(),
            failed: Mutex::default(),
            listen_error: Mutex::default(),
            wildcard: Mutex::default(),
            mounted: Mutex::default(),
            logged: Mutex::default(),
            ended: Mutex::default(),
            refreshing: Mutex::default(),
            stale: Mutex::default(),
            changed: Condvar::new(),
        });
        volume.zone_manager().set_watcher(Arc::new(RefreshTrigger(Arc::downgrade(&zones))));
        zones
    }

    /// Listens on the given or the saved address, mounts the zones, and starts the maintenance thread.
    pub fn begin(self: &Arc<Zones>, address: Option<ZoneAddress>) -> CodedResult<()> {
        // Zones are mounted even if this fails, so that their files can be read.
        let listening = self.start_listening(address);
        self.maintain().and(listening)
    }

    /// Listens on an address and advertises others, or else does so as last time.
    pub fn start_listening(&self, address: Option<ZoneAddress>) -> CodedResult<()> {
        // Reuse the saved address, because that is where the other members expect this node.
        let address = if address.is_some() { Ok(address) } else { self.saved_address() };
        let listening = match address {
            Ok(Some(address)) => self.listen(address.listen, address.advertised),
            other => other.map(drop),
        };
        *self.listen_error.lock() = listening.clone().err().map(|error| error.to_string());
        listening.map_err(|error| error.reword(|error| format!("{error}; other nodes can't reach this one")))
    }

    /// Mounts the zones, and starts the maintenance thread.
    pub fn maintain(self: &Arc<Zones>) -> CodedResult<()> {
        self.volume.zone_manager().sharing().recover_interrupted();
        self.refresh();
        let mounts = Arc::downgrade(self);
        let mut next_repair = Instant::now() + REPAIR_INTERVAL;
        let mut next_damage_check = Instant::now();
        let spawned = std::thread::Builder::new().name("zone-mounts".into()).spawn(move || {
            while let Some(mounts) = mounts.upgrade() {
                let mut stale = mounts.stale.lock();
                if !stale.is_stale && !stale.stopping {
                    mounts.changed.wait_for(&mut stale, Duration::from_secs(1));
                }
                if stale.stopping {
                    return;
                }
                let is_stale = std::mem::take(&mut stale.is_stale);
                let suspended = stale.suspended;
                drop(stale);
                let Some(_no_restart) = gate::enter() else { return };
                if Instant::now() >= next_damage_check
                    && !mounts.volume.zone_manager().content_repair().damaged_ranges()
                {
                    next_damage_check = Instant::now() + REPAIR_INTERVAL;
                }
                if Instant::now() >= next_repair {
                    mounts.volume.zone_manager().sharing().recover_interrupted();
                    mounts.volume.zone_manager().content_repair().missing_blobs();
                    mounts.follow_own_addresses();
                    next_repair = Instant::now() + REPAIR_INTERVAL;
                }
                if !suspended && (is_stale || mounts.has_dead()) {
                    mounts.refresh();
                }
                mounts.end_zones();
            }
        });
        spawned.map(drop).context("cannot start the zone maintenance thread")
    }

    /// Mounts the zones that are missing, and unmounts those that no longer belong.
    pub fn refresh(&self) {
        let _exclusive = self.refreshing.lock();
        let places = self.survey();
        let elsewhere: BTreeSet<UnjoinedZone> = self.not_joined(&places).into_iter().cold_collect();
        let mut lost = self.update_crossings(&places);
        self.update_exported();
        let placed: BTreeSet<ZoneIndex> = places.iter().filter_map(|place| place.joined).cold_collect();
        let nested = || places.iter().filter(|place| place.is_nested && place.joined.is_some());
        *self.pins.lock() = nested().map(|place| self.mounts.exports().attached().pin(place.node)).collect();
        let wanted = nested().filter_map(|place| Some((place.path.clone(), place.joined?)));
        let wanted: Vec<(PathBuf, ZoneIndex)> = wanted.collect();
        let mut logged = self.logged.lock();
        for zone in elsewhere.difference(&logged) {
            tracing::info!("{}", zone.advice());
        }
        *logged = elsewhere;
        drop(logged);
        // If another member has renamed a parent directory, a lookup makes Linux move the mount.
        for (path, _) in &wanted {
            // Unlike stat(2), this sends no request to the zone's own mount, which would wake it.
            let _ = path.read_link();
        }
        let mut mounted = self.nested_mounts();
        let keep: BTreeSet<_> = wanted.iter().cloned().cold_collect();
        let gone: Vec<PathBuf> = mounted
            .iter()
            .filter(|(path, (index, mount))| !keep.contains(&((*path).clone(), *index)) || !mount.is_served())
            .map(|(path, _)| path.clone())
            .collect();
        // Mounts further down are removed too, and mounted again if they are still wanted.
        let below = |path: &PathBuf| gone.iter().any(|gone| path.starts_with(gone));
        let gone: Vec<PathBuf> = mounted.keys().filter(|path| below(path)).cloned().collect();
        for path in gone.into_iter().rev() {
            lost.extend(mounted.remove(&path).map(|(index, _)| index));
        }
        self.failed.lock().retain(|failed, _| wanted.iter().any(|(path, _)| path == failed));
        lost.retain(|index| !placed.contains(index));
        for (path, index) in wanted {
            self.mount_nested(&mut mounted, path, index);
        }
        drop(mounted);
        for joined in self.volume.zone_manager().running_node().iter().flat_map(|node| node.zones()) {
            if placed.contains(&joined.index()) {
                self.untrash(&joined);
            }
        }
        lost.into_iter().for_each(|index| self.trash_if_unmounted(index));
    }

    /// Invalidates the mount points that have changed in mount tables. Returns the zones that have lost one.
    fn update_crossings(&self, places: &[Place]) -> BTreeSet<ZoneIndex> {
        let new = places.iter().filter(|place| !place.is_nested).map(|place| (place.node, place.joined));
        let new: BTreeMap<_, _> = new.cold_collect();
        let mut old = self.crossings.lock();
        let changed: BTreeSet<_> =
            old.keys().chain(new.keys()).filter(|dir| old.get(dir) != new.get(dir)).cold_collect();
        changed.iter().for_each(|dir| self.mounts.invalidate_mount_point(**dir));
        let lost = changed.into_iter().filter_map(|dir| *old.get(dir)?).collect();
        *old = new;
        lost
    }

    fn update_exported(&self) {
        let mut old = self.exported.lock();
        let new = self.survey_from_root().into_iter().map(|place| (place.node, place.joined)).collect();
        if *old != new {
            *old = new;
            self.mounts.exports().invalidate_sessions();
        }
    }

    fn joined_at(&self, index: ZoneIndex) -> Option<Arc<JoinedZone>> {
        self.volume.zone_manager().running_node()?.zones().into_iter().find(|joined| joined.index() == index)
    }

    /// Takes a zone out of the trash once a member of a parent zone has mounted it again.
    fn untrash(&self, joined: &Arc<JoinedZone>) {
        let lifecycle = self.volume.zone_manager().lifecycle();
        if lifecycle.trashed_since(joined).is_some()
            && let Err(error) = lifecycle.untrash(joined)
        {
            tracing::warn!("{error}");
        }
    }

    /// Moves a zone to the trash once a member of a parent zone has removed its last mount point, so that it can still
    /// be found.
    fn trash_if_unmounted(&self, index: ZoneIndex) {
        let Some(joined) = self.joined_at(index) else { return };
        if self.stale.lock().suspended
            || !matches!(self.volume.zone_manager().lifecycle().is_mounted(&joined), Ok(false))
        {
            return;
        }
        match self.volume.zone_manager().lifecycle().trash(&joined) {
            Ok(()) => tracing::info!("zone {} is no longer mounted anywhere: moved it to the trash", joined.name()),
            Err(error) => tracing::warn!("{error}"),
        }
    }

    /// Stops the maintenance thread.
    pub fn stop(&self) {
        self.stale.lock().stopping = true;
        self.changed.notify_all();
    }
}
