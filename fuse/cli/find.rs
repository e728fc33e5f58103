//! From what the user names (a mount point, a data folder, a volume) to a data folder.

use std::path::{Path, PathBuf};

use nexus::config::Surroundings;
use nexus::folder::{DataFolder, Found, Layout};
use nexus_kernel::text::printable;

use crate::control::{Client, ControlError, Reply, Request};
use crate::mount::table::{self, Entry};
use crate::mount::through_parent;

/// A volume, a mount, or both.
#[derive(Clone, Debug)]
pub struct Volume {
    /// The data folder; `None` for a mount whose folder only its owner can tell.
    pub data: Option<PathBuf>,
    /// The mount, if it was found that way.
    pub mount: Option<Entry>,
}

impl Volume {
    /// Asks its daemon.
    pub fn ask(&self, request: &Request, patience: std::time::Duration) -> Result<Reply, ControlError> {
        match &self.data {
            Some(data) => Client::new(&Layout::of(data).socket).ask(request, patience),
            None => {
                Err(ControlError::Refused("the mount belongs to another user, who alone can ask its daemon".to_owned()))
            }
        }
    }

    /// What to call it in a message.
    pub fn name(&self) -> String {
        let path = self.mount.as_ref().map(|mount| &mount.target).or(self.data.as_ref());
        path.map_or_else(String::new, |path| printable(path).to_string())
    }
}

/// What to say of a daemon's reply to another question.
pub fn unexpected(reply: &Reply) -> String {
    format!("the daemon answered something else: {reply:?}")
}

/// Every mount of Nexus that this process sees. A bind mount is not counted while an older mount of its volume exists.
pub fn mounted() -> Result<Vec<Volume>, String> {
    let mut devices = std::collections::HashSet::new();
    let mut volumes = with_bind_mounts()?;
    volumes.retain(|volume| devices.insert(volume.mount.as_ref().map(|mount| mount.device)));
    Ok(volumes)
}

/// Every entry of Nexus in the mount table, the oldest first.
pub fn with_bind_mounts() -> Result<Vec<Volume>, String> {
    let surroundings = Surroundings::of_process();
    let entries = table::nexus_mounts().map_err(|error| format!("cannot read the mount table: {error}"))?;
    Ok(entries.into_iter().map(|entry| Volume { data: data_of(&surroundings, &entry), mount: Some(entry) }).collect())
}

/// The data folder of a mount: its source is the volume as it was named. Bare names mean
/// folders of the user who mounted.
fn data_of(surroundings: &Surroundings, entry: &Entry) -> Option<PathBuf> {
    let user = rustix::process::geteuid().as_raw().to_string();
    let is_mine = entry.super_options.split(',').filter_map(|word| word.strip_prefix("user_id=")).any(|id| id == user);
    if !is_mine && !entry.source.contains('/') {
        return None;
    }
    surroundings.volume(Path::new(&entry.source)).ok()
}

/// The newest mount of Nexus at `target`.
pub fn by_mount_point(target: &Path) -> Result<Option<Volume>, String> {
    let target = resolve(target);
    Ok(with_bind_mounts()?
        .into_iter()
        .rev()
        .find(|volume| volume.mount.as_ref().is_some_and(|mount| mount.target == target)))
}

/// The mount that `path`, which must be there, lies in.
pub fn containing(path: &Path) -> Result<(Volume, PathBuf), String> {
    within(path, Entry::is_nexus)
}

/// The same for a path that may be in a zone, too.
pub fn containing_zones(path: &Path) -> Result<(Volume, PathBuf), String> {
    within(path, |entry| entry.is_nexus() || entry.is_zone())
}

fn within(path: &Path, is_meant: impl Fn(&Entry) -> bool) -> Result<(Volume, PathBuf), String> {
    let path = path.canonicalize().map_err(|error| format!("cannot reach {}: {error}", path.display()))?;
    match around(&path)? {
        Some(entry) if is_meant(&entry) => {
            Ok((Volume { data: data_of(&Surroundings::of_process(), &entry), mount: Some(entry) }, path))
        }
        Some(entry) if entry.is_ours() => Err(in_other(&path, &entry)),
        _ => Err(format!("{} is not on a mount of Nexus", path.display())),
    }
}

/// The mount that shows `path`: the deepest, and of several at one place the newest.
fn around(path: &Path) -> Result<Option<Entry>, String> {
    let entries = table::mounts().map_err(|error| format!("cannot read the mount table: {error}"))?;
    let over = entries.into_iter().enumerate().filter(|(_, entry)| path.starts_with(&entry.target));
    Ok(over.max_by_key(|(place, entry)| (entry.target.components().count(), *place)).map(|(_, entry)| entry))
}

/// Why a path in a mount that stands in one of a volume is none of the volume's.
fn in_other(path: &Path, entry: &Entry) -> String {
    let (path, target) = (path.display(), entry.target.display());
    match entry.is_zone() {
        true => {
            format!("{path} is in the zone at {target}, whose members each keep what they write in their first store")
        }
        false => format!(
            "{path} is in the bucket that is attached at {target}: what is written there is stored by fsync and close"
        ),
    }
}

