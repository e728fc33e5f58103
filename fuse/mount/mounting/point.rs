//! Validates and creates mount points, and detaches the mounts that dead daemons left on them.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use super::change::detach_stale;
use super::error::MountError;
use super::table::{Entry, mount_at, mounts};
use crate::mounting::link;

/// How long an existing mount may take to respond before it counts as hung.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay before probing a mount again whose daemon seems to be exiting.
const PROBE_RETRY_DELAY: Duration = Duration::from_millis(5);

/// Maximum number of dead mounts to detach from one mount point.
const MAX_DEAD_MOUNTS: usize = 16;

/// A directory that is ready to be mounted on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct MountPoint {
    /// The absolute path, with symbolic links resolved.
    pub target: PathBuf,
    /// Whether the directory was created.
    pub created: bool,
    /// The number of dead mounts that were detached from it.
    pub cleared: usize,
}

/// Whether a mount is served.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Liveness {
    Alive,
    Dead,
    Hung,
}

/// Prepares `target` for mounting: creates it if needed, and detaches dead Nexus mounts. Rejects files, live Nexus
/// mounts, and non-empty directories unless `nonempty` is set.
pub(crate) fn prepare(target: &Path, nonempty: bool) -> Result<MountPoint, MountError> {
    examine(locate(target, IfMissing::Create)?, nonempty, false)
}

/// Prepares `target` as [`prepare`] does, but leaves the last dead mount for the new one to replace. Programs thus go on
/// getting errors, and cannot write into the directory below it. [`MountPoint::cleared`] includes that mount.
pub(crate) fn reserve(target: &Path, nonempty: bool) -> Result<MountPoint, MountError> {
    reserve_or(IfMissing::Create, target, nonempty)
}

/// What to do about a mount point that does not exist.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IfMissing {
    Create,
    Fail,
}

/// Like [`reserve`], which creates a missing mount point.
pub(super) fn reserve_or(if_missing: IfMissing, target: &Path, nonempty: bool) -> Result<MountPoint, MountError> {
    if link::is_held(target) {
        return Ok(MountPoint { target: target.to_owned(), created: false, cleared: 1 });
    }
    examine(locate(target, if_missing)?, nonempty, true)
}

fn examine(point: MountPoint, nonempty: bool, keeps_last: bool) -> Result<MountPoint, MountError> {
    let MountPoint { target, created, mut cleared } = point;
    loop {
        let mut stack = mounts().map_err(|error| unusable(&target, error))?;
        stack.retain(|entry| entry.target == target);
        let Some(top) = stack.pop() else { break };
        match occupant(&top)? {
            Occupant::Foreign => break,
            Occupant::Gone => continue,
            Occupant::Dead => {}
        }
        cleared += 1;
        if cleared >= MAX_DEAD_MOUNTS {
            return Err(MountError::NotAnswering(target));
        }
        if keeps_last && !stack.last().is_some_and(Entry::is_ours_or_remote) {
            return Ok(MountPoint { target, created, cleared });
        }
        tracing::info!("detaching the mount that a dead daemon left on {}", target.display());
        if let Err(error) = detach_stale(&target)
            && is_on_top(&top)
        {
            return Err(error);
        }
    }
    let metadata = target.symlink_metadata().map_err(|error| unusable(&target, error))?;
    if !metadata.is_dir() {
        return Err(MountError::NotADirectory(target));
    }
    if !nonempty && target.read_dir().map_err(|error| unusable(&target, error))?.next().is_some() {
        return Err(MountError::NotEmpty(target));
    }
    Ok(MountPoint { target, created, cleared })
}

/// A mount that does not prevent a new one on its mount point.
#[derive(PartialEq, Eq, Debug)]
enum Occupant {
    /// Another file system, which can be mounted over.
    Foreign,
    /// A Nexus mount whose connection has ended.
    Dead,
    /// It has been unmounted since the mount table was read.
    Gone,
}

