//! `nexus-fuse zone mount`: mounts a zone on an empty directory.

pub(super) mod restore;

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use clap::Args;
use nexus_client::{find, lookup, rooted};
use nexus_control::ZoneRequest;
use nexus_errors::{CodedError, CodedResult, Context, error};

use super::common::{Outcome, Target};
use crate::exit::CommandResult;
use crate::output::Format;
use crate::progress::Progress;
use crate::snapshots::zones::warn_of_schedules_above;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone mount notes /mnt/nexus/notes

A zone can be mounted in several places, but not inside itself. If the directory is in another
zone, all members of that zone see the mount point.";

/// Mount a zone on an empty directory
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, override_usage = "nexus-fuse zone mount [OPTIONS] [ZONE] <PATH>")]
pub(crate) struct MountArgs {
    #[command(flatten)]
    pub placement: ZoneAndPath,
}

/// Runs `zone mount`.
pub(super) fn run(args: &MountArgs) -> CommandResult {
    args.placement.mount(false)
}

/// The arguments of `zone mount` and `zone restore`.
#[derive(Args, Debug, Clone)]
pub(crate) struct ZoneAndPath {
    /// The zone: its name, an id prefix, or a path inside it. Optional if there is only one zone
    #[arg(value_name = "ZONE")]
    first: PathBuf,
    /// An empty directory on a Nexus mount; created if missing
    #[arg(value_name = "PATH")]
    second: Option<PathBuf>,
    #[command(flatten)]
    format: Format,
}

impl ZoneAndPath {
    /// The directory to mount on.
    pub(super) fn directory(&self) -> &PathBuf {
        self.second.as_ref().unwrap_or(&self.first)
    }

    /// Mounts the zone. With `from_trash`, the default zone is the only one in the trash.
    fn mount(&self, from_trash: bool) -> CommandResult {
        let outcome = on_empty_directory(self.directory(), |volume, path, inode| {
            let target = match self.second {
                Some(_) => Target::find(Some(&self.first), volume.data.as_deref())?,
                None => Target::only(volume.clone(), |in_trash| in_trash || !from_trash)?,
            };
            Progress::during("mounting the zone", || volume.send(ZoneRequest::Mount { name: target.key, inode }))?;
            warn_of_schedules_above(volume, path);
            Ok(Outcome::mounted(&target.zone.name, path).with("id", target.zone.id))
        })?;
        outcome.print(self.format)
    }
}

/// Fails unless the directory, or its parent if it is missing, is on a Nexus mount.
pub(crate) fn check_on_mount(directory: &Path) -> CodedResult<()> {
    let parent = directory.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    lookup::of_path(if directory.exists() { directory } else { parent }).map(drop)
}

/// Calls `mount` with the volume, the path and the inode number of an empty directory. A missing directory is
/// created, and on a mount removed again if that fails.
pub(crate) fn on_empty_directory(
    wanted: &Path,
    mount: impl FnOnce(&find::Volume, &Path, u64) -> CodedResult<Outcome>,
) -> CodedResult<Outcome> {
    if let Some((volume, path)) = rooted::locate(wanted) {
        return mount(&volume, &path, rooted::make_directory(&volume, &path)?);
    }
    let is_new = !wanted.exists();
    if is_new {
        // Do not create a directory outside Nexus.
        check_on_mount(wanted)?;
        std::fs::create_dir(wanted).with_context(|| format!("cannot create {}", wanted.display()))?;
    }
    let result = empty_directory(wanted).and_then(|(volume, path, inode)| mount(&volume, &path, inode));
    if result.is_err() && is_new {
        // Fails, as it should, if the zone was mounted after all.
        let _ = std::fs::remove_dir(wanted);
    }
    result
}

/// Checks that `wanted` is an empty directory, or the mount point of a zone that this node has not joined. Returns its
/// volume, canonical path and inode number.
fn empty_directory(wanted: &Path) -> CodedResult<(find::Volume, PathBuf, u64)> {
    let (volume, path) = lookup::containing_zones(wanted)?;
    volume.check_writable()?;
    if volume.mount.as_ref().is_some_and(|mount| mount.is_zone() && mount.target == path) {
        return Err(
            error!(InvalidState, "a zone is mounted at {} already", path.display()).hint("see `nexus-fuse zone ls`")
        );
    }
    let failed = |error: std::io::Error| CodedError::from(error).context(path.display());
    let metadata = path.symlink_metadata().map_err(failed)?;
    let first = std::fs::read_dir(&path).and_then(|mut entries| entries.next().transpose());
    let is_empty = match first {
        Ok(first) => first.is_none(),
        // The mount point of a zone that this node has not joined.
        Err(error) if error.raw_os_error() == Some(rustix::io::Errno::REMOTE.raw_os_error()) => true,
        Err(error) => return Err(failed(error)),
    };
    if !metadata.is_dir() || !is_empty {
        return Err(error!(InvalidState, "{} is not an empty directory", path.display()));
    }
    Ok((volume, path, metadata.ino()))
}
