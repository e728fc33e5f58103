//! [`VolumeDir`]: the files that a volume's daemon shares with each plugin in turn.
//!
//! They belong in memory, below /run: no token reaches the disk, and a reboot ends them together with the mounts.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nexus_control::Token;
use nexus_errors::{CodedResult, error};
use nexus_kernel::util::atomic_file::{AtomicFile, SyncScope};
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::process::{Flock, FlockType, Pid, fcntl_getlk};

use crate::volume::{Volume, hash};

const VOLUME: &str = "volume.json";
const TOKEN: &str = "token";
/// The daemon holds a lock on it. Linux names the holder, so no process id is ever out of date.
const LOCK: &str = "lock";
/// Why changes may be lost, if the daemon ends without removing this file.
const LOSS: &str = "loss";
/// Its time is that of the first failure to send the last changes.
const DRAINING: &str = "draining";
/// It exists once a pod may have used the volume.
const PUBLISHED: &str = "published";
/// The server's current warning.
const WARNING: &str = "warning";
const MAX_PROBLEMS: usize = 20;

/// The directory of one target, which need not exist.
pub(crate) struct VolumeDir(pub PathBuf);

impl VolumeDir {
    pub(crate) fn of(state_dir: &Path, target: &Path) -> VolumeDir {
        VolumeDir(state_dir.join(hash(&target.to_string_lossy())))
    }

    /// The directories that have a volume.
    pub(crate) fn all(state_dir: &Path) -> io::Result<Vec<VolumeDir>> {
        let mut all = Vec::new();
        for entry in fs::read_dir(state_dir)? {
            let path = entry?.path();
            if path.join(VOLUME).exists() {
                all.push(VolumeDir(path));
            }
        }
        Ok(all)
    }

    pub(crate) fn create(&self, volume: &Volume) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        self.write(VOLUME, &serde_json::to_string(volume)?)
    }

    pub(crate) fn remove(&self) -> io::Result<()> {
        if_present(fs::remove_dir_all(&self.0)).map(drop)
    }

    pub(crate) fn volume(&self) -> io::Result<Option<Volume>> {
        let Some(json) = self.read(VOLUME)? else { return Ok(None) };
        Ok(Some(serde_json::from_str(&json)?))
    }

    pub(crate) fn log_file(&self) -> PathBuf {
        self.0.join("log")
    }

    /// The last warnings and errors in the daemon's log.
    pub(crate) fn logged_problems(&self) -> Vec<String> {
        let log = fs::read_to_string(self.log_file()).unwrap_or_default();
        let is_problem = |line: &&str| matches!(line.split(' ').nth(1), Some("WARN" | "ERROR"));
        let mut problems: Vec<_> = log.lines().rev().filter(is_problem).take(MAX_PROBLEMS).map(str::to_owned).collect();
        problems.reverse();
        problems
    }

    pub(crate) fn set_published(&self) -> io::Result<()> {
        self.write(PUBLISHED, "")
    }

    pub(crate) fn was_published(&self) -> bool {
        self.0.join(PUBLISHED).exists()
    }

    pub(crate) fn warning(&self) -> io::Result<Option<String>> {
        self.read(WARNING)
    }

    pub(crate) fn set_warning(&self, warning: Option<&str>) -> io::Result<()> {
        match warning {
            Some(text) => self.write(WARNING, text),
            None => if_present(fs::remove_file(self.0.join(WARNING))).map(drop),
        }
    }

    pub(crate) fn token_file(&self) -> PathBuf {
        self.0.join(TOKEN)
    }

    /// A running daemon notices a new token by itself.
    pub(crate) fn set_token(&self, token: &Token) -> io::Result<()> {
        if self.read(TOKEN)?.as_deref() == Some(token.expose()) {
            return Ok(());
        }
        self.write(TOKEN, token.expose())
    }

    /// Makes this process the volume's daemon, for as long as the file is open.
    pub(crate) fn lock(&self) -> CodedResult<File> {
        let file = File::create(self.0.join(LOCK))?;
        fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive)
            .map_err(|_| error!(Busy, "the volume has a daemon already"))?;
        Ok(file)
    }

    /// The volume's daemon, if it runs.
    pub(crate) fn daemon(&self) -> CodedResult<Option<Pid>> {
        let Some(file) = if_present(File::open(self.0.join(LOCK)))? else { return Ok(None) };
        match fcntl_getlk(&file, &Flock::from(FlockType::WriteLock))? {
            None => Ok(None),
            Some(Flock { pid: Some(pid), .. }) => Ok(Some(pid)),
            Some(_) => Err(error!(InvalidState, "the mount's daemon is in another PID namespace")
                .hint("run the driver with hostPID")),
        }
    }

    pub(crate) fn set_loss(&self, why: &str) -> io::Result<()> {
        self.write(LOSS, why)
    }

    pub(crate) fn take_loss(&self) -> io::Result<Option<String>> {
        let why = self.read(LOSS)?;
        if_present(fs::remove_file(self.0.join(LOSS)))?;
        Ok(why)
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.0.join(DRAINING).exists()
    }

    /// Notes that the last changes could not be sent, and returns for how long that has been so.
    pub(crate) fn keep_draining(&self) -> io::Result<Duration> {
        let file = File::options().append(true).create(true).open(self.0.join(DRAINING))?;
        Ok(file.metadata()?.modified()?.elapsed().unwrap_or_default())
    }

    fn read(&self, name: &str) -> io::Result<Option<String>> {
        if_present(fs::read_to_string(self.0.join(name)))
    }

    fn write(&self, name: &str, text: &str) -> io::Result<()> {
        AtomicFile::new(&self.0.join(name)).mode(0o600).write(text.as_bytes(), SyncScope::Unsynced).map(drop)
    }
}

/// Turns the error for a missing file into `None`.
pub(crate) fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}
