//! [`DataDir`]: creates, identifies and locks a volume's data directory.
//!
//! ```text
//! FORMAT        "nexus volume format 1" (2 with snapshots, 3 with kept backups, 4 with many blobs or tiers), the ids, the
//!               drivers and the default store
//! LOCK          locked with flock(2) by the process that has the volume open; holds its pid and mount points
//! log/          the WAL
//! meta/         a redb file for each zone
//! segments/     content that is being written
//! sums/         checksums of content, and the list of what is damaged
//! scrub.*       the progress of the background scrub
//! diverged/     this node's versions of zone content that had no checksum and differed from its copy
//! blobs/        sealed content, if the default store is local
//! cache/        the cache of the default store, if it is remote
//! store.claim   the claim (fencing token) last written to the default store
//! stores        the list of added stores; see `StoreList`
//! cache.N       the cache of store N; store.N.claim is its claim
//! backup        the state of the backup chain, saved while the volume is closed
//! backup.last   the number of the last backup that was started from this directory
//! backup.sums   hashes of the parts of the services' database in the newest backup
//! rescue/       local metadata backups, and a copy of FORMAT
//! restored      in a restored volume, the blob counter below which blobs predate the restore
//! services/     the services' files: records.db, the embedded database, and loaded, the list of loaded services
//! zones/        this node's membership in replicated zones
//! mirror/       copies of other members' content
//! staging/      sealed content that waits for the store of its zone
//! zone-cache/   the cache of the zones' stores; zone-scratch/ has their temporary files
//! control.sock  the socket on which the daemon takes commands
//! daemon.log    the daemon's log; daemon.log.1 is the previous one
//! ```
//!
//! While a volume is being created, `FORMAT` is called `FORMAT.new`, until everything else is durable. An interrupted
//! creation is therefore resumed, and a volume that has lost its WAL is never mistaken for a new one.

mod format;
mod layout;

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, Read};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nexus_drivers::disk::RealDisk;
use nexus_drivers::metastore::ReserveLoan;
use nexus_kernel::util::atomic_file::{AtomicFile, SyncScope};

pub use format::id_text;
#[cfg(feature = "cloud")]
pub(crate) use format::nests_checksums;
pub(crate) use format::{FORMAT, FormatGate, Identity, keeps_earlier_backups, parse_format};
use format::{FORMAT_NEW, format_text};
pub use layout::Layout;

use crate::config::{Drivers, ObjectStoreKind, StoreLocation};
use crate::error::{Error, Result};

const LOCK: &str = "LOCK";
/// The maximum size of `FORMAT` and `LOCK`.
const MAX_TEXT_BYTES: u64 = 64 << 10;
/// Retries, and the delay between them, for a lock whose holder is not known to be alive.
const LOCK_TRIES: u32 = 40;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(25);
/// Entries that a directory may have and still count as empty.
const IGNORED_ENTRIES: [&str; 6] = [LOCK, "control.sock", "daemon.log", "daemon.log.1", "lost+found", "FORMAT.tmp"];

/// What [`DataDir::inspect`] found at a path.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Found {
    /// Nothing, or an empty directory.
    Nothing,
    /// A volume whose creation was interrupted.
    Unfinished(Identity),
    /// A complete volume.
    Volume(Identity),
}

/// The process that has a volume open.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Holder {
    /// Its id, if it has recorded it yet.
    pub pid: Option<u32>,
    /// The volume's mount points.
    pub mounts: Vec<PathBuf>,
}

/// A data directory that this process has locked. Dropping it releases the lock.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    lock: File,
    identity: Identity,
    finished: bool,
    format: Arc<FormatGate>,
}

