//! `nexus-fuse scrub`: verifies all content against its checksums.

use clap::Args;
use nexus_client::find::{self, STEP_TIMEOUT};
use nexus_control::{ControlError, calls};
use nexus_errors::error;
use nexus_kernel::util::text::printable;
use serde_json::json;

use crate::args::VolumeSelector;
use crate::exit::CommandResult;
use crate::output::{Format, check_status, count, size};
use crate::progress::Progress;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse scrub /mnt/nexus

Works while the volume is in use. It bypasses the cache, so content in a bucket is downloaded,
which costs requests and traffic. It includes this node's copies of other members' content.
Lists the damaged blobs, and those of zones are then repaired from a good copy. Exits with 0 if
there are none, 1 if there are some, and 2 if the volume could not be checked.

The backups in the store, and their copies of other members' content, are verified too. Damaged ones
are made again.";

/// Verify all content against its checksums
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ScrubArgs {
    #[command(flatten)]
    volume: VolumeSelector,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub(super) fn run(args: &ScrubArgs) -> CommandResult {
    let volume = find::by_name(args.volume.name(), None)?;
    let mut cursor = Some(0);
    let mut total_blobs = 0;
    let mut total_bytes = 0;
    let mut damaged = Vec::new();
    let progress = Progress::spinner("verifying");
    while let Some(after) = cursor {
        match volume.try_call(calls::scrub(after), STEP_TIMEOUT) {
            Ok(calls::Scrubbed { after, blobs, bytes, left_bytes, damage }) => {
                (cursor, total_blobs, total_bytes) = (after, total_blobs + blobs, total_bytes + bytes);
                progress.set_bytes(total_bytes, total_bytes + left_bytes);
                if !args.format.json {
                    damage.iter().for_each(|text| progress.suspend(|| println!("damage: {}", printable(text))));
                }
                damaged.extend(damage);
            }

            Err(ControlError::NobodyThere(_)) => {
                return Err(error!(NotMounted, "{} is not mounted", volume.name())
                    .hint("mount it, or run `nexus-fuse fsck --deep`"));
            }
            Err(error) => return Err(error.into()),
        }
    }
    drop(progress);
    let (name, read) = (volume.name(), format!("{} read, {}", count(total_blobs, "blob"), size(total_bytes)));
    let summary = match damaged.len() as u64 {
        0 => format!("{name}: no damage ({read})"),
        problems => {
            format!(
                "{name}: DAMAGED, {} ({read}); `nexus-fuse fsck --deep` names any damaged files, and `nexus-fuse \
                 restore URL --list` any damaged backups",
                count(problems, "problem")
            )
        }
    };
    let json = json!({ "ok": damaged.is_empty(), "blobs": total_blobs, "bytes": total_bytes, "damage": damaged });
    let _ = args.format.print(&[summary], &json)?;
    Ok(check_status(damaged.is_empty()))
}
