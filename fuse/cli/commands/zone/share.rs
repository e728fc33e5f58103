//! `nexus-fuse share` and `join`, and the directories that zones are mounted on.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nexus::zones::Invite;
use nexus_kernel::text::printable;
use nexus_kernel::{Clock, SystemClock};
use serde_json::json;

use super::{Output, ask_volume, text_of, volume_of};
use crate::cli::find;
use crate::cli::zone_args::{JoinArgs, ShareArgs};
use crate::control::ZoneRequest;

/// Makes a directory a zone.
pub(super) fn share(args: &ShareArgs) -> Result<Output, String> {
    let (volume, path) = find::containing_zones(&args.path)?;
    let metadata = path.symlink_metadata().map_err(|error| format!("{}: {error}", path.display()))?;
    if !metadata.is_dir() {
        return Err(format!("{} is no directory", path.display()));
    }
    let own = path.file_name().map(|name| name.to_string_lossy().into_owned());
    let name = args.name.clone().or(own).ok_or("the root of a volume can't be shared: share a directory below it")?;
    let mounts = crate::mount::table::mounts().map_err(|error| format!("cannot read the mount table: {error}"))?;
    if let Some(inner) =
        mounts.iter().find(|inner| !inner.is_zone() && inner.target != path && inner.target.starts_with(&path))
    {
        let (what, at) = (&inner.source, inner.target.display());
        return Err(format!("{what} is mounted at {at}, which the zone would hide: detach or unmount it first"));
    }
    let users = open_below(&path);
    if let Some(user) = users.first() {
        return Err(format!(
            "{} is in use by {user}{}: end it first, or what it writes from now on would fail",
            path.display(),
            if users.len() > 1 { format!(" and {} more", users.len() - 1) } else { String::new() }
        ));
    }
    // What programs wrote through mmap is a part of it.
    let synced = std::fs::File::open(&path).and_then(|dir| Ok(rustix::fs::syncfs(&dir)?));
    synced.map_err(|error| format!("cannot flush {}: {error}", path.display()))?;
    let (inode, ttl_sec, replicas) = (metadata.ino(), args.ttl.as_secs(), args.replicas);
    let ask = ZoneRequest::Share { inode, name: name.clone(), ttl_sec, replicas, open: args.open };
    let invite = text_of(ask_volume(&volume, ask)?)?;
    if !args.json {
        eprintln!("{} is zone {} from now on. To join it, elsewhere:", printable(&path), printable(&name));
        eprintln!("  nexus-fuse join INVITE DIRECTORY        with this invitation, which works once:");
    }
    let json = json!({ "zone": name, "path": path.to_string_lossy(), "invitation": invite });
    Ok(Output { lines: vec![invite], json })
}

/// Processes with open files or their working directory at or below a path, as far as this
/// user can tell.
fn open_below(path: &Path) -> Vec<String> {
    let own = std::process::id().to_string();
    let mut found = Vec::new();
    for process in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let pid = process.file_name().to_string_lossy().into_owned();
        if pid == own || !pid.bytes().all(|byte| byte.is_ascii_digit()) {
            continue;
        }
        let links = std::fs::read_dir(process.path().join("fd")).into_iter().flatten().flatten();
        let links = links.map(|entry| entry.path()).chain([process.path().join("cwd")]);
        if links.filter_map(|link| std::fs::read_link(link).ok()).any(|target| target.starts_with(path)) {
            let name = std::fs::read_to_string(process.path().join("comm")).unwrap_or_default();
            found.push(format!("{} (process {pid})", name.trim()));
        }
    }
    found
}

/// Joins a zone.
pub(super) fn join(args: &JoinArgs) -> Result<Output, String> {
    // The shell splits an unquoted invitation where it was wrapped.
    let joined = |words: &[PathBuf]| words.iter().map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ");
    if args.witness {
        if args
            .places
            .last()
            .is_some_and(|last| args.places.len() > 1 && last.as_os_str().as_encoded_bytes().contains(&b'/'))
        {
            return Err("a witness is mounted nowhere: give the invitation alone, and --mount to say which node".into());
        }
        let ask = ZoneRequest::Witness { invite: invitation(&joined(&args.places))? };
        let name = text_of(ask_volume(&volume_of(args.mount.as_deref())?, ask)?)?;
        return Ok(Output::message(&name, format!("this node is a witness of zone {name}")));
    }
    let Some((directory, words)) = args.places.split_last() else {
        return Err("give an invitation and a directory, or the directory of a zone".to_owned());
    };
    if words.is_empty() && !directory.exists() {
        // An invitation is a secret, so it is not repeated in the error.
        return Err(match Invite::parse_any_age(&directory.to_string_lossy()) {
            Ok(_) => "give a directory after the invitation: `nexus-fuse join INVITATION DIRECTORY`".to_owned(),
            Err(_) => format!("{} is not there: give an invitation and a directory", directory.display()),
        });
    }
    check_on_mount(directory)?;
    let text = joined(words);
    let source = match invitation(&text) {
        _ if words.is_empty() => Source::Invitation(None),
        Ok(invite) => Source::Invitation(Some(invite)),
        Err(error) => {
            path_from_node(text.trim().trim_matches(['"', '\'', '`', '<', '>'])).map(Source::Node).ok_or(error)?
        }
    };
    on_empty_directory(directory, |volume, path, inode| {
        let ask = match source {
            Source::Invitation(invite) => ZoneRequest::Join { invite, inode },
            Source::Node((address, names)) => ZoneRequest::JoinByPath { address, names, inode },
        };
        Ok(Output::mounted(&text_of(ask_volume(volume, ask)?)?, path))
    })
}

