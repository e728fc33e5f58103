//! Finds the mount points of zones, in the daemon's mounts and from the volume's root.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use nexus::zones::ZoneId;
use nexus_control::UnjoinedZone;
use nexus_errors::CodedResult;
use nexus_errors::combinations::{self, Operation, Situation};
use nexus_kernel::model::MountTarget;
use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::{FileId, ZoneIndex};

use super::{Zones, status};
use crate::exports::Location;

/// Maximum nesting depth of mounted zones.
const MAX_DEPTH: usize = 32;

/// A mount point of a zone.
pub(super) struct Place {
    pub path: PathBuf,
    /// The directory that the zone covers.
    pub node: FileId,
    pub target: MountTarget,
    /// The zone's local index, if this node has joined it.
    pub joined: Option<ZoneIndex>,
    /// Whether `path` is in the plain mount, where the zone needs a mount of its own.
    pub is_nested: bool,
}

impl Zones {
    /// The mounts that can show zones. A plain mount of a subdirectory cannot.
    fn locations(&self) -> Vec<Location> {
        let all = self.mounts.locations().into_iter();
        all.filter(|location| !location.is_plain || location.subdir.as_os_str().is_empty()).collect()
    }

    pub(super) fn plain(&self) -> Option<Location> {
        self.locations().into_iter().find(|location| location.is_plain)
    }

    /// The mount points of zones in all mounts, outer ones first.
    pub(super) fn survey(&self) -> Vec<Place> {
        self.survey_in(&self.locations())
    }

    /// The mount points of zones, as paths from the volume's root.
    pub(super) fn survey_from_root(&self) -> Vec<Place> {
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
                let joined = joined.or_else(|| self.in_backup(&place.target));
                found.extend(locations.iter().filter_map(|location| {
                    let path = location.show(&path)?;
                    let target = place.target.clone();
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
        found.cold_sort_by(|one, other| one.path.cmp(&other.path));
        found
    }

    /// The index of a zone, if the volume shows a backup that has it.
    fn in_backup(&self, target: &MountTarget) -> Option<ZoneIndex> {
        self.volume.shown_backup()?;
        let mut zones = self.volume.fs().router().zones().into_iter();
        zones.find(|(_, zone)| zone.info().id == target.zone).map(|(index, _)| index)
    }

    /// Zones that have a mount point in the volume, but that this node has not joined.
    pub fn elsewhere(&self) -> Vec<UnjoinedZone> {
        self.not_joined(&self.survey())
    }

    pub(super) fn not_joined(&self, places: &[Place]) -> Vec<UnjoinedZone> {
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

    /// Fails if no mount can show zones.
    pub(super) fn check_mountable(&self) -> CodedResult<()> {
        if self.locations().is_empty() {
            combinations::check(Operation::Share, Situation::Subdir)?;
        }
        Ok(())
    }

    /// The paths at which a zone can be used.
    pub(crate) fn places(&self, index: ZoneIndex) -> Vec<PathBuf> {
        let has_table = self.locations().iter().any(|location| !location.is_plain);
        let crossed = if has_table { self.survey() } else { Vec::new() };
        self.places_by_zone(&crossed).remove(&index).unwrap_or_default()
    }

    /// The paths at which each zone can be used, given a survey. Reads Linux's mount table only once.
    pub(super) fn places_by_zone(&self, survey: &[Place]) -> BTreeMap<ZoneIndex, Vec<PathBuf>> {
        let mut found: BTreeMap<ZoneIndex, Vec<PathBuf>> = BTreeMap::new();
        for (path, (index, _)) in self.nested_mounts().iter() {
            found.entry(*index).or_default().push(path.clone());
        }
        for place in survey.iter().filter(|place| !place.is_nested) {
            if let Some(index) = place.joined {
                found.entry(index).or_default().push(place.path.clone());
            }
        }
        found
    }

    /// The paths of a zone from the volume's root.
    pub(crate) fn places_from_root(&self, index: ZoneIndex) -> Vec<PathBuf> {
        self.survey_from_root()
            .into_iter()
            .filter(|place| place.joined == Some(index))
            .map(|place| place.path)
            .collect()
    }
}
