//! [`Store`]: the two folders in which the runs of one project keep what they write outside it.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use nexus_control::{PrivateFolder, RawPath};
use nexus_errors::CodedResult;
use nexus_kernel::util::atomic_file::{AtomicFile, SyncScope};
use nexus_kernel::util::state_file;
use serde::{Deserialize, Serialize};

use super::tree;
use crate::machine::Machine;
use crate::preset::absolute;

/// The name of the lock file, in a store and in the folder of a run.
pub(super) const LOCK: &str = "lock";
const RECORD: &str = "project.json";

/// Where a user's stores are.
#[derive(Clone)]
pub(crate) struct Stores {
    /// The user's [`PrivateFolder`], which every sandbox hides.
    private: PathBuf,
    pub caches: PathBuf,
}

#[derive(Clone)]
pub(crate) struct Store {
    pub dir: PathBuf,
    pub cache_dir: PathBuf,
}

/// What the runs of a project have said about its store. No command can write it.
#[derive(Serialize, Deserialize, Default, Clone, PartialEq)]
#[serde(default)]
pub(crate) struct Record {
    pub project: Option<RawPath>,
    /// The root commits of the project's repository.
    pub roots: BTreeSet<String>,
    /// The commit from which they were last looked for.
    pub head: Option<String>,
    /// The folders in [`Store::cache_dir`] whose content can be downloaded again. The paths are relative.
    pub downloads: BTreeSet<PathBuf>,
    /// The paths there that some preset needs to last, even if they are among the downloads.
    pub lasting: BTreeSet<PathBuf>,
    pub download_bytes: u64,
    /// When `download_bytes` was measured, and how long that took.
    pub measured_at: Option<SystemTime>,
    pub measured_in: Duration,
}

impl Stores {
    pub(crate) fn of_user(machine: &Machine) -> CodedResult<Stores> {
        let home = absolute("~".as_ref(), machine)?;
        let dir = |variable: &str, default: &str| machine.path_variable(variable).unwrap_or_else(|| home.join(default));
        Ok(Stores {
            private: dir("XDG_STATE_HOME", ".local/state").join("nexus/.private"),
            caches: dir("XDG_CACHE_HOME", ".cache").join("nexus/projects"),
        })
    }

    fn homes(&self) -> PathBuf {
        self.private.join("homes")
    }

    pub(crate) fn of_project(&self, project: &Path) -> Store {
        self.by_key(PrivateFolder::key(project).as_ref())
    }

    fn by_key(&self, key: &OsStr) -> Store {
        Store { dir: self.homes().join(key), cache_dir: self.caches.join(key) }
    }

    /// All stores, also those of release 0.2.0, which have only caches.
    pub(super) fn all(&self) -> Vec<Store> {
        let dirs = [tree::children(&self.homes()), tree::children(&self.caches)].concat();
        let keys: BTreeSet<_> = dirs.iter().filter_map(|dir| dir.file_name()).collect();
        keys.into_iter().map(|key| self.by_key(key)).collect()
    }

    /// Whether some run has had this canonical path as its project.
    pub(crate) fn was_project(&self, dir: &Path, machine: &Machine) -> bool {
        let store = self.of_project(dir);
        machine.exists(&store.dir)
            || machine.exists(&store.cache_dir)
            || machine.exists(&PrivateFolder(self.private.clone()).marker(dir))
    }

    /// The file that a run locks while it changes a login of the user's.
    pub(crate) fn login_lock(&self) -> PathBuf {
        self.private.join("logins.lock")
    }
}

impl Store {
    /// Waits until no other process changes the store, and keeps them out until the result is dropped.
    pub(crate) fn lock(&self) -> io::Result<File> {
        lock(&self.dir.join(LOCK))
    }

    /// What is mounted at a path of a preset's `history`. No such path is in another, where a command could redirect it.
    pub(crate) fn history(&self, target: &Path) -> PathBuf {
        let name = target.file_name().unwrap_or_default().display();
        self.dir.join("history").join(format!("{name}-{}", PrivateFolder::key(target)))
    }

    /// The parent of the runs' own folders.
    pub(super) fn runs(&self) -> PathBuf {
        self.dir.join("runs")
    }

    /// Whether a run is open. The answer holds while the store is locked.
    pub(crate) fn is_in_use(&self) -> bool {
        tree::children(&self.runs()).iter().any(|dir| is_locked(&dir.join(LOCK)))
    }

    /// Moves all that it has to a store that no run uses, and returns that. It must be locked.
    pub(crate) fn set_aside(&self) -> io::Result<Store> {
        let suffix = format!("replaced-{}", SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis());
        let aside = Store { dir: self.dir.with_extension(&suffix), cache_dir: self.cache_dir.with_extension(&suffix) };
        aside.write_record(&self.record()?)?;
        // Another run may be waiting for the lock. The record goes last, so that the next run repeats an interrupted move.
        for (from, to) in [(&self.cache_dir, &aside.cache_dir), (&self.dir, &aside.dir)] {
            for part in tree::children(from).iter().filter(|part| !part.ends_with(LOCK) && !part.ends_with(RECORD)) {
                let target = to.join(part.file_name().unwrap_or_default());
                create_parent(&target)?;
                std::fs::rename(part, target)?;
            }
        }
        self.write_record(&Record::default())?;
        Ok(aside)
    }

    pub(crate) fn record(&self) -> io::Result<Record> {
        Ok(state_file::read(&self.dir.join(RECORD), |json| serde_json::from_slice(json))?.unwrap_or_default())
    }

    pub(crate) fn write_record(&self, record: &Record) -> io::Result<()> {
        replace(&self.dir.join(RECORD), &serde_json::to_vec(record)?)
    }
}

/// Locks a file, which is created if need be.
pub(crate) fn lock(path: &Path) -> io::Result<File> {
    create_parent(path)?;
    let file = File::options().append(true).create(true).open(path)?;
    file.lock()?;
    Ok(file)
}

pub(super) fn is_locked(path: &Path) -> bool {
    match File::open(path) {
        Ok(file) => file.try_lock_shared().is_err(),
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}

/// Replaces a file in one step. Only the user can read it.
pub(crate) fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    create_parent(path)?;
    AtomicFile::new(path).mode(0o600).unique_temporary().write(content, SyncScope::Content).map(drop)
}

pub(super) fn create_parent(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(path))
}
