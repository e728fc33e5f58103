//! The data folder: what lies where in it, whose it is, and that only one process has it.
//!
//! ```text
//! FORMAT        "nexus volume format 1", the volume's id, its writer id, its drivers and, if its
//!               sealed content is in the cloud, where
//! LOCK          flock(2)ed by the process that has the volume open; its pid and mounts
//! log/          the zone log
//! meta/         a redb file for each zone
//! segments/     content that is being written
//! sums/         checksums of sealed content
//! blobs/        sealed content
//! cache/        sealed content from the cloud
//! store.claim   what this folder last said to the cloud
//! stores        stores beside the one that the volume was made with; see [`crate::stores`]
//! cache.N       sealed content from store N, and store.N.claim what it was last told
//! backup        what is known of backups of the metadata while nobody has the volume open
//! backup.last   number of the last one that this folder made, or was about to make
//! restored      which blobs were sent before the volume was restored from one, if it was
//! control.sock  where the command line talks to the daemon
//! daemon.log    what the daemon has to say, and daemon.log.1 before it
//! ```
//!
//! `FORMAT.new` stands in for `FORMAT` from the first moment of a volume's making until all
//! of it is durable: a making that was cut short is taken up again, and a volume that has
//! lost its log is never taken for a new one.

mod format;
mod layout;

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

pub(crate) use format::{FORMAT, parse_format};
use format::{FORMAT_NEW, format_text};
pub use format::{FORMAT_VERSION, Identity, id_text};
pub use layout::Layout;

use crate::config::{Drivers, ObjectStoreKind, StoreLocation};
use crate::error::{Error, Result};

const LOCK: &str = "LOCK";
/// Longest FORMAT or LOCK that is read.
const MAX_TEXT_BYTES: u64 = 64 << 10;
/// How often, and how long apart, a lock is tried that nobody living claims.
const LOCK_TRIES: u32 = 40;
const LOCK_PAUSE: Duration = Duration::from_millis(25);
/// Names that a folder may have and still count as empty.
const NOT_CONTENT: [&str; 6] = [LOCK, "control.sock", "daemon.log", "daemon.log.1", "lost+found", "FORMAT.tmp"];

/// What stands at a path, found out without changing anything.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Found {
    /// Nothing, or an empty folder.
    Nothing,
    /// A volume whose making was cut short.
    Unfinished(Identity),
    /// A volume.
    Volume(Identity),
}

/// Who has a volume open.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Holder {
    /// The process, if it got as far as saying so.
    pub pid: Option<u32>,
    /// Where the volume is mounted.
    pub mounts: Vec<PathBuf>,
}

/// A data folder that this process has locked. Dropping it lets go of the lock.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    lock: File,
    identity: Identity,
    finished: bool,
}

impl DataDir {
    /// Looks at what stands at `path`, and changes nothing.
    pub fn inspect(path: &Path) -> Result<Found> {
        let entries = match fs::read_dir(path) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Found::Nothing),
            Err(error) => return Err(Error::io(format!("read the data folder {}", path.display()), error)),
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
            if !NOT_CONTENT.iter().any(|known| name == *known) {
                return Err(Error::NotAVolume { path: path.to_owned(), found: name.to_string_lossy().into_owned() });
            }
        }
        Ok(Found::Nothing)
    }

    /// Locks the volume at `path`, which must be there.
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
        make_folders(path)?;
        Self::lock(path, drivers, cloud)
    }

    /// Begins to make the volume that `identity` is in the empty folder `path`, and locks it.
    #[cfg(feature = "cloud")]
    pub(crate) fn make_as(path: &Path, identity: Identity) -> Result<DataDir> {
        let identity = begin_as(path, identity)?;
        Self::lock(path, identity.drivers, identity.cloud)
    }

    fn lock(path: &Path, drivers: Drivers, cloud: Option<StoreLocation>) -> Result<DataDir> {
        let path = fs::canonicalize(path).map_err(|error| Error::io(format!("reach {}", path.display()), error))?;
        let lock_path = path.join(LOCK);
        let lock = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&lock_path)
            .map_err(|error| Error::io(format!("open {}", lock_path.display()), error))?;
        take(&lock, &lock_path, &path)?;
        // Again, now that nobody else can be making it.
        let found = Self::inspect(&path)?;
        check_drivers(&path, &found, drivers, cloud.as_ref())?;
        let (identity, finished) = match found {
            Found::Volume(identity) => (identity, true),
            Found::Unfinished(identity) => (identity, false),
            Found::Nothing => (begin(&path, drivers, cloud)?, false),
        };
        let folder = DataDir { path, lock, identity, finished };
        folder.record_mounts(&[])?;
        Ok(folder)
    }

    /// Whether everything in the volume has been there before: what is missing is damage.
    pub fn is_finished(&self) -> bool {
        self.finished
    }

    /// Makes a volume of what was begun; everything in it must be durable.
    pub fn finish(&mut self) -> Result<()> {
        if !self.finished {
            let what = || format!("finish the volume in {}", self.path.display());
            fs::rename(self.path.join(FORMAT_NEW), self.path.join(FORMAT)).map_err(|error| Error::io(what(), error))?;
            sync_dir(&self.path).map_err(|error| Error::io(what(), error))?;
            self.finished = true;
        }
        Ok(())
    }

    /// Tells others who has the volume, and where it is mounted.
    pub fn record_mounts(&self, mounts: &[PathBuf]) -> Result<()> {
        let mut text = format!("pid {}\n", std::process::id()).into_bytes();
        for mount in mounts {
            text.extend_from_slice(b"mount ");
            text.extend(mount.as_os_str().as_bytes().iter().flat_map(|byte| byte.escape_ascii()));
            text.push(b'\n');
        }
        self.lock
            .write_all_at(&text, 0)
            .and_then(|()| self.lock.set_len(text.len() as u64))
            .map_err(|error| Error::io(format!("write {}", self.path.join(LOCK).display()), error))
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

    /// The folder, as an absolute path without symlinks.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Who this volume is.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }
}