impl DataDir {
    /// Determines what is at `path`, without changing anything.
    pub fn inspect(path: &Path) -> Result<Found> {
        let entries = match fs::read_dir(path) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Found::Nothing),
            Err(error) => return Err(Error::io(format!("read the data directory {}", path.display()), error)),
        };
        if let Some(text) = read_text(&path.join(FORMAT))? {
            return Ok(Found::Volume(parse_format(path, &text)?));
        }
        if let Some(text) = read_text(&path.join(FORMAT_NEW))? {
            return Ok(Found::Unfinished(parse_format(path, &text)?));
        }
        if Layout::of(path).format_copy().exists() {
            return Err(Error::Damaged { path: path.to_owned(), problem: format!("{FORMAT} is missing") });
        }
        for entry in entries {
            let name = entry.map_err(|error| Error::io(format!("read {}", path.display()), error))?.file_name();
            if !IGNORED_ENTRIES.iter().any(|known| name == *known) {
                return Err(Error::NotAVolume { path: path.to_owned(), found: name.to_string_lossy().into_owned() });
            }
        }
        Ok(Found::Nothing)
    }

    /// Locks the volume at `path`, which must exist.
    pub fn open(path: &Path) -> Result<DataDir> {
        match Self::inspect(path)? {
            Found::Nothing => Err(Error::NoVolume(path.to_owned())),
            Found::Unfinished(identity) | Found::Volume(identity) => Self::lock(path, identity.drivers, identity.cloud),
        }
    }

    /// Locks the volume at `path`, which must use `drivers`, or starts creating one if there is none. `cloud` is the
    /// default store of a new volume; an existing volume has recorded its own, so it may be omitted.
    pub fn open_or_create(path: &Path, drivers: Drivers, cloud: Option<StoreLocation>) -> Result<DataDir> {
        check_drivers(path, &Self::inspect(path)?, drivers, cloud.as_ref())?;
        create_directories(path)?;
        Self::lock(path, drivers, cloud)
    }

    /// Starts creating a volume with a given identity in the empty directory `path`, and locks it.
    #[cfg(feature = "cloud")]
    pub(crate) fn create_as(path: &Path, identity: Identity) -> Result<DataDir> {
        let identity = begin_creation_as(path, identity)?;
        Self::lock(path, identity.drivers, identity.cloud)
    }

    fn lock(path: &Path, drivers: Drivers, cloud: Option<StoreLocation>) -> Result<DataDir> {
        let path = fs::canonicalize(path).map_err(|error| Error::io(format!("resolve {}", path.display()), error))?;
        let lock_path = path.join(LOCK);
        let lock = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&lock_path)
            .map_err(|error| Error::io(format!("open {}", lock_path.display()), error))?;
        Self::with_lock(path, lock, drivers, cloud)
    }

    /// Opens the volume at `path` with the lock of its previous process, so that no other can open it in between.
    pub fn inherit(path: &Path, lock: File) -> Result<DataDir> {
        match Self::inspect(path)? {
            Found::Volume(identity) => Self::with_lock(path.to_owned(), lock, identity.drivers, identity.cloud),
            Found::Nothing | Found::Unfinished(_) => Err(Error::NoVolume(path.to_owned())),
        }
    }

    /// Duplicates the lock, for [`DataDir::inherit`].
    pub(crate) fn clone_lock(&self) -> Result<File> {
        self.lock.try_clone().map_err(|error| Error::io(format!("share the lock of {}", self.path.display()), error))
    }

    fn with_lock(path: PathBuf, lock: File, drivers: Drivers, cloud: Option<StoreLocation>) -> Result<DataDir> {
        acquire_lock(&lock, &path.join(LOCK), &path)?;
        // Inspect again under the lock, since another process may have created the volume meanwhile.
        let found = Self::inspect(&path)?;
        check_drivers(&path, &found, drivers, cloud.as_ref())?;
        let (identity, finished) = match found {
            Found::Volume(identity) => (identity, true),
            Found::Unfinished(identity) => (identity, false),
            Found::Nothing => (begin_creation(&path, drivers, cloud)?, false),
        };
        let dir = DataDir { format: Arc::new(FormatGate::new(path.clone())), path, lock, identity, finished };
        dir.record_mounts(&[])?;
        Ok(dir)
    }

    /// Whether the volume's creation is complete. From then on, a missing file is damage.
    pub fn is_finished(&self) -> bool {
        self.finished
    }

    /// Marks the volume's creation as complete. Everything in the directory must be durable.
    pub(super) fn finish(&mut self) -> Result<()> {
        if !self.finished {
            let what = || format!("finish the volume in {}", self.path.display());
            fs::rename(self.path.join(FORMAT_NEW), self.path.join(FORMAT)).map_err(|error| Error::io(what(), error))?;
            sync_dir(&self.path).map_err(|error| Error::io(what(), error))?;
            self.finished = true;
        }
        Ok(())
    }

    /// Records this process and the volume's mount points in the lock file, where other processes can read them.
    pub(super) fn record_mounts(&self, mounts: &[PathBuf]) -> Result<()> {
        let mut text = format!("pid {}\n", std::process::id()).into_bytes();
        for mount in mounts {
            text.extend_from_slice(b"mount ");
            text.extend(mount.as_os_str().as_bytes().iter().flat_map(|byte| byte.escape_ascii()));
            text.push(b'\n');
        }
        let write = || self.lock.write_all_at(&text, 0).and_then(|()| self.lock.set_len(text.len() as u64));
        match Layout::of(&self.path).with_room(write) {
            // The text is only advisory, and a volume must open on a full disk.
            Err(error) if layout::is_full(&error) => Ok(()),
            written => written.map_err(|error| Error::io(format!("write {}", self.path.join(LOCK).display()), error)),
        }
    }

    /// On a full disk, frees a little of the volume's reserve for the small files that opening it writes.
    pub(super) fn borrow_space(&self) -> Option<ReserveLoan> {
        ReserveLoan::take(&RealDisk::new(), &Layout::of(&self.path).root_meta)
    }

    /// The process that has the volume at `path` open, if there is one.
    pub fn holder(path: &Path) -> Result<Option<Holder>> {
        let lock_path = path.join(LOCK);
        let lock = match File::open(&lock_path) {
            Ok(lock) => lock,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(Error::io(format!("open {}", lock_path.display()), error)),
        };
        match lock.try_lock_shared() {
            Ok(()) => Ok(None),
            Err(TryLockError::WouldBlock) => {
                Ok(Some(read_text(&lock_path)?.map(|text| parse_holder(&text)).unwrap_or_default()))
            }
            Err(TryLockError::Error(error)) => Err(Error::io(format!("lock {}", lock_path.display()), error)),
        }
    }

    /// The absolute path of the directory, with symlinks resolved.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Raises the format of the volume, whose creation must be complete.
    pub(crate) fn format(&self) -> &Arc<FormatGate> {
        &self.format
    }

    /// The volume's id and drivers.
    pub(super) fn identity(&self) -> &Identity {
        &self.identity
    }
}