/// Examines the topmost mount on a mount point.
fn occupant(entry: &Entry) -> Result<Occupant, MountError> {
    if !entry.fs_type.starts_with("fuse") {
        return Ok(Occupant::Foreign);
    }
    let Some(liveness) = probe_entry(entry) else { return Ok(Occupant::Gone) };
    let target = entry.target.clone();
    match (liveness, entry.is_ours_or_remote()) {
        (Liveness::Alive, true) => Err(MountError::AlreadyMounted { volume: entry.source.clone(), target }),
        (Liveness::Alive, false) => Ok(Occupant::Foreign),
        (Liveness::Hung, _) => Err(MountError::NotAnswering(target)),
        (Liveness::Dead, false) => Err(MountError::ForeignStale { target, fs_type: entry.fs_type.clone() }),
        (Liveness::Dead, true) => Ok(Occupant::Dead),
    }
}

/// Probes a mount of the mount table. Returns `None` if it is no longer the topmost on its mount point: a daemon that
/// exits detaches its aborted mount, and the directory below would pass for a live mount.
pub(crate) fn probe_entry(entry: &Entry) -> Option<Liveness> {
    let liveness = probe(&entry.target);
    is_on_top(entry).then_some(liveness)
}

fn is_on_top(entry: &Entry) -> bool {
    mount_at(&entry.target).map_or(true, |top| top.is_some_and(|top| top.device == entry.device))
}

/// Detaches the mount on `target` if its connection has ended.
pub fn detach_if_dead(target: &Path) {
    if probe(target) == Liveness::Dead
        && let Err(error) = detach_stale(target)
    {
        tracing::warn!("{error}");
    }
}

/// Probes the mount with statfs(2), which Linux cannot serve from its cache.
pub fn probe(target: &Path) -> Liveness {
    let (sender, receiver) = mpsc::sync_channel(1);
    let path = target.to_owned();
    let prober = thread::Builder::new().name("mount-pulse".into()).spawn(move || {
        let _ = sender.send(retry_cancelled(|| rustix::fs::statfs(&path).map(drop)));
    });
    match prober.map(|_| receiver.recv_timeout(PROBE_TIMEOUT)) {
        Ok(Ok(Err(rustix::io::Errno::NOTCONN | rustix::io::Errno::CONNABORTED))) => Liveness::Dead,
        Ok(Ok(Ok(()) | Err(_))) => Liveness::Alive,
        Ok(Err(_)) | Err(_) => Liveness::Hung,
    }
}

/// Retries `call` while it fails with ECANCELED. Linux cancels the io_uring requests of an exiting daemon, so only a
/// later call shows the state of the mount.
fn retry_cancelled(call: impl Fn() -> rustix::io::Result<()>) -> rustix::io::Result<()> {
    let end = Instant::now() + PROBE_TIMEOUT;
    loop {
        match call() {
            Err(rustix::io::Errno::CANCELED) if Instant::now() < end => thread::sleep(PROBE_RETRY_DELAY),
            answer => return answer,
        }
    }
}

/// Finds the canonical path of a mount point.
fn locate(target: &Path, if_missing: IfMissing) -> Result<MountPoint, MountError> {
    let existing = |target| MountPoint { target, created: false, cleared: 0 };
    match target.canonicalize() {
        Ok(target) => Ok(existing(target)),
        Err(error) if error.kind() == io::ErrorKind::NotFound && if_missing == IfMissing::Create => {
            let failed = |error| MountError::CannotCreate { target: target.to_owned(), error };
            std::fs::create_dir_all(target).map_err(failed)?;
            Ok(MountPoint { target: target.canonicalize().map_err(failed)?, created: true, cleared: 0 })
        }
        // The root of a dead mount cannot be resolved, but its parent can.
        Err(error) if is_disconnected(&error) => {
            through_parent(target).map(existing).ok_or_else(|| unusable(target, error))
        }
        Err(error) if error.kind() == io::ErrorKind::NotADirectory => {
            Err(MountError::CannotCreate { target: target.to_owned(), error })
        }
        Err(error) => Err(unusable(target, error)),
    }
}

