//! `nexus-fuse umount`, and the `umount.fuse.nexus` helper that umount(8) calls.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use nexus::data_dir::{DataDir, Layout};
use nexus_client::find;
use nexus_control::{ControlError, Request, SharedZoneStatus, calls};
use nexus_errors::{CodedError, CodedResult, Context, error};
use nexus_kernel::util::text::printable;
use nexus_mount::mounting::{self as mount, Unmount};
use nexus_mount::remote::{Farewell, RemoteMount};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::inotify;

use super::{branch, flush};
use crate::exit::CommandResult;
use crate::mount_helper::{UmountCall, enter_namespace, is_in_other_namespace};
use crate::output::{count, duration, size, warn};
use crate::progress::Progress;

/// How long to wait for the daemon to close the volume.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(120);
/// How often to check whether the volume is closed.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long to wait for a reply, so that a hung daemon does not prevent unmounting.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How often `--wait` flushes while programs keep writing, before it tries to unmount.
const MAX_FLUSH_ROUNDS: u32 = 8;
/// How long to wait for a copy of the mount in another namespace, such as a short-lived sandbox.
const NAMESPACE_TIMEOUT: Timespec = Timespec { tv_sec: 5, tv_nsec: 0 };

const EXAMPLES: &str = "\
Examples:
  nexus-fuse umount /mnt/nexus
  nexus-fuse umount --wait /mnt/far      # first finish all uploads
  nexus-fuse umount --lazy /mnt/nexus    # detach now, and exit when the last file is closed

Without --wait, content that has not been uploaded stays safe on the local disk and is uploaded
after the next mount; the command prints how much. With --wait, the volume stays mounted if you
press Ctrl-C or the store does not respond.

Unmounting a volume's last mount also unmounts its branches, and fails if one of them is in use.
umount(8) and fusermount3 -u also work; the daemon then detaches the branches, and closes the volume
in the background.";

/// Unmount a volume or a branch, and wait until the volume is closed
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct UmountArgs {
    /// The mount point
    pub target: PathBuf,
    /// Detach now, even if files are open. The daemon exits when the last one is closed
    #[arg(short, long)]
    lazy: bool,
    /// First wait for all pending uploads. Ctrl-C leaves the volume mounted
    #[arg(short, long, conflicts_with = "lazy")]
    wait: bool,
}

/// Runs the command.
pub(super) fn run(args: &UmountArgs) -> CommandResult {
    if args.wait && RemoteMount::at(&args.target).is_none() {
        upload_all(&args.target)?;
    }
    unmount(&args.target, args.lazy).map(|()| ExitCode::SUCCESS)
}

/// Runs as the helper of umount(8).
pub(crate) fn run_helper(call: &UmountCall) -> CodedResult<()> {
    if let Some(namespace) = &call.namespace {
        enter_namespace(namespace)?;
    }
    match unmount(&call.target, call.lazy) {
        Err(_) if call.force => force(&call.target),
        Err(problem) if call.read_only && super::mount::remount(&call.target, "remount,ro").is_ok() => {
            warn(&format!("{problem}; it is read-only now"));
            Ok(())
        }
        other => other,
    }
}

/// Waits for all pending uploads, including those of writes that arrive meanwhile, up to a limit.
fn upload_all(target: &Path) -> CodedResult<()> {
    let Some(volume) = find::by_mount_point(target)?.or_else(|| find::by_branch_mount_point(target)) else {
        return Err(mount::MountError::NotMounted(target.to_owned()).into());
    };
    for _ in 0..MAX_FLUSH_ROUNDS {
        // Write back dirty pages of memory-mapped files first.
        let synced = std::fs::File::open(target).and_then(|dir| Ok(rustix::fs::syncfs(&dir)?));
        synced.with_context(|| format!("cannot sync {}, so it stays mounted", target.display()))?;
        flush::flush_all(&volume)
            .map_err(|error| error.reword(|error| format!("{error}; {} stays mounted", target.display())))?;
        if flush::pending_bytes(&volume).unwrap_or(0) == 0 {
            break;
        }
    }
    match pending_files(&volume) {
        0 => Ok(()),
        files => Err(error!(
            Unavailable,
            "attached buckets have {} pending upload (see `nexus-fuse status`); {} stays mounted",
            count(files, "file"),
            target.display()
        )),
    }
}

/// The number of files in attached buckets that await upload.
fn pending_files(volume: &find::Volume) -> u64 {
    match volume.status(REQUEST_TIMEOUT) {
        Ok(status) => status.attachments.iter().map(|attached| attached.waiting_files as u64).sum(),
        _ => 0,
    }
}

