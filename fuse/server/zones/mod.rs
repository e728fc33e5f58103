//! Shows a volume's zones in its mounts.
//!
//! In the plain mount, each zone is a FUSE mount of its own, so that local files keep their fast path. Mounts with a
//! mount table cross into zones by themselves, and only need their cached mount points invalidated.

mod audit;
mod changes;
mod listen;
mod offline;
mod requests;
mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus::Volume;
use nexus::zones::{JoinedZone, Watcher, ZoneId};
use nexus_kernel::model::MountTarget;
use nexus_kernel::vfs::PinnedDir;
use nexus_kernel::{FileId, Ino, ZoneIndex};
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::exports::Location;
use crate::front_end::{LinuxMount, Mounts, Unmount};
use crate::{gate, mountinfo};
use nexus_control::UnjoinedZone;

/// Maximum nesting depth of mounted zones.
const MAX_DEPTH: usize = 32;

/// The interval between attempts to recover interrupted shares and to repair content.
const REPAIR_INTERVAL: Duration = Duration::from_secs(10);

/// The zones that have a mount of their own, by mount point.
type NestedMounts = BTreeMap<PathBuf, (ZoneIndex, Box<dyn LinuxMount>)>;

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
    mounted: Mutex<NestedMounts>,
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

/// A mount point of a zone.
struct Place {
    path: PathBuf,
    /// The directory that the zone covers.
    node: FileId,
    target: MountTarget,
    /// The zone's local index, if this node has joined it.
    joined: Option<ZoneIndex>,
    /// Whether `path` is in the plain mount, where the zone needs a mount of its own.
    is_nested: bool,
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
    pub fn begin(self: &Arc<Zones>, address: Option<ZoneAddress>) -> Result<(), String> {
        // Zones are mounted even if this fails, so that their files can be read.
        let listening = self.start_listening(address);
        self.maintain().and(listening)
    }

    /// Listens on an address and advertises others, or else does so as last time.
    pub fn start_listening(&self, address: Option<ZoneAddress>) -> Result<(), String> {
        // Reuse the saved address, because that is where the other members expect this node.
        let address = address.or_else(|| self.saved_address());
        let listening = address.map_or(Ok(()), |address| self.listen(address.listen, address.advertised));
        *self.listen_error.lock() = listening.clone().err();
        listening.map_err(|problem| format!("{problem}; other nodes can't reach this one"))
    }

