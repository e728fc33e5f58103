//! Finds the zone that a command means: by name, by the beginning of its id, by a path in it, or by default.

use std::path::{Path, PathBuf};

use super::{Listed, ask_volume, list, volume_of};
use crate::cli::find::{self, Volume};
use crate::control::{Reply, ZoneRequest};

/// Shortest beginning of an id that names a zone.
const MIN_ID_PREFIX: usize = 4;

/// A zone, and the volume whose daemon to ask about it.
pub struct Target {
    /// The volume.
    pub volume: Volume,
    /// What the daemon is to look up: the zone's name, or its id if that name is ambiguous.
    pub key: String,
    /// The zone.
    pub zone: Known,
    /// The zone's directory, if a path or the current directory selected it.
    pub place: Option<PathBuf>,
}

/// A zone of this node, whether it is open or not.
#[derive(Clone)]
pub struct Known {
    /// Its name.
    pub name: String,
    /// Its id; empty if it is too damaged to tell.
    pub id: String,
    /// The directories that it belongs on.
    pub places: Vec<PathBuf>,
}

impl Known {
    fn is_called(&self, word: &str) -> bool {
        self.name == word || (word.len() >= MIN_ID_PREFIX && self.id.starts_with(word))
    }
}

impl Target {
    /// Sends the request that `ask` builds from the zone's key.
    pub fn ask(&self, ask: impl FnOnce(String) -> ZoneRequest) -> Result<Reply, String> {
        ask_volume(&self.volume, ask(self.key.clone()))
    }

    /// Finds the zone that `word` names. A bare word is a name before it is a path. Without a word, the zone of the
    /// current directory is meant, or else the only zone.
    pub fn find(word: Option<&Path>, mount: Option<&Path>) -> Result<Target, String> {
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
    pub fn only(volume: Volume, is_eligible: impl Fn(bool) -> bool) -> Result<Target, String> {
        let listed = list(&volume, ZoneRequest::List)?;
        let in_trash =
            |zone: &Known| listed.zones.iter().any(|view| view.id == zone.id && view.trashed_since.is_some());
        let mut zones: Vec<Known> = known(&listed).into_iter().filter(|zone| is_eligible(in_trash(zone))).collect();
        // The trash does not count while there are other zones.
        if !zones.iter().all(in_trash) {
            zones.retain(|zone| !in_trash(zone));
        }
        match zones.as_slice() {
            [only] => Ok(Target::new(volume, &listed, only.clone(), None)),
            [] => Err(format!("{} has no such zone: see `nexus-fuse zone ls`", volume.name())),
            _ => {
                let names: Vec<_> = zones.iter().map(|zone| zone.name.as_str()).collect();
                Err(format!("{} has several zones ({}): give one by name or path", volume.name(), names.join(", ")))
            }
        }
    }

    /// The volume's zone with this name, or with an id that begins so.
    pub fn named(volume: Volume, word: &str) -> Result<Target, String> {
        let listed = list(&volume, ZoneRequest::List)?;
        let found: Vec<Known> = known(&listed).into_iter().filter(|zone| zone.is_called(word)).collect();
        match found.as_slice() {
            [one] => Ok(Target::new(volume, &listed, one.clone(), None)),
            [] => Err(format!("this node takes part in no zone {word}: see `nexus-fuse zone ls`")),
            _ => {
                let ids: Vec<_> = found.iter().map(|zone| zone.id.as_str()).collect();
                Err(format!("there are several zones {word}: give the beginning of an id ({})", ids.join(", ")))
            }
        }
    }

    /// The innermost zone that contains `path`. With `mount`, that mount's membership in the same zone.
    fn at(path: &Path, mount: Option<&Path>) -> Result<Target, String> {
        let (volume, path) = find::containing_zones(path)?;
        let (listed, path) = (list(&volume, ZoneRequest::List)?, PathBuf::from(&*path.to_string_lossy()));
        if let Some(not_joined) = listed.elsewhere.iter().find(|zone| zone.path == path) {
            return Err(not_joined.advice());
        }
        let zones = known(&listed);
        let places = zones.iter().flat_map(|zone| zone.places.iter().map(move |place| (place, zone)));
        let innermost = places.filter(|(place, _)| path.starts_with(place)).max_by_key(|(place, _)| *place);
        let (place, zone) =
            innermost.ok_or_else(|| format!("{} is in no zone: see `nexus-fuse zone ls`", path.display()))?;
        match mount {
            Some(_) => Ok(Target { place: Some(place.clone()), ..Target::named(volume_of(mount)?, &zone.id)? }),
            None => Ok(Target::new(volume, &listed, zone.clone(), Some(place.clone()))),
        }
    }

    fn new(volume: Volume, listed: &Listed, zone: Known, place: Option<PathBuf>) -> Target {
        let is_unique = known(listed).iter().filter(|other| other.is_called(&zone.name)).count() == 1;
        let key = if is_unique { zone.name.clone() } else { zone.id.clone() };
        Target { volume, key, zone, place }
    }
}

fn known(listed: &Listed) -> Vec<Known> {
    let open = listed.zones.iter().map(|zone| Known {
        name: zone.name.clone(),
        id: zone.id.clone(),
        // Older daemons only report where it is mounted.
        places: if zone.places.is_empty() { zone.mounts.clone() } else { zone.places.clone() },
    });
    let closed = listed.closed.iter().map(|zone| Known {
        name: zone.name.clone(),
        id: zone.id.clone().unwrap_or_default(),
        places: zone.places.clone(),
    });
    open.chain(closed).collect()
}
