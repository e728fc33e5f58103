//! `nexus-fuse share`: shares a directory with other machines, as a zone that they can join.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use nexus::config::input;
use nexus::state::ConditionKind;
use nexus::zones::{Invite, ZoneIds, ZoneMode};
use nexus_client::{find, lookup, rooted};
use nexus_control::{MountStatus, NewShare, SharedZoneStatus, calls};
use nexus_errors::combinations::{self, Operation, Situation};
use nexus_errors::{CodedResult, Context, error};
use nexus_kernel::Timestamp;
use nexus_kernel::util::text::printable;
use nexus_mount::daemon::logger::rfc3339;
use nexus_mount::mounting::MountOptions;
use nexus_mount::mounting::table::Entry;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use serde_json::json;

use super::zone::store::{NewStoreFlags, show};
use super::zone::{Target, describe_ids, describe_mode, parse_mode, parse_replicas, parse_ttl};
use crate::exit::CommandResult;
use crate::output::{Format, duration, warn};
use crate::progress::Progress;
use crate::services::{Occasion, warn_of_unshared_rights};
use crate::snapshots::zones::warn_of_schedules_above;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse share /mnt/nexus/project    # make it a zone, and print an invitation
  nexus-fuse share /mnt/nexus/project --name p --ttl 7d
  nexus-fuse share /mnt/nexus/project --replicas 3
  nexus-fuse share /mnt/nexus/project --mode fast --ids names
  nexus-fuse share /mnt/nexus/project --mode eventual    # members can work offline
  nexus-fuse share /mnt/nexus/work/plans --open
  nexus-fuse share /mnt/nexus/data --store s3://team/data    # can outgrow its members' disks

The directory looks the same on this machine, and appears on other nodes once they join. No file
in it may be open while it is being shared.

When fsync or close returns, the written content is on --replicas nodes, so losing one disk loses
none of it. The other members fetch content as they read it. Unless the mode is eventual, every
change needs a quorum: with two nodes both must be up, and with three, one may be down. The daemon
listens on the address given to `mount --listen`, or else on port 7420.

--ids says who owns the files on each member, and cannot be changed later. own: the user who mounted
the volume there. names: the user and group with the same names. numeric: those with the same ids.
With own and names, setuid and setgid programs, file capabilities and device nodes have no effect.
In any zone, a member can also choose its own user with `join --owner` or `zone owner`.";

/// What the modes strong and fast mean for availability.
const AVAILABILITY: &str = "Changes need a majority of the members: with two, both must be up; with three, one may be \
                            down. Otherwise changes wait and then fail.";
/// What the mode eventual means for it.
const EVENTUAL_AVAILABILITY: &str = "Members share changes while a majority of them is connected. Offline, a member \
                                     reads only the content that it has: see `nexus-fuse zone pin`. If changes \
                                     conflict, both versions stay.";

/// Share a directory with other machines, as a zone that they can join
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ShareArgs {
    /// A directory on a Nexus mount, or of a served volume
    pub path: PathBuf,
    /// The zone's name [default: the directory's name]
    #[arg(long)]
    name: Option<String>,
    /// How long the invitation is valid, such as 30m, 24h or 7d
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = parse_ttl)]
    ttl: Duration,
    /// How many nodes keep a copy of the content, including this one [default: 2]
    #[arg(long, value_name = "N", value_parser = parse_replicas)]
    replicas: Option<u32>,
    /// Let members of the parent zone join without an invitation
    #[arg(long)]
    open: bool,
    /// The zone's mode: strong, fast, or eventual for offline work (see `zone mode`) [default: strong]
    #[arg(long, value_name = "MODE", value_parser = parse_mode)]
    mode: Option<ZoneMode>,
    /// Who owns the files on each member: own, names or numeric [default: as in the enclosing zone; else own, or
    /// numeric if root mounted the volume]
    #[arg(long, value_name = "MAPPING", value_parser = parse_ids)]
    ids: Option<ZoneIds>,
    #[command(flatten)]
    format: Format,
    #[command(flatten)]
    store: NewStoreFlags,
}

