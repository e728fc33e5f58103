//! `nexus-fuse attach`: shows an existing bucket's objects as files in a directory.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Arg, Args};
use nexus::config::input;
use nexus::state::ConditionKind;
use nexus_client::{find, rooted};
use nexus_control::{Request, Spec};
use nexus_errors::{CodedResult, Context, error};
use nexus_kernel::util::text::printable;

use crate::args::{LimitArgs, LocationArgs};
use crate::exit::CommandResult;
use crate::output::{print_line, warn};
use crate::progress::Progress;

/// How long a request about an attached bucket may take, which includes contacting it.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

const EXAMPLES: &str = "\
Examples:
  mkdir /mnt/nexus/data && nexus-fuse attach s3://bucket/prefix /mnt/nexus/data --region eu-west-1
  nexus-fuse attach s3://bucket /mnt/nexus/logs --read-only --refresh 60
  nexus-fuse attach s3://bucket /mnt/nexus/x --endpoint http://127.0.0.1:9000
  nexus-fuse attach s3://bucket /mnt/nexus/slow --max-requests 4 --download-limit 10M
  nexus-fuse attach s3://theirs /mnt/nexus/theirs --credentials-file ~/theirs --profile work

Each object is a file and each common prefix a directory, for reading and writing. Files are
uploaded whole at close and fsync, and close reports whether that succeeded. While the bucket is
unreachable they wait on the local disk. There are no links, and files have no owners or
permissions of their own. If the directory is private, they all get its owner and its permissions.
The manual lists the other differences.

The bucket is attached again at every mount, until you `detach` it. The daemon uses the credentials
that it was started with (see `mount --help`), or those in --credentials-file. `store set` changes
the limits.";

/// Show an existing bucket's objects as files in a directory
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, mut_args(existing_bucket))]
pub(crate) struct AttachArgs {
    #[command(flatten)]
    location: LocationArgs,
    /// An empty directory in a mounted volume. In a volume of `serve`, it is created if missing
    pub target: PathBuf,
    /// How soon other clients' changes become visible: seconds, or a time such as 5m
    #[arg(long, value_name = "SECONDS", default_value_t = 5, value_parser = input::seconds)]
    refresh: u64,
    /// Reject changes
    #[arg(long)]
    read_only: bool,
    /// Keep modification times in object metadata, as rclone and s3fs do, so that rsync -a skips unchanged files. Costs
    /// one request for each file that is examined
    #[arg(long)]
    keep_mtime: bool,
    #[command(flatten)]
    limits: LimitArgs,
}

/// Runs the command.
pub(super) fn run(args: &AttachArgs) -> CommandResult {
    let target = resolve(&args.target)?;
    let location = &args.location;
    let credentials = location.credentials()?;
    let spec = Spec {
        number: Spec::new_number(),
        path: PathBuf::new(),
        directory: None,
        url: location.url.to_existing(),
        endpoint: location.endpoint.clone(),
        region: location.region.clone(),
        profile: credentials.as_ref().and_then(|from| from.profile.clone()),
        credentials: credentials.map(|from| from.file),
        refresh_sec: args.refresh,
        read_only: args.read_only,
        limits: args.limits.change().apply_to(Default::default()).into(),
    };
    let request = match args.keep_mtime {
        true => Request::AttachKeepingMtime { target: target.clone(), spec },
        false => Request::Attach { target: target.clone(), spec },
    };

    if let Some((volume, _)) = rooted::locate(&args.target).filter(|(volume, _)| volume.is_served()) {
        rooted::make_directory(&volume, &target)?;
    }
    Progress::during("contacting the bucket", || volume_at(&target)?.request(&request, TIMEOUT))?;
    let conditions = volume_at(&target)?.status(TIMEOUT).map(|status| status.health.conditions).unwrap_or_default();
    conditions
        .iter()
        .filter(|found| {
            found.kind == ConditionKind::AttachmentUnconditional && found.message.contains(&location.url.to_existing())
        })
        .for_each(|found| warn(&found.message));
    print_line(&format!("{} is attached at {}", location.url, printable(&target)))
}

/// Parses the URL as that of an existing bucket, whose prefix is taken literally.
fn existing_bucket(arg: Arg) -> Arg {
    match arg.get_id().as_str() {
        "url" => arg
            .value_parser(nexus::config::StoreUrl::parse_existing)
            .help("Bucket and prefix: s3://BUCKET/PREFIX, gs://... or az://..."),
        _ => arg,
    }
}

/// Resolves an attachment's directory to its path in the mount table.
pub(super) fn resolve(target: &Path) -> CodedResult<PathBuf> {
    if let Some((_, path)) = rooted::locate(target) {
        return Ok(path);
    }
    // Falls back to an ancestor: the root of an unreachable bucket can't be examined, and a deleted directory must still
    // be accepted so that it can be detached.
    let through = |path: &Path, above: &Path| Some(above.canonicalize().ok()?.join(path.strip_prefix(above).ok()?));
    let above = || {
        let absolute = std::path::absolute(target).ok()?;
        absolute.ancestors().skip(1).find_map(|above| through(&absolute, above))
    };
    let path = target.canonicalize().or_else(|error| above().ok_or(error));
    path.with_context(|| format!("cannot access {}", printable(&target)))
}

/// The volume whose daemon attaches and detaches buckets at `target`.
pub(super) fn volume_at(target: &Path) -> CodedResult<find::Volume> {
    if let Some((volume, _)) = rooted::locate(target) {
        return Ok(volume);
    }
    let mounted = find::with_bind_mounts()?;
    let point = |volume: &find::Volume| volume.mount.as_ref().map(|mount| mount.target.clone());
    let containing = mounted.into_iter().filter(|volume| point(volume).is_some_and(|point| target.starts_with(point)));
    let volume = containing.max_by_key(|volume| point(volume).map_or(0, |point| point.components().count()));
    volume.ok_or_else(|| error!(NotMounted, "{} is not on a Nexus mount", printable(&target)))
}