/// The mount that contains the current directory, also from within a zone or an attached bucket; else the only mount.
pub fn nearest() -> Result<Volume, String> {
    let here = std::env::current_dir().unwrap_or_default();
    let depth = |volume: &Volume| {
        volume
            .mount
            .as_ref()
            .filter(|mount| here.starts_with(&mount.target))
            .map(|mount| mount.target.components().count())
    };
    let around = with_bind_mounts()?.into_iter().filter(|volume| depth(volume).is_some()).max_by_key(depth);
    match (around, mounted()?.as_slice()) {
        (Some(volume), _) => Ok(announced(volume)),
        (None, [only]) => Ok(announced(only.clone())),
        (None, []) => Err("no volume is mounted".to_owned()),
        (None, _) => Err("several volumes are mounted: say which with --mount".to_owned()),
    }
}

/// Refuses a path, which need not exist yet, that is not on a mount of the volume that `name` means.
pub fn check_within(name: &Path, path: &Path) -> Result<(), String> {
    let real = |volume: &Volume| volume.data.as_deref().map(resolve);
    let (named, resolved) = (by_name(Some(name), None)?, resolve(path));
    let contains = |volume: &Volume| volume.mount.as_ref().is_some_and(|mount| resolved.starts_with(&mount.target));
    let depth = |volume: &Volume| volume.mount.as_ref().map(|mount| mount.target.components().count());
    match with_bind_mounts()?.into_iter().filter(contains).max_by_key(depth) {
        Some(volume) if real(&volume) == real(&named) => Ok(()),
        _ => Err(format!("{} is not in {}, the volume that --mount names", path.display(), named.name())),
    }
}

/// Says once, on standard error, which volume was chosen for a command that named none.
fn announced(volume: Volume) -> Volume {
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| eprintln!("nexus-fuse: using the volume at {}", volume.name()));
    volume
}

/// The default volume if it exists and `is_usable`, as in earlier releases; else [`nearest`].
fn unnamed(file: Option<&Path>, is_usable: fn(&Path) -> bool) -> Result<Volume, String> {
    let config = nexus::Config::load(file, nexus::Settings::default()).map_err(|error| error.to_string())?;
    let default = existing(config.data.clone());
    if file.is_some() || default.is_ok() && is_usable(&config.data) || mounted()?.is_empty() {
        return default.map(announced);
    }
    nearest()
}

/// The volume for `fsck`, which also works on a default volume that is not mounted. See [`by_name`].
pub fn to_check(name: Option<&Path>, file: Option<&Path>) -> Result<Volume, String> {
    if name.is_some() { by_name(name, file) } else { unnamed(file, |_| true) }
}

/// The volume that `name` means: a mount point, else a volume by name or data folder. Without a name it is
/// the one that `mount` would take with this configuration file, if that is mounted; else [`nearest`].
pub fn by_name(name: Option<&Path>, file: Option<&Path>) -> Result<Volume, String> {
    let Some(name) = name else {
        return unnamed(file, |data| matches!(DataFolder::holder(data), Ok(Some(_))));
    };
    let name = &nexus::input::path(name)?;
    if let Some(volume) = by_mount_point(name)? {
        return Ok(volume);
    }
    let by_path = std::path::absolute(name).map_err(|error| format!("cannot reach {}: {error}", name.display()))?;
    match Surroundings::of_process().volume(name) {
        Ok(data) if data.is_dir() || !by_path.exists() => existing(data),
        _ => existing(by_path),
    }
}

/// Whether a volume is in this folder.
pub fn is_data_folder(path: &Path) -> bool {
    let found = if path.is_dir() { DataFolder::inspect(path) } else { Ok(Found::Nothing) };
    matches!(found, Ok(Found::Volume(_) | Found::Unfinished(_)) | Err(nexus::Error::Damaged { .. }))
}

fn existing(data: PathBuf) -> Result<Volume, String> {
    let is_absent = || data.symlink_metadata().is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound);
    let neither = || match around(&resolve(&data)) {
        Ok(Some(entry)) if entry.is_ours() && is_absent() => format!("there is no {}", data.display()),
        Ok(Some(entry)) if entry.is_nexus() => {
            format!("{} is in the mount {}: name that one", data.display(), entry.target.display())
        }
        Ok(Some(entry)) if entry.is_ours() => in_other(&data, &entry),
        _ => format!("{} is neither a mount point of Nexus nor a volume", data.display()),
    };
    match DataFolder::inspect(&data) {
        Ok(Found::Nothing) | Err(nexus::Error::NotAVolume { .. }) => Err(neither()),
        Err(nexus::Error::Io { .. }) if data.is_file() => Err(neither()),
        Ok(Found::Volume(_) | Found::Unfinished(_)) | Err(nexus::Error::Damaged { .. }) => {
            Ok(Volume { data: Some(data), mount: None })
        }
        Err(error) => Err(error.to_string()),
    }
}

/// `path` as the mount table writes it. The root of a dead mount cannot be looked at, but
/// the folder that it stands in can.
fn resolve(path: &Path) -> PathBuf {
    path.canonicalize().ok().or_else(|| through_parent(path)).unwrap_or_else(|| path.to_owned())
}
