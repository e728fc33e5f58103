//! `nexus-fuse store add`: adds a store to a mounted volume.

use std::path::PathBuf;

use clap::Args;
use nexus::cloud::NO_FENCING_RISK;
use nexus::config::{Compression, KeySource, compression_name, fsync_name, parse_compression, parse_fsync};
use nexus_client::find;
use nexus_control::{Request, Status, StorePlace};
use nexus_errors::Context;
use nexus_kernel::model::FsyncLevel;
use nexus_kernel::util::text::printable;

use super::common::TIMEOUT;
use super::set::{BACKUPS_HELP, begin_backups};
use crate::args::{LimitArgs, LocationArgs};
use crate::exit::CommandResult;
use crate::output::{print_lines, warn};
use crate::progress::Progress;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse store add archive s3://bucket/prefix --region eu-west-1 --mount /mnt/nexus
  nexus-fuse store add near s3://bucket/x --endpoint http://10.0.0.5:9000 --fsync local
  nexus-fuse store add theirs s3://bucket/z --credentials-file /etc/nexus/theirs --profile work
  nexus-fuse store add disk file:///media/disk/nexus --backups
  nexus-fuse store add slow s3://bucket/y --max-requests 4 --upload-limit 2M --download-limit 10M

The store is usable at once and at every later mount, but receives no content until you select it
with `nexus-fuse place`. It must be reachable, and no other volume may use its prefix.

The daemon uses the credentials that it was started with, from its environment or from files, not
those of this shell. --credentials-file names a file for this store alone: only its path is saved,
and the daemon reads it at each start.

file:///PATH is a directory on another disk, outside the data directory and all Nexus mounts. It
is created if its parent exists. memory:// is for experiments: its content is lost when the daemon
exits.";

/// Add a store to a mounted volume
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct AddArgs {
    /// A name for the store
    name: String,
    #[command(flatten)]
    location: LocationArgs,
    /// What fsync of its content waits for: remote (the upload) or local (the local disk only)
    #[arg(long, value_name = "LEVEL", default_value = "remote", value_parser = parse_fsync)]
    fsync: FsyncLevel,
    /// Compress content before upload: lz4, zstd or zstd:LEVEL (1 to 19)
    #[arg(long, value_name = "ALGORITHM", value_parser = parse_compression)]
    compression: Option<Compression>,
    /// Encrypt content with the key that the daemon reads from file:/PATH, env:NAME or command:COMMAND. A command times
    /// out after 30 seconds (command+90s:COMMAND allows 90)
    #[arg(long, value_name = "SOURCE")]
    key: Option<KeySource>,
    #[command(flatten)]
    limits: LimitArgs,
    #[arg(long, help = BACKUPS_HELP)]
    backups: bool,
    /// A mount point, data directory or volume name [default: the default volume, else the nearest mount]
    #[arg(long, value_name = "VOLUME")]
    mount: Option<PathBuf>,
}

/// Runs the command.
pub(super) fn run(args: &AddArgs) -> CommandResult {
    let volume = find::by_name(args.mount.as_deref(), None)?;
    volume.check_writable()?;
    let (name, location) = (&args.name, &args.location);
    let url = &location.url;
    let credentials = location.credentials()?;
    let request = Request::StoreAdd {
        name: name.clone(),
        place: StorePlace {
            url: url.to_string(),
            endpoint: location.endpoint.clone(),
            region: location.region.clone(),
            compression: args.compression.map(compression_name),
            key: args.key.as_ref().map(ToString::to_string),
            credentials: credentials.as_ref().map(|from| from.file.clone()),
            profile: credentials.as_ref().and_then(|from| from.profile.clone()),
            no_fencing: location.no_fencing,
        },
        fsync: fsync_name(args.fsync).to_owned(),
        limits: args.limits.to_text(),
    };
    Progress::during("contacting the store", || volume.request(&request, TIMEOUT))?;
    let mut lines = vec![format!("added store {name} ({url}) to {}", volume.name())];
    if args.backups {
        let added = format!("the store is added (`nexus-fuse store rm {name}` undoes that), but has no backup");
        lines.push(begin_backups(&volume, name).context(added)?);
    } else {
        lines.push(format!("Send a directory's new content there with `nexus-fuse place DIR {name}`"));
        if !url.is_volatile()
            && volume.status(TIMEOUT).is_ok_and(|status| status.store.is_none() && status.backup.is_none())
        {
            lines.push(format!(
                "The volume has no backup, so that content is lost with this machine: `nexus-fuse store set {name} \
                 --backups` begins backups"
            ));
        }
    }
    if let Some(warning) = volume.status(TIMEOUT).ok().and_then(|status| unencrypted_part(args, &status)) {
        warn(&warning);
    }
    match credentials {
        Some(from) => lines.push(format!("The daemon reads its credentials from {}", printable(&from.file))),
        None if url.is_bucket() => lines.push(
            "It uses the credentials that the daemon was started with, not those of this shell \
             (see --credentials-file)"
                .to_owned(),
        ),
        None => {}
    }
    if location.no_fencing {
        lines.push(NO_FENCING_RISK.to_owned());
    }
    if url.is_volatile() {
        lines.push(
            "It is in memory: its content is LOST when the daemon exits, and reading it then returns EIO".to_owned(),
        );
    }
    print_lines(&lines)
}

/// Says what leaves the machine in the clear, if the user has asked for encryption elsewhere in the volume.
fn unencrypted_part(args: &AddArgs, status: &Status) -> Option<String> {
    let mut stores = status.store.iter().chain(&status.stores);
    if args.key.is_none() {
        let (name, encrypted) = (&args.name, &stores.find(|store| store.encrypted)?.name);
        return Some(format!(
            "unlike store {encrypted}, store {name} is NOT encrypted, since it was added without --key"
        ));
    }
    let of_backups = status.backup.as_ref()?.store.as_ref()?;
    stores.any(|store| store.name == *of_backups && !store.encrypted).then(|| {
        format!(
            "the volume's backups, with the names of all its files, stay in store {of_backups}, which is NOT encrypted"
        )
    })
}