/// Whether an error means that the mount's daemon is gone.
fn is_disconnected(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotConnected | io::ErrorKind::ConnectionAborted)
        || error.raw_os_error() == Some(rustix::io::Errno::CANCELED.raw_os_error())
}

/// Canonicalises a mount point through its parent, without accessing the mount itself.
pub fn through_parent(target: &Path) -> Option<PathBuf> {
    let absolute = std::path::absolute(target).ok()?;
    Some(absolute.parent()?.canonicalize().ok()?.join(absolute.file_name()?))
}

fn unusable(target: &Path, error: io::Error) -> MountError {
    MountError::Unusable { target: target.to_owned(), error }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_directories_are_made_and_reported() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("a/b");
        let made = prepare(&target, false).unwrap();
        assert_eq!(made, MountPoint { target: target.canonicalize().unwrap(), created: true, cleared: 0 });
        assert!(!prepare(&target, false).unwrap().created);
    }

    #[test]
    fn a_mount_that_disappears_while_it_is_examined_does_not_count_as_alive() {
        let dir = tempfile::tempdir().unwrap();
        let entry = Entry {
            device: (0, 99),
            target: dir.path().canonicalize().unwrap(),
            options: String::new(),
            fs_type: crate::mounting::FS_TYPE.to_owned(),
            source: "volume".to_owned(),
            super_options: String::new(),
        };
        assert_eq!(occupant(&entry).unwrap(), Occupant::Gone);
    }

    #[test]
    fn files_and_paths_below_files_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        std::fs::write(&file, b"x").unwrap();
        assert!(matches!(prepare(&file, true), Err(MountError::NotADirectory(path)) if path.ends_with("file")));
        assert!(matches!(prepare(&file.join("below"), true), Err(MountError::CannotCreate { .. })));
    }

    #[test]
    fn non_empty_directories_need_nonempty() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("x"), b"").unwrap();
        assert!(matches!(prepare(dir.path(), false), Err(MountError::NotEmpty(_))));
        assert!(prepare(dir.path(), true).is_ok());
    }

    #[test]
    fn links_are_followed_and_dangling_ones_refused() {
        let dir = tempfile::tempdir().unwrap();
        let real = dir.path().join("real");
        std::fs::create_dir(&real).unwrap();
        let link = dir.path().join("link");
        std::os::unix::fs::symlink(&real, &link).unwrap();
        assert_eq!(prepare(&link, false).unwrap().target, real.canonicalize().unwrap());
        let dangling = dir.path().join("dangling");
        std::os::unix::fs::symlink("nowhere", &dangling).unwrap();
        assert!(matches!(prepare(&dangling, false), Err(MountError::CannotCreate { .. })));
    }

    #[test]
    fn a_cancelled_probe_is_retried() {
        let answers = std::cell::RefCell::new(vec![
            Err(rustix::io::Errno::NOTCONN),
            Err(rustix::io::Errno::CANCELED),
            Err(rustix::io::Errno::CANCELED),
        ]);
        assert_eq!(retry_cancelled(|| answers.borrow_mut().pop().unwrap()), Err(rustix::io::Errno::NOTCONN));
        assert_eq!(retry_cancelled(|| Ok(())), Ok(()));
        let error = |errno: rustix::io::Errno| io::Error::from(errno);
        for errno in [rustix::io::Errno::NOTCONN, rustix::io::Errno::CONNABORTED, rustix::io::Errno::CANCELED] {
            assert!(is_disconnected(&error(errno)), "{errno}");
        }
        assert!(!is_disconnected(&error(rustix::io::Errno::NOENT)));
    }

    #[test]
    fn other_file_systems_are_not_detached() {
        // /proc is a live, non-empty mount that is not FUSE.
        assert!(matches!(prepare(Path::new("/proc"), false), Err(MountError::NotEmpty(_))));
    }
}