/// Unmounts `target` and the branches that depend on it, and waits until its daemon has closed the volume.
fn unmount(target: &Path, lazy: bool) -> CodedResult<()> {
    let how = if lazy { Unmount::Lazy } else { Unmount::WhenIdle };
    if let Some(remote) = RemoteMount::at(target) {
        return unmount_remote(&remote, how);
    }
    let Some(volume) = find::by_mount_point(target)? else { return unmount_volume(target, None, &[], how) };
    let others = other_mounts(&volume)?;
    let is_last = is_original(&volume) && others.is_empty() && live_mounts(&volume).len() < 2;
    let branches = branch::unmount_with_volume(&volume, is_last, how)?;
    unmount_volume(target, Some(volume.clone()), &others, how).inspect_err(|_| branch::mount_again(&volume, branches))
}

/// Unmounts a server's files, and waits until the client daemon has sent what is pending.
fn unmount_remote(remote: &RemoteMount, how: Unmount) -> CodedResult<()> {
    let info = remote.info();
    let unreachable = info.as_ref().err().map(ToString::to_string);
    let daemon = info.ok().filter(|_| how == Unmount::WhenIdle);
    let farewell = daemon.as_ref().filter(|daemon| daemon.delegation.is_some()).and_then(|_| remote.farewell().ok());
    mount::unmount(&remote.entry.target, how)?;
    if let Some(why) = unreachable {
        warn(&format!("unmounted, but changes that were not sent to the server may be lost: {why}"));
    }
    let (Some(daemon), start) = (daemon, Instant::now()) else { return Ok(()) };
    let is_bound = |other: &RemoteMount| other.entry.device == remote.entry.device;
    Progress::during("sending pending changes", || {
        while let Some(now) = remote.info().ok().filter(|now| now.pid == daemon.pid) {
            if now.is_mounted && (start.elapsed() > REQUEST_TIMEOUT || RemoteMount::all().iter().any(is_bound)) {
                warn("the daemon keeps running, because its files are still mounted elsewhere");
                return Ok(());
            }
            if start.elapsed() > CLOSE_TIMEOUT {
                let problem = now.problem.unwrap_or_else(|| "the server does not answer".to_owned());
                return Err(error!(
                    TimedOut,
                    "unmounted, but the daemon (process {}) has not finished: {problem}", now.pid
                ));
            }
            std::thread::sleep(CLOSE_POLL_INTERVAL);
        }
        farewell
            .map_or(Ok(()), Farewell::result)
            .map_err(|error| error.reword(|error| format!("unmounted, but {error}")))
    })
}

/// `others` are the bind mounts of `target`.
fn unmount_volume(
    target: &Path,
    volume: Option<find::Volume>,
    others: &[find::Volume],
    how: Unmount,
) -> CodedResult<()> {
    let has_company = |volume| !others.is_empty() || !live_mounts(volume).is_empty();
    if volume.as_ref().is_some_and(|volume| !is_original(volume) && has_company(volume)) {
        // A bind mount, or a mount that a dead daemon left, does not concern the daemon and what it has mounted.
        return mount::unmount(target, how).map_err(CodedError::from);
    }
    if let Some(volume) = &volume
        && let (Some(mount), [first, _, ..]) = (&volume.mount, live_mounts(volume).as_slice())
    {
        return unmount_one_of_several(volume, &mount.target, mount.target == *first, how, !others.is_empty());
    }
    let waiting = volume.as_ref().and_then(flush::pending_bytes).unwrap_or(0);
    // Pending content holds the final backup back, so a restore can lack far more than that content.
    let backup_gap = if waiting > 0 { volume.as_ref().and_then(backup_gap) } else { None };
    let files = volume.as_ref().map_or(0, pending_files);
    let unsent = volume.as_ref().map(unsent_zone_work).unwrap_or_default();
    let attached = volume.clone();
    let data = volume.and_then(|volume| volume.data);
    // The daemon's pid, unless it belongs to another user.
    let holder = data.as_deref().and_then(|data| DataDir::holder(data).ok().flatten()).and_then(|holder| holder.pid);
    let suspended = suspend(attached.as_ref(), how);
    // Only if the daemon responds: the path lookup could hang otherwise.
    let watch = (suspended == Ok(true) && how == Unmount::WhenIdle).then(|| watch_shutdown(target)).flatten();
    mount::unmount(target, how).map_err(|error| {
        if let (Ok(true), Some(volume)) = (&suspended, &attached)
            && let Err(problem) = volume.ask(&Request::Resume, REQUEST_TIMEOUT)
        {
            warn(&format!("cannot mount the zones and attached buckets again: {problem}"));
        }
        // A busy nested mount is the real reason why the outer one is busy.
        suspended.err().unwrap_or_else(|| error.into())
    })?;
    if let Some(other) = others.first() {
        warn(&format!("the volume stays open until its bind mount at {} is unmounted", other.name()));
        return Ok(());
    }
    if watch.is_some_and(|watch| poll(&mut [PollFd::new(&watch, PollFlags::IN)], Some(&NAMESPACE_TIMEOUT)) == Ok(0)) {
        // Whichever namespace keeps the mount still needs its zones and attached buckets.
        if let Some(volume) = attached.as_ref().filter(|_| holder.is_some_and(is_in_other_namespace)) {
            volume.ask(&Request::Resume, REQUEST_TIMEOUT)?;
        }
        warn("the volume stays open, because it is still mounted in another mount namespace");
        return Ok(());
    }
    if waiting > 0 {
        warn(&format!(
            "{} pending upload: it is safe on the local disk, and is uploaded at the next mount (`umount --wait` \
             uploads it first)",
            size(waiting)
        ));
    }
    if let Some(gap) = backup_gap {
        warn(&format!("until then, a restore from the store may {gap}, so keep the data directory"));
    }
    if files > 0 {
        warn(&format!(
            "attached buckets have {} pending upload: the data is safe on the local disk, and is uploaded at the \
             next mount",
            count(files, "file")
        ));
    }
    unsent.iter().for_each(|warning| warn(warning));
    match (data, holder, how) {
        (Some(data), Some(pid), Unmount::WhenIdle) => {
            Progress::during("closing the volume", || wait_until_closed(&data, pid))
        }
        _ => Ok(()),
    }
}

