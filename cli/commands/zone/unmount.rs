//! `nexus-fuse zone unmount`: unmounts a zone from a directory.

use std::path::Path;

use clap::Args;
use nexus_client::lookup;
use nexus_control::calls::{self, Zones};
use nexus_errors::error;
use serde_json::json;

use super::common::{Outcome, Target, ZoneSelector};
use crate::exit::CommandResult;
use crate::progress::Progress;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone unmount /mnt/nexus/notes

The directory is left empty. If the zone is not mounted anywhere else, this node leaves it, as with
`zone leave`. If no other node stores its files, it goes to the trash instead, and `zone restore`
brings it back.";

/// Unmount a zone from a directory
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct UnmountArgs {
    #[command(flatten)]
    selector: ZoneSelector,
}

/// Runs the command.
pub(super) fn run(args: &UnmountArgs) -> CommandResult {
    let ZoneSelector { zone, common } = &args.selector;
    // Try the argument as a path first: it may be the mount point of a zone that this node has not joined.
    let by_path = zone.as_deref().and_then(|path| lookup::of_path(path).ok());
    let (volume, path) = match (by_path, Target::find(zone.as_deref(), common.mount.as_deref())) {
        (Some(directory), Err(_)) => directory,
        (Some((volume, path)), _) if has_zone_at(&volume.call(calls::list_zones())?, &path) => (volume, path),
        (_, target) => {
            let Target { volume, zone, place, .. } = target?;
            match (place, zone.places.as_slice()) {
                (Some(place), _) => (volume, place),
                (None, [only]) => (volume, only.clone()),
                (None, []) => return Err(error!(InvalidState, "zone {} is not mounted", zone.name)),
                (None, _) => {
                    return Err(
                        error!(InvalidInput, "zone {} is mounted in several places", zone.name).hint("give the path")
                    );
                }
            }
        }
    };
    let result = Progress::during("unmounting the zone", || volume.call(calls::unmount_zone(path.clone())))?;
    let message = format!("unmounted the zone at {}; {result}", path.display());
    Outcome { json: json!({ "path": path.to_string_lossy(), "message": message }), line: message }.print(common.format)
}

/// Whether a zone, open or not, has its mount point at `path`.
fn has_zone_at(listed: &Zones, path: &Path) -> bool {
    let open = listed.zones.iter().flat_map(|zone| zone.places.iter().chain(&zone.mounts));
    let closed = listed.closed.iter().flat_map(|zone| &zone.places);
    open.chain(closed).chain(listed.elsewhere.iter().map(|zone| &zone.path)).any(|place| place == path)
}
