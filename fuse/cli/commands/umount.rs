//! `nexus-fuse umount`, and what umount(8) calls as `umount.fuse.nexus`.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::{Duration, Instant};

use nexus::config::ByteSize;
use nexus::folder::{DataFolder, Layout};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::inotify;

use super::flush;
use crate::cli::find;
use crate::control::{ControlError, Reply, Request};
use crate::mount::{self, Unmount};

/// How long a daemon may take to close its volume before the command stops waiting.
const PATIENCE: Duration = Duration::from_secs(120);
/// How long a daemon may take to say what waits for its store.
const STATUS_PATIENCE: Duration = Duration::from_secs(5);
/// How often all is sent, while somebody writes, before unmounting is tried.
const MOST_ROUNDS: u32 = 8;
/// How long a copy of the mount in another namespace, such as a short-lived sandbox, is waited for.
const COPY_PATIENCE: Timespec = Timespec { tv_sec: 5, tv_nsec: 0 };
/// Pause between two looks at a daemon that is closing.
const PAUSE: Duration = Duration::from_millis(10);

/// Waits until what is only on this disk is in its store, what comes meanwhile included, as far as that
/// ends. `target` stays mounted if that can't be.
pub fn send_all(target: &Path) -> Result<(), String> {
    let Some(volume) = find::by_mount_point(target)? else {
        return Err(mount::MountError::NotMounted(target.to_owned()).to_string());
    };
    for _ in 0..MOST_ROUNDS {
        // What programs wrote through mmap is handed over first.
        let synced = std::fs::File::open(target).and_then(|dir| Ok(rustix::fs::syncfs(&dir)?));
        synced.map_err(|error| format!("{} can't be synced, and stays mounted: {error}", target.display()))?;
        flush::flush_all(&volume).map_err(|problem| format!("{problem}; {} stays mounted", target.display()))?;
        if flush::waiting_bytes(&volume).unwrap_or(0) == 0 {
            break;
        }
    }
    match waiting_files(&volume) {
        0 => Ok(()),
        files => Err(format!(
            "attached buckets have not taken {files} of their files yet (see `nexus-fuse status`); {} stays mounted",
            target.display()
        )),
    }
}

/// Files that wait for attached buckets.
fn waiting_files(volume: &find::Volume) -> usize {
    match volume.ask(&Request::Status, STATUS_PATIENCE) {
        Ok(Reply::Status(status)) => status.attachments.iter().map(|attached| attached.waiting_files).sum(),
        _ => 0,
    }
}

/// Unmounts `target`, and waits until its daemon has closed the volume.
pub fn run(target: &Path, how: Unmount) -> Result<(), String> {
    let volume = find::by_mount_point(target)?;
    let others = volume.as_ref().map(other_mounts).transpose()?.unwrap_or_default();
    if !others.is_empty() && volume.as_ref().is_some_and(|volume| !is_original(volume)) {
        // The daemon, its zones and its attached buckets are not affected by the end of a bind mount.
        return mount::unmount(target, how).map_err(|error| error.to_string());
    }
    let waiting = volume.as_ref().and_then(flush::waiting_bytes).unwrap_or(0);
    let files = volume.as_ref().map_or(0, waiting_files);
    let attached = volume.clone();
    let data = volume.and_then(|volume| volume.data);
    // Who has it now; somebody who can't be asked for belongs to another user.
    let holder = data.as_deref().and_then(|data| DataFolder::holder(data).ok().flatten()).and_then(|holder| holder.pid);
    let suspended = suspend(attached.as_ref(), how);
    // Only if the daemon answers: looking the path up could block otherwise.
    let watch = (suspended == Ok(true) && how == Unmount::WhenIdle).then(|| watch_shutdown(target)).flatten();
    mount::unmount(target, how).map_err(|error| {
        if let (Ok(true), Some(volume)) = (&suspended, &attached)
            && let Err(problem) = volume.ask(&Request::Resume, STATUS_PATIENCE)
        {
            eprintln!("nexus-fuse: what was attached is not any more: {problem}");
        }
        // What keeps an attached bucket is what keeps the mount below it.
        suspended.err().unwrap_or_else(|| error.to_string())
    })?;
    if let Some(other) = others.first() {
        eprintln!("nexus-fuse: the volume stays open until its bind mount at {} is unmounted", other.name());
        return Ok(());
    }
    if watch.is_some_and(|watch| poll(&mut [PollFd::new(&watch, PollFlags::IN)], Some(&COPY_PATIENCE)) == Ok(0)) {
        // Whichever namespace keeps the mount still needs its zones and attached buckets.
        if let Some(volume) = attached.as_ref().filter(|_| holder.is_some_and(is_in_other_namespace)) {
            volume.ask(&Request::Resume, STATUS_PATIENCE).map_err(|error| error.to_string())?;
        }
        eprintln!("nexus-fuse: the volume stays open, because it is still mounted in another mount namespace");
        return Ok(());
    }
    if waiting > 0 {
        eprintln!(
            "nexus-fuse: {} are only on this disk so far; they go to the store when the volume is mounted again \
             (nexus-fuse umount --wait sends them first)",
            ByteSize(waiting)
        );
    }
    if files > 0 {
        eprintln!(
            "nexus-fuse: attached buckets have not taken {files} of their files yet; these are safe on this disk, and are \
             stored when the volume is mounted again"
        );
    }
    match (data, holder, how) {
        (Some(data), Some(pid), Unmount::WhenIdle) => wait_until_closed(&data, pid),
        _ => Ok(()),
    }
}