/// Runs the command.
pub(super) fn run(args: &ShareArgs) -> CommandResult {
    let (volume, path) = lookup::of_path(&args.path)?;
    volume.check_writable()?;
    let dir_name = path.file_name().map(|name| name.to_string_lossy().into_owned());
    let name = args.name.clone().or(dir_name).ok_or_else(|| {
        error!(InvalidInput, "the root of a volume can't be shared").hint("share a directory below it")
    })?;
    let setup = args.store.to_setup()?;
    let outer = Target::at(&args.path, None).ok().map(|target| target.zone);
    let progress = Progress::spinner("looking for open files");
    let inode = match rooted::locate(&args.path) {
        Some(_) => rooted::find_directory(&volume, &path)?,
        None => prepare(&volume, &path, &progress)?,
    };
    let ttl_sec = args.ttl.as_secs();
    let mode = args.mode.unwrap_or_default();
    let share =
        NewShare { inode, name: name.clone(), ttl_sec, replicas: args.replicas, open: args.open, mode, ids: args.ids };
    let call = match setup {
        Some(setup) => calls::share_with_store(share, setup),
        None => calls::share(share),
    };
    let dir = crate::snapshots::directory(&args.path).ok();
    let snapshots = volume.call(calls::list_snapshots(dir, false)).unwrap_or_default();
    let has_snapshots = snapshots.iter().any(|snapshot| snapshot.of.directory.0.starts_with(&path));
    progress.set_phase(&format!("moving the files into zone {name}"));
    let invite = volume.call(call)?;
    drop(progress);
    // The zone exists now, so nothing below may keep the invitation from being printed.
    let parsed = Invite::parse_any_age(&invite).ok();
    let expires = parsed.as_ref().and_then(|parsed| i64::try_from(parsed.expires_s).ok());
    let zone = parsed.and_then(|parsed| status_of(&volume, &parsed.zone.to_string()));
    for condition in zone.iter().flat_map(|zone| &zone.conditions) {
        if condition.kind == ConditionKind::ZoneNotBackedUp {
            warn(&condition.message);
        }
    }
    let stores = show::stores_of(&volume).unwrap_or_default();
    let store = zone.as_ref().and_then(|zone| stores.get(&zone.id));
    if store.is_none()
        && let Some(outer) = outer
        && stores.contains_key(&outer.id)
    {
        warn(&format!(
            "the store of zone {} is not inherited: the content of zone {name} is on its members' disks, and leaves \
             that store's backups. `nexus-fuse zone store` gives it a store of its own",
            outer.name
        ));
    }
    let ids = zone.map(|zone| zone.ids);
    if has_snapshots {
        warn(
            "its earlier snapshots stay on this machine. They cannot be restored or undone any more: read them with \
             `nexus-fuse branch create --from`",
        );
    }
    warn_of_schedules_above(&volume, &path);
    warn_of_unshared_rights(&volume, Occasion::Share, &path);
    if !args.format.json {
        eprintln!("{} is now zone {}.", printable(&path), printable(&name));
        let availability = if mode == ZoneMode::Eventual { EVENTUAL_AVAILABILITY } else { AVAILABILITY };
        eprintln!("The mode is {}.\n{availability}", describe_mode(mode.name()));
        if let Some(ids) = &ids {
            eprintln!("The ids are {}.", printable(&describe_ids(ids)));
        }
        if let Some(store) = store {
            let kept = show::kept_backups(store.keep_backups_seconds, &store.keep_tiers);
            eprintln!("Its content and backups go to {}; {kept}.", printable(&show::address(store)));
        }
        let at = expires.map(|sec| format!(", at {}", rfc3339(Timestamp { sec, nsec: 0 }))).unwrap_or_default();
        eprintln!("The invitation expires in {}{at}.", duration(ttl_sec));
        eprintln!("On another machine, run `nexus-fuse join INVITATION DIRECTORY` with this single-use invitation:");
    }
    let json = json!({
        "zone": name,
        "path": path.to_string_lossy(),
        "invitation": invite,
        "expires": expires,
        "mode": mode.name(),
        "ids": ids,
        "store": store,
    });
    args.format.print(&[invite], &json)
}

fn parse_ids(text: &str) -> CodedResult<ZoneIds> {
    ZoneIds::named(&input::keyword(text)).ok_or_else(|| error!(InvalidInput, "expected own, names or numeric"))
}

fn status_of(volume: &find::Volume, id: &str) -> Option<SharedZoneStatus> {
    volume.call(calls::list_zones()).ok()?.zones.into_iter().find(|zone| zone.id == id)
}