/// Describes what the volume's zones cannot send before it closes.
fn unsent_zone_work(volume: &find::Volume) -> Vec<String> {
    let Ok(mut status) = volume.status(REQUEST_TIMEOUT) else { return Vec::new() };
    if status.shared_zones.is_empty() {
        return Vec::new();
    }
    // A write that is still on its way counts as replicated until it has committed without its replica.
    let has_absent_member = |zone: &SharedZoneStatus| {
        zone.has_quorum && zone.offline.is_none() && zone.members.iter().any(|member| member.reachable == Some(false))
    };
    if status.shared_zones.iter().any(has_absent_member) && volume.ask(&Request::Sync, REQUEST_TIMEOUT).is_ok() {
        status = volume.status(REQUEST_TIMEOUT).unwrap_or(status);
    }
    let stores = volume.call_within(calls::zone_stores(), REQUEST_TIMEOUT).unwrap_or_default();
    let mut warnings = Vec::new();
    for zone in &status.shared_zones {
        let name = printable(&zone.name);
        if let Some(work) = zone.offline.as_ref().filter(|work| work.changes > 0) {
            warnings.push(format!(
                "zone {name} has {} to send: offline work stays on this disk until the zone is online again",
                count(work.changes, "change")
            ));
        }
        if let Some(store) = stores.get(&zone.id).filter(|store| store.pending_bytes > 0)
            && (store.problem.is_some() || zone.offline.is_some() || !zone.has_quorum)
        {
            warnings.push(format!(
                "zone {name} has {} pending upload: it stays on the members' disks until they can reach its store",
                size(store.pending_bytes)
            ));
        }
        let has_other_keeper = zone.members.iter().any(|member| !member.here && !member.witness);
        let is_uploaded = stores.get(&zone.id).is_some_and(|store| store.pending_bytes == 0);
        if zone.lacking_bytes > 0 && has_other_keeper && !is_uploaded && !zone.removed {
            let remedy = if stores.contains_key(&zone.id) { " (`umount --wait` uploads it first)" } else { "" };
            warnings.push(format!(
                "zone {name} has {} with too few copies: if this node has the only one, the other members can't read it \
                 until this volume is mounted again{remedy}",
                size(zone.lacking_bytes)
            ));
        }
    }
    warnings
}

/// What a restore would miss now, in words. Returns `None` if the volume makes no backups, or its daemon does not answer.
fn backup_gap(volume: &find::Volume) -> Option<String> {
    Some(match volume.status(REQUEST_TIMEOUT).ok()?.backup?.age_sec {
        Some(age_sec) => format!("lack all changes of the last {}", duration(age_sec.max(1))),
        None => "find nothing".to_owned(),
    })
}

