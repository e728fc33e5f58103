//! Finds the zone that a command means: by name, by id prefix, by a path in it, or by default.

use std::path::{Path, PathBuf};

use nexus_client::find::{self, Volume};
use nexus_client::lookup;
use nexus_control::ZoneRequest;
use nexus_control::calls::{self, Call, Zones};
use nexus_errors::{CodedError, CodedResult, ErrorCode, error};

/// The shortest id prefix that selects a zone.
const MIN_ID_PREFIX: usize = 4;

/// A zone, and the volume that it belongs to.
pub(crate) struct Target {
    /// The volume.
    pub volume: Volume,
    /// The key for requests: the zone's name, or its id if that name is ambiguous.
    pub key: String,
    /// The zone.
    pub zone: ZoneRef,
    /// The zone's directory, if a path or the current directory selected it.
    pub place: Option<PathBuf>,
}

/// A zone of this node, whether it is open or not.
#[derive(Clone)]
pub(crate) struct ZoneRef {
    /// Its name.
    pub name: String,
    /// Its id; empty if it is too damaged to tell.
    pub id: String,
    /// Its configured mount points.
    pub places: Vec<PathBuf>,
}

impl ZoneRef {
    fn matches(&self, word: &str) -> bool {
        self.name == word || (word.len() >= MIN_ID_PREFIX && self.id.starts_with(word))
    }
}

impl Target {
    /// Sends the request that `build` makes from the zone's key.
    pub(crate) fn send(&self, build: impl FnOnce(String) -> ZoneRequest) -> CodedResult<()> {
        self.volume.send(build(self.key.clone()))
    }

    /// Sends the typed request that `build` makes from the zone's name or id.
    pub(crate) fn call<T>(&self, build: impl FnOnce(String) -> Call<T>) -> CodedResult<T> {
        self.volume.call(build(self.key.clone()))
    }

    /// The full form of a path from the zone's root. It stays relative if the zone is not mounted.
    pub(crate) fn show(&self, path: &Path) -> String {
        let place = self.place.iter().chain(&self.zone.places).take(1).flatten();
        place.chain(path).collect::<PathBuf>().to_string_lossy().into_owned()
    }

    /// Finds the zone that `word` names. A bare word is tried as a name first, then as a path. Without a word, the zone of the
    /// current directory is meant, or else the only zone.
    pub(crate) fn find(word: Option<&Path>, mount: Option<&Path>) -> CodedResult<Target> {
        let Some(word) = word else {
            return Target::at(Path::new("."), mount).or_else(|_| Target::only(volume_of(mount)?, |_| true));
        };
        let by_name = || Target::named(volume_of(mount)?, &word.to_string_lossy());
        let is_path = word.as_os_str().as_encoded_bytes().contains(&b'/') || word == "." || word == "..";
        match is_path {
            true => Target::at(word, mount).or_else(|error| by_name().map_err(|_| error)),
            false => by_name().or_else(|error| Target::at(word, mount).map_err(|_| error)),
        }
    }

    /// The volume's only zone among those that `is_eligible` accepts, given whether a zone is in the trash.
    pub(crate) fn only(volume: Volume, is_eligible: impl Fn(bool) -> bool) -> CodedResult<Target> {
        let listed = volume.call(calls::list_zones())?;
        let in_trash =
            |zone: &ZoneRef| listed.zones.iter().any(|open| open.id == zone.id && open.trashed_since.is_some());
        let mut zones: Vec<ZoneRef> =
            all_zones(&listed).into_iter().filter(|zone| is_eligible(in_trash(zone))).collect();
        // The trash does not count while there are other zones.
        if !zones.iter().all(in_trash) {
            zones.retain(|zone| !in_trash(zone));
        }
        match zones.as_slice() {
            [only] => Ok(Target::new(volume, &listed, only.clone(), None)),
            [] => Err(error!(NotFound, "{} has no such zone", volume.name()).hint("see `nexus-fuse zone ls`")),
            _ => {
                let names: Vec<_> = zones.iter().map(|zone| zone.name.as_str()).collect();
                Err(error!(InvalidInput, "{} has several zones ({})", volume.name(), names.join(", "))
                    .hint("give one by name or path"))
            }
        }
    }

    /// The volume's zone with this name, or with this id prefix.
    pub(crate) fn named(volume: Volume, word: &str) -> CodedResult<Target> {
        let listed = volume.call(calls::list_zones())?;
        let found: Vec<ZoneRef> = all_zones(&listed).into_iter().filter(|zone| zone.matches(word)).collect();
        match found.as_slice() {
            [one] => Ok(Target::new(volume, &listed, one.clone(), None)),
            [] => {
                Err(error!(NotFound, "this node is not a member of a zone named {word}")
                    .hint("see `nexus-fuse zone ls`"))
            }
            _ => {
                let ids: Vec<_> = found.iter().map(|zone| zone.id.as_str()).collect();
                Err(error!(InvalidInput, "there are several zones named {word}")
                    .hint(format!("use an id prefix ({})", ids.join(", "))))
            }
        }
    }

    /// The innermost zone that contains `path`. With `mount`, that mount's membership in the same zone.
    pub(crate) fn at(path: &Path, mount: Option<&Path>) -> CodedResult<Target> {
        let (volume, path) = lookup::of_path(path)?;
        let listed = volume.call(calls::list_zones())?;
        let path = PathBuf::from(&*path.to_string_lossy());
        if let Some(not_joined) = listed.elsewhere.iter().find(|zone| zone.path == path) {
            return Err(CodedError::new(ErrorCode::NotFound, not_joined.advice()));
        }
        let zones = all_zones(&listed);
        let places = zones.iter().flat_map(|zone| zone.places.iter().map(move |place| (place, zone)));
        let innermost = places.filter(|(place, _)| path.starts_with(place)).max_by_key(|(place, _)| *place);
        let (place, zone) = innermost
            .ok_or_else(|| error!(NotFound, "{} is in no zone", path.display()).hint("see `nexus-fuse zone ls`"))?;
        match mount {
            Some(_) => Ok(Target { place: Some(place.clone()), ..Target::named(volume_of(mount)?, &zone.id)? }),
            None => Ok(Target::new(volume, &listed, zone.clone(), Some(place.clone()))),
        }
    }

    fn new(volume: Volume, listed: &Zones, zone: ZoneRef, place: Option<PathBuf>) -> Target {
        let is_unique = all_zones(listed).iter().filter(|other| other.matches(&zone.name)).count() == 1;
        let key = if is_unique { zone.name.clone() } else { zone.id.clone() };
        Target { volume, key, zone, place }
    }
}

fn all_zones(listed: &Zones) -> Vec<ZoneRef> {
    let open = listed.zones.iter().map(|zone| ZoneRef {
        name: zone.name.clone(),
        id: zone.id.clone(),
        places: zone.places.clone(),
    });
    let closed = listed.closed.iter().map(|zone| ZoneRef {
        name: zone.name.clone(),
        id: zone.id.clone().unwrap_or_default(),
        places: zone.places.clone(),
    });
    open.chain(closed).collect()
}

/// The volume that `--mount` names, or else the nearest mount.
pub(crate) fn volume_of(mount: Option<&Path>) -> CodedResult<find::Volume> {
    if mount.is_some() {
        return find::by_name(mount, None);
    }
    find::nearest()
}