/// How a zone is joined.
enum Source {
    /// With an invitation, or without one where an open zone stands.
    Invitation(Option<String>),
    /// By a node's address and a path.
    Node((String, Vec<String>)),
}

/// Validates a pasted invitation, and returns it as it was printed.
fn invitation(pasted: &str) -> Result<String, String> {
    Invite::parse(pasted, SystemClock.now()).and_then(|invite| invite.to_text()).map_err(|error| error.to_string())
}

/// The node and the names of `nexus://HOST:PORT/PATH`, where that is no invitation.
fn path_from_node(text: &str) -> Option<(String, Vec<String>)> {
    let (address, path) = text.strip_prefix("nexus://")?.split_once('/')?;
    let names: Vec<String> = path.split('/').filter(|name| !name.is_empty()).map(str::to_owned).collect();
    let is_invitation = names.first().is_some_and(|name| name == "join");
    let has_port = address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    let address = if has_port { address.to_owned() } else { format!("{address}:{}", nexus::zones::DEFAULT_PORT) };
    (!is_invitation && !names.is_empty()).then_some((address, names))
}

/// Fails unless the directory, or its parent if it is missing, is on a mount of Nexus.
fn check_on_mount(directory: &Path) -> Result<(), String> {
    let parent = directory.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    find::containing_zones(if directory.exists() { directory } else { parent }).map(drop)
}

/// Calls `mount` with the volume, the path and the inode number of an empty directory. A missing directory is
/// created, and removed again if that fails.
pub(super) fn on_empty_directory(
    wanted: &Path,
    mount: impl FnOnce(&find::Volume, &Path, u64) -> Result<Output, String>,
) -> Result<Output, String> {
    let is_new = !wanted.exists();
    if is_new {
        // Nothing is made where nothing can be joined.
        check_on_mount(wanted)?;
        std::fs::create_dir(wanted).map_err(|error| format!("cannot make {}: {error}", wanted.display()))?;
    }
    let result = empty_directory(wanted).and_then(|(volume, path, inode)| mount(&volume, &path, inode));
    if result.is_err() && is_new {
        // Fails, as it should, if a zone stands there after all.
        let _ = std::fs::remove_dir(wanted);
    }
    result
}

/// An empty directory on a mount, or one that a zone stands at which was not joined. The mount, its path, and its
/// inode number.
fn empty_directory(wanted: &Path) -> Result<(find::Volume, PathBuf, u64), String> {
    let (volume, path) = find::containing_zones(wanted)?;
    if volume.mount.as_ref().is_some_and(|mount| mount.is_zone() && mount.target == path) {
        return Err(format!("a zone is mounted at {} already: see `nexus-fuse zone ls`", path.display()));
    }
    let failed = |error| format!("{}: {error}", path.display());
    let metadata = path.symlink_metadata().map_err(failed)?;
    let first = std::fs::read_dir(&path).and_then(|mut entries| entries.next().transpose());
    let is_empty = match first {
        Ok(first) => first.is_none(),
        // Where the zone stands already, it is only to be joined.
        Err(error) if error.raw_os_error() == Some(rustix::io::Errno::REMOTE.raw_os_error()) => true,
        Err(error) => return Err(failed(error)),
    };
    if !metadata.is_dir() || !is_empty {
        return Err(format!("{} is not an empty directory", path.display()));
    }
    Ok((volume, path, metadata.ino()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_from_a_node_is_no_invitation() {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        assert_eq!(path_from_node("nexus://a:1/x/y/"), Some(("a:1".into(), names(&["x", "y"]))));
        assert_eq!(path_from_node("nexus://a/x"), Some(("a:7420".into(), names(&["x"]))));
        assert_eq!(path_from_node("nexus://[::1]:9//x"), Some(("[::1]:9".into(), names(&["x"]))));
        for other in ["nexus://a:1/join/AAAA", "nexus://a:1/", "nexus://a:1", "/x/y"] {
            assert_eq!(path_from_node(other), None, "{other}");
        }
    }
}