    /// Mounts the zones, and starts the maintenance thread.
    pub fn maintain(self: &Arc<Zones>) -> Result<(), String> {
        self.volume.zone_manager().sharing().recover_interrupted();
        self.refresh();
        let mounts = Arc::downgrade(self);
        let (mut next_repair, mut next_damage_check) = (Instant::now() + REPAIR_INTERVAL, Instant::now());
        let spawned = std::thread::Builder::new().name("zone-mounts".into()).spawn(move || {
            while let Some(mounts) = mounts.upgrade() {
                let mut stale = mounts.stale.lock();
                if !stale.is_stale && !stale.stopping {
                    mounts.changed.wait_for(&mut stale, Duration::from_secs(1));
                }
                if stale.stopping {
                    return;
                }
                let (is_stale, suspended) = (std::mem::take(&mut stale.is_stale), stale.suspended);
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
                    next_repair = Instant::now() + REPAIR_INTERVAL;
                }
                if !suspended && (is_stale || mounts.has_dead()) {
                    mounts.refresh();
                }
                mounts.end_zones();
            }
        });
        spawned.map(drop).map_err(|error| format!("cannot start the zone maintenance thread: {error}"))
    }

    /// Collects something of each nested mount, after following the renames of their mount points.
    pub fn of_nested<T>(&self, get: impl Fn(ZoneIndex, &dyn LinuxMount) -> Option<T>) -> Vec<T> {
        self.nested_mounts().values().filter_map(|(index, mount)| get(*index, &**mount)).collect()
    }

    /// Collects something of each nested mount of one zone. It does not read Linux's mount table.
    pub fn of_mounts_of<T>(&self, zone: ZoneIndex, get: impl Fn(&dyn LinuxMount) -> Option<T>) -> Vec<T> {
        self.mounted
            .lock()
            .values()
            .filter(|(index, _)| *index == zone)
            .filter_map(|(_, mount)| get(&**mount))
            .collect()
    }

    /// The plain mount, if it can have a nested mount of this zone.
    pub fn plain_for(&self, zone: ZoneIndex) -> Option<Location> {
        self.plain().filter(|_| self.joined_at(zone).is_some())
    }

    /// Adds a nested mount of the previous daemon.
    pub fn adopt(&self, zone: ZoneIndex, mount: Box<dyn LinuxMount>) {
        self.mounted.lock().insert(mount.target().to_owned(), (zone, mount));
    }

    /// The mounts that can show zones. A plain mount of a subdirectory cannot.
    fn locations(&self) -> Vec<Location> {
        let all = self.mounts.locations().into_iter();
        all.filter(|location| !location.is_plain || location.subdir.as_os_str().is_empty()).collect()
    }

    fn plain(&self) -> Option<Location> {
        self.locations().into_iter().find(|location| location.is_plain)
    }

    /// The mount points of zones in all mounts, outer ones first.
    fn survey(&self) -> Vec<Place> {
        self.survey_in(&self.locations())
    }

    /// The mount points of zones, as paths from the volume's root.
    fn survey_from_root(&self) -> Vec<Place> {
        self.survey_in(&[self.mounts.exports().root_location()])
    }

    fn survey_in(&self, locations: &[Location]) -> Vec<Place> {
        let mut found = Vec::new();
        let node = self.volume.zone_manager().running_node();
        let mut pending = vec![(PathBuf::new(), ZoneIndex(0), vec![ZoneIndex(0)])];
        while let Some((base, index, above)) = pending.pop() {
            let mounts = self.volume.fs().zone_mounts(index).unwrap_or_else(|error| {
                tracing::warn!("cannot list the mount points in zone {index}: {error}");
                Vec::new()
            });
            for place in mounts {
                let names = place.path.iter().map(|name| OsStr::from_bytes(name));
                let path = names.fold(base.clone(), |path, name| path.join(name));
                let joined = node.as_ref().and_then(|node| node.zone(ZoneId(place.target.zone)));
                // A witness has no files to show.
                let joined = joined.filter(|joined| !joined.is_witness()).map(|joined| joined.index());
                found.extend(locations.iter().filter_map(|location| {
                    let (path, target) = (location.show(&path)?, place.target.clone());
                    Some(Place { path, node: place.node, target, joined, is_nested: location.is_plain })
                }));
                // Do not descend into a zone that is mounted inside itself.
                if let Some(joined) = joined
                    && !above.contains(&joined)
                    && above.len() <= MAX_DEPTH
                {
                    let above = above.iter().copied().chain([joined]).collect();
                    pending.push((path, joined, above));
                }
            }
        }
        found.sort_by(|one, other| one.path.cmp(&other.path));
        found
    }

    /// Zones that have a mount point in the volume, but that this node has not joined.
    pub fn elsewhere(&self) -> Vec<UnjoinedZone> {
        self.not_joined(&self.survey())
    }

    fn not_joined(&self, places: &[Place]) -> Vec<UnjoinedZone> {
        let mut known: Vec<ZoneId> =
            self.volume.zone_manager().failed().into_iter().filter_map(|zone| zone.id).collect();
        // This includes the zones that this node is a witness of.
        known.extend(
            self.volume.zone_manager().running_node().iter().flat_map(|node| node.zones()).map(|joined| joined.id()),
        );
        let not_joined = places.iter().filter(|place| place.joined.is_none());
        let unknown = not_joined.filter(|place| !known.contains(&ZoneId(place.target.zone)));
        let view = |place: &Place| UnjoinedZone {
            path: status::lossy(&place.path),
            name: place.target.name.clone(),
            id: ZoneId(place.target.zone).to_string(),
            addresses: place.target.addresses.clone(),
        };
        unknown.map(view).collect()
    }

    /// Locks the nested mounts, after updating the paths of those that a rename has moved.
    fn nested_mounts(&self) -> MutexGuard<'_, NestedMounts> {
        let mut mounted = self.mounted.lock();
        if !mounted.is_empty()
            && let Some(plain) = self.plain()
            && let Ok(table) = mountinfo::mounts()
        {
            let all = mounted.iter_mut();
            let moved = all.filter_map(|(path, (_, mount))| mount.follow(&table, &plain.target).then(|| path.clone()));
            let moved: Vec<PathBuf> = moved.collect();
            let moved: Vec<_> = moved.iter().filter_map(|path| mounted.remove(path)).collect();
            mounted.extend(moved.into_iter().map(|(index, mount)| (mount.target().to_owned(), (index, mount))));
        }
        mounted
    }

    fn has_dead(&self) -> bool {
        self.mounted.lock().values().any(|(_, mount)| mount.is_dead())
    }

    /// Mounts the zones that are missing, and unmounts those that no longer belong.
    pub fn refresh(&self) {
        let _exclusive = self.refreshing.lock();
        let places = self.survey();
        let elsewhere: BTreeSet<UnjoinedZone> = self.not_joined(&places).into_iter().collect();
        let mut lost = self.update_crossings(&places);
        self.update_exported();
        let placed: BTreeSet<ZoneIndex> = places.iter().filter_map(|place| place.joined).collect();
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
        wanted.iter().for_each(|(path, _)| drop(path.symlink_metadata()));
        let mut mounted = self.nested_mounts();
        let keep: BTreeSet<_> = wanted.iter().cloned().collect();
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
        placed.into_iter().for_each(|index| self.untrash(index));
        lost.into_iter().for_each(|index| self.trash_if_unmounted(index));
    }

    /// Invalidates the mount points that have changed in mount tables. Returns the zones that have lost one.
    fn update_crossings(&self, places: &[Place]) -> BTreeSet<ZoneIndex> {
        let new = places.iter().filter(|place| !place.is_nested).map(|place| (place.node, place.joined));
        let (new, mut old): (BTreeMap<_, _>, _) = (new.collect(), self.crossings.lock());
        let changed: BTreeSet<_> = old.keys().chain(new.keys()).filter(|dir| old.get(dir) != new.get(dir)).collect();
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
    fn untrash(&self, index: ZoneIndex) {
        let trashed = self
            .joined_at(index)
            .filter(|joined| self.volume.zone_manager().lifecycle().trashed_since(joined).is_some());
        if let Some(Err(error)) = trashed.map(|joined| self.volume.zone_manager().lifecycle().untrash(&joined)) {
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

    fn mount_nested(&self, mounted: &mut NestedMounts, path: PathBuf, index: ZoneIndex) {
        let Some(plain) = self.plain().filter(|_| !mounted.contains_key(&path)) else { return };
        match self.mounts.mount_zone(&path, plain.fs, index).map_err(|error| error.to_string()) {
            Ok(mount) => {
                tracing::info!("zone {index} is mounted at {}", path.display());
                self.failed.lock().remove(&path);
                mounted.insert(path, (index, mount));
            }
            Err(why) => {
                tracing::warn!("cannot mount zone {index}: {why}");
                self.failed.lock().insert(path, why);
            }
        }
    }

    /// Fails if no mount can show zones.
    fn check_mountable(&self) -> Result<(), String> {
        let problem = "zones can't be mounted in a mount with subdir=: mount the volume without that option";
        if self.locations().is_empty() { Err(problem.to_owned()) } else { Ok(()) }
    }

    /// Mounts a zone over the directory that it is about to replace, so that programs always see one of the two.
    fn show(&self, dir: FileId, index: ZoneIndex) {
        self.mounts.exports().attached().cover_with_zone(dir, index);
        // Changes are blocked now, and one of them may hold the lock that the invalidation waits for.
        let mounts = self.mounts.clone();
        if let Err(error) = std::thread::Builder::new().spawn(move || mounts.invalidate_mount_point(dir)) {
            tracing::warn!("zone {index} will appear only when the share is complete: {error}");
        }
        let bases = match dir.zone() {
            ZoneIndex(0) => self.plain().map(|plain| plain.target).into_iter().collect(),
            outer => self.nested_places(outer),
        };
        match self.volume.fs().path_in_zone(dir) {
            Ok(names) => {
                let mut mounted = self.nested_mounts();
                for base in bases {
                    let names = names.iter().map(|name| OsStr::from_bytes(name));
                    let path = names.fold(base, |path, name| path.join(name));
                    // The new mount would hide the mounts below it, so they are mounted again on top.
                    let below: Vec<PathBuf> =
                        mounted.keys().filter(|other| other.starts_with(&path)).cloned().collect();
                    let below: Vec<_> = below
                        .into_iter()
                        .rev()
                        .filter_map(|path| mounted.remove(&path).map(|(index, _)| (path, index)))
                        .collect();
                    self.mount_nested(&mut mounted, path, index);
                    for (path, index) in below.into_iter().rev() {
                        self.mount_nested(&mut mounted, path, index);
                    }
                }
            }
            Err(error) => tracing::warn!("zone {index} is not mounted yet: {error}"),
        }
    }

    /// Unmounts all zones, inner ones first, so that the outer mount can be unmounted.
    pub fn suspend(&self, how: Unmount) -> Result<(), String> {
        self.stale.lock().suspended = true;
        let mut mounted = self.nested_mounts();
        while let Some((path, (index, mount))) = mounted.pop_last() {
            if let Err(error) = mount.unmount(how) {
                mounted.insert(path, (index, mount));
                drop(mounted);
                self.resume();
                return Err(error.to_string());
            }
        }
        Ok(())
    }

    /// Mounts the zones again after [`Zones::suspend`].
    pub fn resume(&self) {
        self.stale.lock().suspended = false;
        self.refresh();
    }

    /// Stops the maintenance thread.
    pub fn stop(&self) {
        self.stale.lock().stopping = true;
        self.changed.notify_all();
    }

    /// The paths at which a zone can be used.
    pub(crate) fn places(&self, index: ZoneIndex) -> Vec<PathBuf> {
        let has_table = self.locations().iter().any(|location| !location.is_plain);
        let crossed = if has_table { self.survey() } else { Vec::new() };
        let crossed = crossed.into_iter().filter(|place| !place.is_nested && place.joined == Some(index));
        self.nested_places(index).into_iter().chain(crossed.map(|place| place.path)).collect()
    }

    /// The paths of a zone from the volume's root.
    pub(crate) fn places_from_root(&self, index: ZoneIndex) -> Vec<PathBuf> {
        self.survey_from_root()
            .into_iter()
            .filter(|place| place.joined == Some(index))
            .map(|place| place.path)
            .collect()
    }

    /// The file with this inode number, if `device` is the nested mount of a zone.
    pub(crate) fn node(&self, device: (u32, u32), inode: u64) -> Option<FileId> {
        self.mounted.lock().values().find(|(_, mount)| mount.device() == device).map(|(_, mount)| mount.node(inode))
    }

    fn nested_places(&self, index: ZoneIndex) -> Vec<PathBuf> {
        let mounted = self.nested_mounts();
        mounted.iter().filter(|(_, (other, _))| *other == index).map(|(path, _)| path.clone()).collect()
    }
}