/// Checks that nothing on this machine uses a directory of a mount, and flushes it. Returns its inode number.
fn prepare(volume: &find::Volume, path: &Path, progress: &Progress) -> CodedResult<u64> {
    let metadata = path.symlink_metadata().with_context(|| path.display())?;
    if !metadata.is_dir() {
        return Err(error!(InvalidInput, "{} is not a directory", path.display()));
    }
    let mounts = nexus_mount::mounting::table::mounts().context("cannot read the mount table")?;
    if let Some(inner) =
        mounts.iter().find(|inner| !inner.is_zone() && inner.target != path && inner.target.starts_with(path))
    {
        let (what, at) = (&inner.source, inner.target.display());
        combinations::check(Operation::Share, Situation::BucketBelow).context(format!("{what} is mounted at {at}"))?;
    }
    let paths = in_every_mount(volume, path)?;
    let users = processes_using(&paths, &mounts);
    if let Some(user) = users.first() {
        return Err(error!(
            Busy,
            "{} is in use by {user}{}",
            path.display(),
            if users.len() > 1 { format!(" and {} more", users.len() - 1) } else { String::new() }
        )
        .hint("stop it first, because its later writes would fail"));
    }
    // Write back dirty pages of memory-mapped files, so that the zone includes them.
    progress.set_phase("flushing");
    for shown in &paths {
        let synced = match std::fs::File::open(shown) {
            // A view that hides the directory, or that is closed, cannot write to it.
            Err(error)
                if *shown != path && matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) =>
            {
                Ok(())
            }
            dir => dir.and_then(|dir| Ok(rustix::fs::syncfs(&dir)?)),
        };
        synced.with_context(|| format!("cannot flush {}", shown.display()))?;
    }
    Ok(metadata.ino())
}

/// The paths of the directory `path` in all mounts of its volume. Fails if it contains the root of one.
fn in_every_mount(volume: &find::Volume, path: &Path) -> CodedResult<Vec<PathBuf>> {
    let mut paths = vec![path.to_owned()];
    let status = volume.status(Duration::from_secs(30))?;
    let subdir = |mount: &MountStatus| MountOptions::parse(&mount.options).unwrap_or_default().relative_subdir();
    let own = status.mounts.iter().filter_map(|mount| Some((mount, path.strip_prefix(&mount.target).ok()?)));
    let Some((own, rest)) = own.min_by_key(|(_, rest)| rest.as_os_str().len()) else { return Ok(paths) };
    let in_volume = subdir(own).join(rest);
    // The daemon refuses the volume's root itself.
    for mount in status.mounts.iter().filter(|_| in_volume.file_name().is_some()) {
        if subdir(mount).starts_with(&in_volume) {
            return Err(error!(Busy, "{} is a mount of that directory or one in it", printable(&mount.target))
                .hint("unmount it first"));
        }
        paths.extend(
            in_volume
                .strip_prefix(subdir(mount))
                .map(|rest| mount.target.join(rest))
                .ok()
                .filter(|other| other != path),
        );
    }
    Ok(paths)
}

/// The processes, visible to this user, that have an open file or their working directory at or below one of `paths`.
fn processes_using(paths: &[PathBuf], mounts: &[Entry]) -> Vec<String> {
    let own = std::process::id().to_string();
    let mut found = Vec::new();
    for process in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let pid = process.file_name().to_string_lossy().into_owned();
        if pid == own || !pid.bytes().all(|byte| byte.is_ascii_digit()) {
            continue;
        }
        let links = std::fs::read_dir(process.path().join("fd")).into_iter().flatten().flatten();
        let mut links = links.map(|entry| entry.path()).chain([process.path().join("cwd")]);
        if links.any(|link| leads_below(&link, paths, mounts)) {
            let name = std::fs::read_to_string(process.path().join("comm")).unwrap_or_default();
            found.push(format!("{} (process {pid})", name.trim()));
        }
    }
    found
}

/// Whether a link in /proc leads to a file at or below one of `paths`. In another mount namespace, the same path can be
/// on another file system.
fn leads_below(link: &Path, paths: &[PathBuf], mounts: &[Entry]) -> bool {
    let Ok(target) = std::fs::read_link(link) else { return false };
    if !paths.iter().any(|path| target.starts_with(path)) {
        return false;
    }
    // With these flags, Linux does not ask that file system's daemon, which may not respond.
    match statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::empty()) {
        Ok(file) => {
            let device = (file.stx_dev_major, file.stx_dev_minor);
            mounts.iter().any(|mount| mount.is_ours() && mount.device == device)
        }
        Err(error) => error != rustix::io::Errno::NOENT,
    }
}