impl Drop for DataDir {
    fn drop(&mut self) {
        // The content of LOCK is only advisory. Closing the descriptor releases the lock itself.
        let _ = self.lock.set_len(0);
    }
}

/// Whether the volume at `path` is a member of any replicated zone, or may be.
pub fn has_zones(path: &Path) -> bool {
    !nexus_kernel::util::state_file::list(&path.join("zones")).is_ok_and(|names| names.is_empty())
}

fn check_drivers(path: &Path, found: &Found, wanted: Drivers, cloud: Option<&StoreLocation>) -> Result<()> {
    let (Found::Volume(identity) | Found::Unfinished(identity)) = found else { return Ok(()) };
    let same = match (&identity.cloud, cloud) {
        // The store need not be named again.
        (Some(_), None) => {
            identity.drivers.metastore == wanted.metastore && wanted.object_store != ObjectStoreKind::Memory
        }
        (Some(made), Some(wanted_location)) => {
            identity.drivers.metastore == wanted.metastore && made.url == wanted_location.url
        }
        (None, Some(_)) => false,
        (None, None) => identity.drivers == wanted,
    };
    if same {
        return Ok(());
    }
    let text = |drivers: Drivers, cloud: Option<&StoreLocation>| match cloud {
        Some(location) => format!("metastore {} and store {}", drivers.metastore, location.url),
        None => drivers.to_string(),
    };
    Err(Error::OtherDrivers {
        path: path.to_owned(),
        made: text(identity.drivers, identity.cloud.as_ref()),
        wanted: text(wanted, cloud),
    })
}

