//! `nexus-fuse attach` and `nexus-fuse detach`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use nexus_kernel::text::printable;

use crate::attach::{Spec, SpecLimits};
use crate::cli::attach_args::AttachArgs;
use crate::cli::find;
use crate::control::{ControlError, Reply, Request, StoreLimitsText};

/// Longest that a daemon asks a bucket whether it answers, and then some.
const PATIENCE: Duration = Duration::from_secs(60);

/// Attaches a bucket; answers what to print.
pub fn attach(args: &AttachArgs) -> Result<String, String> {
    let target = absolute(&args.target)?;
    let place = &args.place;
    let credentials = place.credentials()?;
    let spec = Spec {
        number: Spec::new_number(),
        path: PathBuf::new(),
        directory: None,
        url: place.url.to_existing(),
        endpoint: place.endpoint.clone(),
        region: place.region.clone(),
        profile: credentials.as_ref().and_then(|from| from.profile.clone()),
        credentials: credentials.map(|from| from.file),
        refresh_sec: args.refresh,
        read_only: args.read_only,
        limits: args.limits.change().over(Default::default()).into(),
    };
    let request = match args.keep_mtime {
        true => Request::AttachKeepingMtime { target: target.clone(), spec },
        false => Request::Attach { target: target.clone(), spec },
    };
    ask(&target, &request)?;
    Ok(format!("{} is attached at {}", printable(&place.url.to_string()), printable(&target)))
}

/// Detaches what is attached at `target`; answers what to print.
pub fn detach(target: &Path, discard: bool) -> Result<String, String> {
    let target = absolute(target)?;
    ask(&target, &Request::Detach { target: target.clone(), discard })?;
    Ok(format!("{} is detached; its objects stay in the bucket", printable(&target)))
}

/// Changes the limits of what is attached at `target`; answers them.
pub fn set(target: &Path, limits: StoreLimitsText) -> Result<SpecLimits, String> {
    let target = absolute(target)?;
    match ask(&target, &Request::AttachmentSet { target: target.clone(), limits })? {
        Reply::Limits { limits } => Ok(limits),
        other => Err(find::unexpected(&other)),
    }
}

/// The absolute path without links, as the mount table writes it.
fn absolute(target: &Path) -> Result<PathBuf, String> {
    // The root of an attached bucket that does not answer need not be looked at, and a directory that is gone can
    // still be named, to have what was attached there forgotten.
    let through = |path: &Path, above: &Path| Some(above.canonicalize().ok()?.join(path.strip_prefix(above).ok()?));
    let above = || {
        let absolute = std::path::absolute(target).ok()?;
        absolute.ancestors().skip(1).find_map(|above| through(&absolute, above))
    };
    let path = target.canonicalize().or_else(|error| above().ok_or(error));
    path.map_err(|error| format!("{} can't be used: {error}", printable(&target)))
}

fn ask(target: &Path, request: &Request) -> Result<Reply, String> {
    let mounted = find::mounted()?;
    let point = |volume: &find::Volume| volume.mount.as_ref().map(|mount| mount.target.clone());
    let around = mounted.into_iter().filter(|volume| point(volume).is_some_and(|point| target.starts_with(point)));
    let volume = around.max_by_key(|volume| point(volume).map_or(0, |point| point.components().count()));
    let volume = volume.ok_or_else(|| format!("{} is not below a mount of Nexus", printable(&target)))?;
    match volume.ask(request, PATIENCE) {
        Ok(reply) => Ok(reply),
        Err(ControlError::NobodyThere(_)) => Err(format!("the daemon of {} is gone: mount it again", volume.name())),
        Err(error) => Err(error.to_string()),
    }
}