/// A descriptor that becomes readable when the file system at `target` loses its last mount in any namespace.
/// inotify always reports that, and a watch does not keep a mount busy.
fn watch_shutdown(target: &Path) -> Option<OwnedFd> {
    let watch = inotify::init(inotify::CreateFlags::CLOEXEC).ok()?;
    inotify::add_watch(&watch, target, inotify::WatchFlags::DELETE_SELF).ok()?;
    Some(watch)
}

fn is_in_other_namespace(pid: u32) -> bool {
    let namespace = |process: &str| std::fs::read_link(format!("/proc/{process}/ns/mnt")).ok();
    namespace(&pid.to_string()).is_some_and(|theirs| Some(theirs) != namespace("self"))
}

/// The other mounts of the same file system in this mount namespace.
fn other_mounts(volume: &find::Volume) -> Result<Vec<find::Volume>, String> {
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
    let holder = volume.data.as_deref().and_then(|data| DataFolder::holder(data).ok().flatten());
    holder.zip(volume.mount.as_ref()).is_some_and(|(holder, mount)| holder.mounts.contains(&mount.target))
}

/// Has buckets that are attached to the mount taken away; whether that was asked for.
fn suspend(volume: Option<&find::Volume>, how: Unmount) -> Result<bool, String> {
    let Some(volume) = volume else { return Ok(false) };
    match volume.ask(&Request::Suspend { lazy: how == Unmount::Lazy }, STATUS_PATIENCE) {
        Ok(_) => Ok(true),
        Err(ControlError::Refused(problem)) if volume.data.is_some() => Err(problem),
        // A daemon that can't be asked has nothing attached that would matter to it.
        Err(_) => Ok(false),
    }
}

fn wait_until_closed(data: &Path, pid: u32) -> Result<(), String> {
    let deadline = Instant::now() + PATIENCE;
    while let Ok(Some(holder)) = DataFolder::holder(data) {
        if holder.pid.is_some_and(|now| now != pid) {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(format!(
                "it is unmounted, but its daemon (process {pid}) has not closed the volume after {} seconds; see {}",
                PATIENCE.as_secs(),
                Layout::of(data).daemon_log.display()
            ));
        }
        std::thread::sleep(PAUSE);
    }
    Ok(())
}

/// Aborts the mount's connection, so that calls which wait for its daemon fail, and detaches it.
pub fn force(target: &Path) -> Result<(), String> {
    use rustix::mount::UnmountFlags;
    let Some(mount) = find::by_mount_point(target)?.and_then(|volume| volume.mount) else {
        return Err(format!("{} is not a mount point of Nexus", target.display()));
    };
    rustix::mount::unmount(&mount.target, UnmountFlags::FORCE | UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)
        .map_err(|errno| format!("cannot force the unmount of {}: {}", target.display(), std::io::Error::from(errno)))
}