/// Takes the lock, or reports its holder. [`DataDir::holder`] also takes the lock briefly, so this retries for a while
/// unless the holder is known to be alive.
fn acquire_lock(lock: &File, lock_path: &Path, path: &Path) -> Result<()> {
    let mut tries = 0;
    loop {
        match lock.try_lock() {
            Ok(()) => return Ok(()),
            Err(TryLockError::WouldBlock) => {
                let holder = read_text(lock_path)?.map(|text| parse_holder(&text)).unwrap_or_default();
                let alive = holder.pid.is_some_and(|pid| Path::new(&format!("/proc/{pid}")).exists());
                tries += 1;
                if alive || tries > LOCK_TRIES {
                    return Err(Error::InUse { path: path.to_owned(), pid: holder.pid, mounts: holder.mounts });
                }
                std::thread::sleep(LOCK_RETRY_DELAY);
            }
            Err(TryLockError::Error(error)) => return Err(Error::io(format!("lock {}", lock_path.display()), error)),
        }
    }
}

/// Creates the directory with mode 0700, and its missing parents.
fn create_directories(path: &Path) -> Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        fs::create_dir_all(parent)
            .map_err(|error| Error::io(format!("create the directory {}", parent.display()), error))?;
    }
    match DirBuilder::new().mode(0o700).create(path) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => Ok(()),
        Err(error) => Err(Error::io(format!("create the data directory {}", path.display()), error)),
    }
}

/// Chooses an identity for a new volume, and durably writes it to `FORMAT.new`.
fn begin_creation(path: &Path, drivers: Drivers, cloud: Option<StoreLocation>) -> Result<Identity> {
    let make = || -> io::Result<Identity> {
        let id = (u128::from(random_u64()?) << 64) | u128::from(random_u64()?);
        let writer = (random_u64()? as u32 & 0x00ff_ffff).max(1);
        Ok(Identity { id: id.to_be_bytes(), writer, drivers, cloud })
    };
    begin_creation_as(path, make().map_err(|error| Error::io("read random numbers", error))?)
}

/// Durably writes `identity` to `FORMAT.new`.
fn begin_creation_as(path: &Path, identity: Identity) -> Result<Identity> {
    let what = || format!("create a volume in {}", path.display());
    let write = move || -> io::Result<Identity> {
        // The directory may have existed with wider permissions.
        fs::set_permissions(path, Permissions::from_mode(0o700))?;
        // This name is among the `IGNORED_ENTRIES`, so that a crash leaves a directory that counts as empty.
        let temporary = path.join("FORMAT.tmp");
        // The directory's own entry must be durable too.
        AtomicFile::new(&path.join(FORMAT_NEW))
            .temporary(&temporary)
            .mode(0o600)
            .write(format_text(&identity).as_bytes(), SyncScope::Ancestors(2))?;
        Ok(identity)
    };
    write().map_err(|error| Error::io(what(), error))
}

/// A random number from the operating system.
pub(crate) fn random_u64() -> io::Result<u64> {
    let mut bytes = [0; 8];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(u64::from_ne_bytes(bytes))
}

fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Reads a small file; `None` if it does not exist.
fn read_text(path: &Path) -> Result<Option<Vec<u8>>> {
    let read = || -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        File::open(path)?.take(MAX_TEXT_BYTES).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    match read() {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Error::io(format!("read {}", path.display()), error)),
    }
}

fn parse_holder(text: &[u8]) -> Holder {
    let mut holder = Holder::default();
    for line in text.split(|byte| *byte == b'\n') {
        if let Some(pid) = line.strip_prefix(b"pid ") {
            holder.pid = std::str::from_utf8(pid).ok().and_then(|pid| pid.parse().ok());
        } else if let Some(mount) = line.strip_prefix(b"mount ") {
            holder.mounts.push(PathBuf::from(OsString::from_vec(unescape(mount))));
        }
    }
    holder
}

/// Reverses `escape_ascii`, for the escapes that a path can contain.
fn unescape(text: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((&first, after)) = rest.split_first() {
        let (byte, after) = match (first, after) {
            (b'\\', [b'x', high, low, after @ ..]) => {
                let digit = |byte: u8| char::from(byte).to_digit(16).unwrap_or(0) as u8;
                (digit(*high) * 16 + digit(*low), after)
            }
            (b'\\', [b'n', after @ ..]) => (b'\n', after),
            (b'\\', [b'r', after @ ..]) => (b'\r', after),
            (b'\\', [b't', after @ ..]) => (b'\t', after),
            (b'\\', [other, after @ ..]) => (*other, after),
            _ => (first, after),
        };
        out.push(byte);
        rest = after;
    }
    out
}

#[cfg(test)]
mod tests;