impl Drop for DataDir {
    fn drop(&mut self) {
        // What LOCK says is only a hint to others; the lock itself goes with the descriptor.
        let _ = self.lock.set_len(0);
    }
}

/// Whether the volume at `path` is a member of any replicated zone.
pub fn has_zones(path: &Path) -> bool {
    fs::read_dir(path.join("zones")).is_ok_and(|mut entries| entries.next().is_some())
}

fn check_drivers(path: &Path, found: &Found, wanted: Drivers, cloud: Option<&StoreLocation>) -> Result<()> {
    let (Found::Volume(identity) | Found::Unfinished(identity)) = found else { return Ok(()) };
    let same = match (&identity.cloud, cloud) {
        // Nobody has to say again where it is.
        (Some(_), None) => {
            identity.drivers.metastore == wanted.metastore && wanted.object_store != ObjectStoreKind::Memory
        }
        (Some(made), Some(wanted_place)) => {
            identity.drivers.metastore == wanted.metastore && made.url == wanted_place.url
        }
        (None, Some(_)) => false,
        (None, None) => identity.drivers == wanted,
    };
    if same {
        return Ok(());
    }
    let text = |drivers: Drivers, cloud: Option<&StoreLocation>| match cloud {
        Some(place) => format!("metastore {} and store {}", drivers.metastore, place.url),
        None => drivers.to_string(),
    };
    Err(Error::OtherDrivers {
        path: path.to_owned(),
        made: text(identity.drivers, identity.cloud.as_ref()),
        wanted: text(wanted, cloud),
    })
}

/// Locks, or tells who has the lock. Somebody who only asks for the holder has it for a
/// moment too, so a lock whose holder is not known to live is tried again for a while.
fn take(lock: &File, lock_path: &Path, path: &Path) -> Result<()> {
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
                std::thread::sleep(LOCK_PAUSE);
            }
            Err(TryLockError::Error(error)) => return Err(Error::io(format!("lock {}", lock_path.display()), error)),
        }
    }
}

/// Makes the folder, for its owner only, and those above it.
fn make_folders(path: &Path) -> Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    if let Some(above) = path.parent().filter(|above| !above.as_os_str().is_empty()) {
        fs::create_dir_all(above).map_err(|error| Error::io(format!("make the folder {}", above.display()), error))?;
    }
    match DirBuilder::new().mode(0o700).create(path) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => Ok(()),
        Err(error) => Err(Error::io(format!("make the data folder {}", path.display()), error)),
    }
}

/// Writes FORMAT.new for a new volume, durably.
fn begin(path: &Path, drivers: Drivers, cloud: Option<StoreLocation>) -> Result<Identity> {
    let make = || -> io::Result<Identity> {
        let id = (u128::from(random_u64()?) << 64) | u128::from(random_u64()?);
        let writer = (random_u64()? as u32 & 0x00ff_ffff).max(1);
        Ok(Identity { id: id.to_be_bytes(), writer, drivers, cloud })
    };
    begin_as(path, make().map_err(|error| Error::io("read random numbers", error))?)
}

/// The same for one that has an identity.
fn begin_as(path: &Path, identity: Identity) -> Result<Identity> {
    let what = || format!("begin a volume in {}", path.display());
    let write = move || -> io::Result<Identity> {
        // The folder may have been there, open to others.
        fs::set_permissions(path, Permissions::from_mode(0o700))?;
        let temporary = path.join("FORMAT.tmp");
        let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        file.write_all(format_text(&identity).as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, path.join(FORMAT_NEW))?;
        sync_dir(path)?;
        // The folder's own name must not be lost either.
        if let Some(above) = path.parent() {
            sync_dir(above)?;
        }
        Ok(identity)
    };
    write().map_err(|error| Error::io(what(), error))
}

/// A random number, from the system.
pub(crate) fn random_u64() -> io::Result<u64> {
    let mut bytes = [0; 8];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(u64::from_ne_bytes(bytes))
}

fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// A small file's bytes; `None` if it is not there.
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

/// Undoes `escape_ascii`, for the escapes that a path can hold.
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
