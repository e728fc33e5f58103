//! `nexus-fuse zone pin` and `zone unpin`: choose the content that this node keeps for offline use.

use std::path::PathBuf;

use clap::Args;
use nexus_control::{ZoneRequest, calls};
use nexus_errors::CodedResult;
use serde_json::json;

use crate::commands::zone::common::{CommonArgs, Outcome, Target, ZonePath, volume_of};
use crate::exit::CommandResult;
use crate::output::size;

const PIN_EXAMPLES: &str = "\
Examples:
  nexus-fuse zone pin /mnt/nexus/project/docs
  nexus-fuse zone pin                            # list this node's pins

Returns once the content is on this node. While online, the node then fetches whatever appears at
or below that path. A pin stays with the path: it does not follow a rename.";

const UNPIN_EXAMPLES: &str = "\
Examples:
  nexus-fuse zone unpin /mnt/nexus/project/docs

New content is no longer fetched. What is here stays until its files change or are removed.";

/// Keep content on this node for offline use, or list the pins
#[derive(Args, Debug, Clone)]
#[command(after_help = PIN_EXAMPLES)]
pub(crate) struct PinArgs {
    /// A file or directory in an eventual zone [default: list the pins]
    path: Option<PathBuf>,
    #[command(flatten)]
    common: CommonArgs,
}

/// Remove a pin
#[derive(Args, Debug, Clone)]
#[command(after_help = UNPIN_EXAMPLES)]
pub(crate) struct UnpinArgs {
    /// The pinned path, which need not exist any more
    path: PathBuf,
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs `zone pin`.
pub(crate) fn pin(args: &PinArgs) -> CommandResult {
    let Some(path) = &args.path else { return list_pins(&args.common) };
    let ZonePath { target, path } = ZonePath::find(path, true, args.common.mount.as_deref())?;
    let shown = target.show(&path.0);
    args.common.run_on(&target, "fetching the content", |target, zone| {
        let bytes = target.call(|name| calls::pin(name, path))?;
        let message = format!("pinned {shown}: {} on this node", size(bytes));
        Ok(Outcome::message(zone, message).with("path", shown).with("bytes", bytes))
    })
}

/// Runs `zone unpin`.
pub(crate) fn unpin(args: &UnpinArgs) -> CommandResult {
    let remove = |follows| -> CodedResult<Outcome> {
        let ZonePath { target, path } = ZonePath::find(&args.path, follows, args.common.mount.as_deref())?;
        let shown = target.show(&path.0);
        target.send(|name| ZoneRequest::Unpin { name, path })?;
        let outcome = Outcome::message(&target.zone.name, format!("unpinned {shown}"));
        Ok(outcome.with("path", shown).with("id", target.zone.id))
    };
    // A symbolic link may have replaced the pinned file.
    remove(true).or_else(|error| remove(false).map_err(|_| error))?.print(args.common.format)
}

fn list_pins(common: &CommonArgs) -> CommandResult {
    let volume = volume_of(common.mount.as_deref())?;
    let (mut lines, mut objects) = (Vec::new(), Vec::new());
    for zone in volume.call(calls::list_zones())?.zones {
        let target = Target::named(volume.clone(), &zone.id)?;
        let paths = target.call(calls::list_pins)?;
        for path in paths.iter().map(|path| target.show(&path.0)) {
            objects.push(json!({ "zone": zone.name, "path": path }));
            lines.push(path);
        }
    }
    if lines.is_empty() {
        lines.push("no pins".to_owned());
    }
    common.format.print(&lines, &objects)
}
