//! `nexus-fuse zone unmount`: unmounts a zone from a directory.

use clap::Args;
use serde_json::json;

use super::{Outcome, Target, ZoneSelector, list, send, text_of};
use crate::progress::Progress;
use crate::{CommandResult, find};
use nexus_control::ZoneRequest;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone unmount /mnt/nexus/notes

The directory is left empty. If the zone is not mounted anywhere else, this node leaves it, as with
`zone leave`. If no other node stores its files, it goes to the trash instead, and `zone restore`
brings it back.";

/// Unmount a zone from a directory
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub struct UnmountArgs {
    #[command(flatten)]
    selector: ZoneSelector,
}

/// Runs the command.
pub fn run(args: &UnmountArgs) -> CommandResult {
    let ZoneSelector { zone, common } = &args.selector;
    // Try the argument as a path first: it may be the mount point of a zone that this node has not joined.
    let by_path = zone.as_deref().and_then(|path| find::of_path(path).ok());
    let (volume, path) = match (by_path, Target::find(zone.as_deref(), common.mount.as_deref())) {
        (Some(directory), Err(_)) => directory,
        (Some((volume, path)), _) if list(&volume, ZoneRequest::List)?.has_zone_at(&path) => (volume, path),
        (_, target) => {
            let Target { volume, zone, place, .. } = target?;
            match (place, zone.places.as_slice()) {
                (Some(place), _) => (volume, place),
                (None, [only]) => (volume, only.clone()),
                (None, []) => return Err(format!("zone {} is not mounted", zone.name)),
                (None, _) => return Err(format!("zone {} is mounted in several places: give the path", zone.name)),
            }
        }
    };
    let request = ZoneRequest::Unmount { path: path.clone() };
    let result = text_of(Progress::during("unmounting the zone", || send(&volume, request))?)?;
    let message = format!("unmounted the zone at {}; {result}", path.display());
    Outcome { json: json!({ "path": path.to_string_lossy(), "message": message }), line: message }.print(common.format)
}