/// The mount points that the volume's daemon serves and that are still in the mount table, oldest first.
fn live_mounts(volume: &find::Volume) -> Vec<PathBuf> {
    let mut mounts = recorded_mounts(volume);
    mounts.retain(|target| matches!(mount::table::mount_at(target), Ok(Some(entry)) if entry.is_nexus()));
    mounts
}

fn recorded_mounts(volume: &find::Volume) -> Vec<PathBuf> {
    let holder = volume.data.as_deref().and_then(|data| DataDir::holder(data).ok().flatten());
    holder.map(|holder| holder.mounts).unwrap_or_default()
}

/// Unmounts a mount whose daemon goes on serving others. Only the oldest can have zones and buckets mounted inside it.
fn unmount_one_of_several(
    volume: &find::Volume,
    target: &Path,
    is_oldest: bool,
    how: Unmount,
    has_bind_mounts: bool,
) -> CodedResult<()> {
    let suspended = suspend(is_oldest.then_some(volume), how);
    let unmounted = mount::unmount(target, how);
    // Once the daemon has seen the mount end, it has released the mount's files and locks.
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let is_ending = unmounted.is_ok() && how == Unmount::WhenIdle && !has_bind_mounts;
    while is_ending && recorded_mounts(volume).iter().any(|other| other == target) && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(10));
    }
    if unmounted.is_err()
        && suspended == Ok(true)
        && let Err(problem) = volume.ask(&Request::Resume, REQUEST_TIMEOUT)
    {
        warn(&format!("cannot mount the zones and attached buckets again: {problem}"));
    }
    unmounted.map_err(|error| suspended.err().unwrap_or_else(|| error.into()))
}

/// A descriptor that becomes readable when the file system at `target` loses its last mount in any namespace.
/// inotify always reports that, and a watch does not keep a mount busy.
fn watch_shutdown(target: &Path) -> Option<OwnedFd> {
    let watch = inotify::init(inotify::CreateFlags::CLOEXEC).ok()?;
    inotify::add_watch(&watch, target, inotify::WatchFlags::DELETE_SELF).ok()?;
    Some(watch)
}

/// The other mounts of the same file system in this mount namespace.
fn other_mounts(volume: &find::Volume) -> CodedResult<Vec<find::Volume>> {
    let Some(here) = &volume.mount else { return Ok(Vec::new()) };
    let mut others = find::with_bind_mounts()?;
    others.retain(|other| other.mount.as_ref().is_some_and(|mount| mount.device == here.device));
    if let Some(this) = others.iter().rposition(|other| other.mount.as_ref() == Some(here)) {
        others.remove(this);
    }
    Ok(others)
}

/// Whether this is the mount that the daemon made, and not a bind mount of it.
fn is_original(volume: &find::Volume) -> bool {
    volume.mount.as_ref().is_some_and(|mount| recorded_mounts(volume).contains(&mount.target))
}

/// Has the daemon remove its nested mounts. Returns whether it did.
fn suspend(volume: Option<&find::Volume>, how: Unmount) -> CodedResult<bool> {
    let Some(volume) = volume else { return Ok(false) };
    match volume.ask(&Request::Suspend { lazy: how == Unmount::Lazy }, REQUEST_TIMEOUT) {
        Ok(_) => Ok(true),
        Err(ControlError::Refused(problem)) if volume.data.is_some() => Err(problem),
        // A dead or hung daemon must not prevent the unmount.
        Err(_) => Ok(false),
    }
}

fn wait_until_closed(data: &Path, pid: u32) -> CodedResult<()> {
    let deadline = Instant::now() + CLOSE_TIMEOUT;
    while let Ok(Some(holder)) = DataDir::holder(data) {
        if holder.pid.is_some_and(|now| now != pid) {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(error!(
                TimedOut,
                "unmounted, but the daemon (process {pid}) has not closed the volume after {} seconds; see {}",
                CLOSE_TIMEOUT.as_secs(),
                Layout::of(data).daemon_log.display()
            ));
        }
        std::thread::sleep(CLOSE_POLL_INTERVAL);
    }
    Ok(())
}

/// Aborts the mount's connection, so that calls which wait for its daemon fail, and detaches it.
fn force(target: &Path) -> CodedResult<()> {
    use rustix::mount::UnmountFlags;
    let remote = RemoteMount::at(target).map(|remote| remote.entry);
    let Some(mount) = remote.or(find::by_mount_point(target)?.and_then(|volume| volume.mount)) else {
        return Err(error!(NotMounted, "{} is not a Nexus mount point", target.display()));
    };
    rustix::mount::unmount(&mount.target, UnmountFlags::FORCE | UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)
        .with_context(|| format!("cannot force the unmount of {}", target.display()))
}
