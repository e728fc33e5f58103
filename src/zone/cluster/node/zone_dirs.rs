//! The files that hold this node's identity in each zone.
//!
//! Each zone has a directory `zones/<index>`, which is built under a temporary name and then renamed.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_kernel::model;
use nexus_kernel::util::atomic_file::{AtomicFile, SyncScope};
use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::util::state_file;
use nexus_kernel::{Error, Result, ZoneIndex};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::cluster::pki::{PeerCertificate, ZoneId};
use crate::cluster::raft::{Member, MemberId};
use crate::cluster::rpc::MAX_INCARNATIONS;

const RECORD: &str = "zone";
const CA: &str = "ca.der";
const CERTIFICATE: &str = "node.der";
const KEY: &str = "node.key";
/// Exists while a directory is being imported into the zone. Holds the parent zone's id.
pub(crate) const IMPORTING: &str = "making";
/// Exists while the zone is in the trash. Holds the Unix time at which it was moved there.
const TRASHED: &str = "trashed";
/// The incarnation history: one big-endian `u64` for each time the zone was opened, oldest first.
const INCARNATIONS: &str = "openings";
/// The blob grants; see [`BlobGrants`](crate::cluster::replication::grants::BlobGrants).
pub(crate) const GRANTS: &str = "disclosed";
/// Exists once the grants are known to cover all that this node imported.
pub(crate) const GRANTS_CHECKED: &str = "grants-checked";
/// Exists while no replica can hold zeros that a release sent in the place of content.
pub(crate) const REPLICAS_CHECKED: &str = "replicas-checked";
/// Exists while the members' states are known to differ.
pub(crate) const DIVERGED: &str = "diverged";
/// The highest zone index ever allocated. This file is next to the zone directories.
const LAST_INDEX: &str = "last";
/// Suffix of the directory of a zone that is being deleted.
const DELETED_SUFFIX: &str = ".gone";

/// This node's membership in one zone.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ZoneRecord {
    /// The zone's id.
    pub id: [u8; 16],
    /// The zone's name.
    pub name: String,
    /// This node's member id.
    pub member: MemberId,
    /// This node's entry in the membership.
    pub about: Member,
}

/// The contents of a zone's directory.
#[derive(Clone)]
pub struct ZoneFiles {
    /// This node's membership.
    pub record: ZoneRecord,
    /// The CA's certificate, DER.
    pub ca: Vec<u8>,
    /// This node's certificate, DER.
    pub certificate: Vec<u8>,
    /// This node's key, PEM.
    pub key: String,
}

impl ZoneRecord {
    /// Returns the zone's id.
    pub(crate) fn zone(&self) -> ZoneId {
        ZoneId(self.id)
    }
}

/// The `zones` directory, which has one subdirectory per zone.
#[derive(Clone)]
pub(crate) struct ZoneDirs {
    path: PathBuf,
    /// Held while an index is allocated, because concurrent joins must not get the same one.
    allocating: Arc<Mutex<()>>,
}

fn failed(what: &str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |error| Error::from_io(format_args!("{what} {}", path.display()), &error)
}

fn read_import_parent(dir: &Path) -> io::Result<Option<[u8; 16]>> {
    state_file::read(&dir.join(IMPORTING), |bytes| bytes.try_into())
}

fn read_trashed(dir: &Path) -> io::Result<Option<i64>> {
    state_file::read_text(&dir.join(TRASHED), |text| text.trim().parse().ok())
}

impl ZoneDirs {
    /// Uses `path`, which is created when first needed.
    pub(super) fn new(path: PathBuf) -> ZoneDirs {
        ZoneDirs { path, allocating: Arc::default() }
    }

    /// Returns the path of a zone's directory.
    pub(super) fn of(&self, index: ZoneIndex) -> PathBuf {
        self.path.join(index.to_string())
    }

    /// Lists all zones by index. A zone whose files cannot be read is listed with the error.
    pub(super) fn list(&self) -> Result<Vec<(ZoneIndex, Result<ZoneFiles>)>> {
        let entries = match fs::read_dir(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            other => other.map_err(failed("read", &self.path))?,
        };
        let mut found = Vec::new();
        for entry in entries {
            let entry = entry.map_err(failed("read", &self.path))?;
            if let Some(index) = entry.file_name().to_str().and_then(|name| name.parse().ok()) {
                found.push((ZoneIndex(index), self.read(&entry.path())));
            }
        }
        found.cold_sort_by_key(|(index, _)| *index);
        Ok(found)
    }

    /// Returns the id and name of a damaged zone, as far as they can be read.
    pub(super) fn hints(&self, index: ZoneIndex) -> (Option<ZoneId>, Option<String>) {
        let dir = self.path.join(index.to_string());
        let record = fs::read(dir.join(RECORD)).ok();
        let record = record.and_then(|bytes| model::decode::<ZoneRecord>("zone record", &bytes).ok());
        if let Some(record) = record {
            return (Some(record.zone()), Some(record.name));
        }
        let certificate = fs::read(dir.join(CERTIFICATE)).ok();
        (certificate.and_then(|der| PeerCertificate::zone_of(&der)), None)
    }

    /// Reads a zone's directory.
    pub(crate) fn read_one(&self, index: ZoneIndex) -> Result<ZoneFiles> {
        self.read(&self.path.join(index.to_string()))
    }

    fn read(&self, dir: &Path) -> Result<ZoneFiles> {
        let read = |name: &str| match fs::read(dir.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(Error::Corrupt(format!("{} is missing", dir.join(name).display())))
            }
            other => other.map_err(failed("read", &dir.join(name))),
        };
        // A zone that may be half imported or in the trash must not open as an ordinary one.
        read_import_parent(dir).and(read_trashed(dir)).map_err(|error| Error::Corrupt(error.to_string()))?;
        let key =
            String::from_utf8(read(KEY)?).map_err(|_| Error::Corrupt("the zone's key file is not UTF-8".into()))?;
        Ok(ZoneFiles {
            record: model::decode("zone record", &read(RECORD)?)?,
            ca: read(CA)?,
            certificate: read(CERTIFICATE)?,
            key,
        })
    }

    /// Allocates an index that this node has never used.
    pub(super) fn next_index(&self) -> Result<ZoneIndex> {
        let _allocating = self.allocating.lock();
        fs::create_dir_all(&self.path).map_err(failed("create", &self.path))?;
        let path = self.path.join(LAST_INDEX);
        let last = match fs::read_to_string(&path) {
            Ok(text) => {
                text.trim().parse().map_err(|_| Error::Corrupt(format!("{} is not a number", path.display())))?
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
            Err(error) => return Err(failed("read", &path)(error)),
        };
        let next: u16 = last + 1;
        if next == u16::MAX {
            return Err(Error::NoSpace);
        }
        replace(&self.path, LAST_INDEX, format!("{next}\n").as_bytes())?;
        Ok(ZoneIndex(next))
    }

    /// Creates a zone's directory. If `import_parent` names a parent zone, the zone counts as being imported until
    /// [`ZoneDirs::finish_import`] is called.
    pub(super) fn add(&self, index: ZoneIndex, files: &ZoneFiles, import_parent: Option<[u8; 16]>) -> Result<()> {
        let (dir, new) = (self.path.join(index.to_string()), self.path.join(format!("{index}.new")));
        let _ = fs::remove_dir_all(&new);
        fs::create_dir_all(&new).map_err(failed("create", &new))?;
        write(&new.join(RECORD), &model::encode(&files.record)?)?;
        write(&new.join(CA), &files.ca)?;
        write(&new.join(CERTIFICATE), &files.certificate)?;
        write(&new.join(KEY), files.key.as_bytes())?;
        for empty in [GRANTS, GRANTS_CHECKED, REPLICAS_CHECKED] {
            write(&new.join(empty), &[])?;
        }
        if let Some(outer) = import_parent {
            write(&new.join(IMPORTING), &outer)?;
        }
        sync_dir(&new)?;
        fs::rename(&new, &dir).map_err(failed("create", &dir))?;
        sync_dir(&self.path)
    }

    /// Replaces this node's certificate.
    pub(crate) fn renew(&self, index: ZoneIndex, certificate: &[u8]) -> Result<()> {
        replace(&self.of(index), CERTIFICATE, certificate)
    }

    /// Appends an incarnation id to the zone's history, and returns the retained history.
    pub(super) fn add_incarnation(&self, index: ZoneIndex, number: u64) -> Result<Vec<u64>> {
        let dir = self.path.join(index.to_string());
        let path = dir.join(INCARNATIONS);
        // With another history, this node would count as an outdated copy for good.
        let parse = |bytes: &[u8]| match bytes.as_chunks::<8>() {
            (all @ [_, ..], []) => Ok(all.iter().copied().map(u64::from_be_bytes).collect::<Vec<_>>()),
            _ => Err("it has the wrong length"),
        };
        let mut numbers =
            state_file::read(&path, parse).map_err(|error| Error::Io(error.to_string()))?.unwrap_or_default();
        numbers.push(number);
        numbers.drain(..numbers.len().saturating_sub(MAX_INCARNATIONS));
        let bytes: Vec<u8> = numbers.iter().flat_map(|number| number.to_be_bytes()).collect();
        match replace(&dir, INCARNATIONS, &bytes) {
            // A zone must open on a full disk. The history never shrinks, and fits the block that its file has.
            Err(Error::NoSpace | Error::QuotaExceeded) if numbers.len() > 1 => overwrite(&path, &bytes)?,
            replaced => replaced?,
        }
        Ok(numbers)
    }

    /// Returns the parent zone's id if the zone's import has not finished.
    pub(super) fn import_parent(&self, index: ZoneIndex) -> Option<[u8; 16]> {
        read_import_parent(&self.of(index)).inspect_err(|error| tracing::error!("{error}")).ok()?
    }

    /// Records that the zone's import has finished.
    pub(super) fn finish_import(&self, index: ZoneIndex) -> Result<()> {
        let path = self.path.join(index.to_string()).join(IMPORTING);
        fs::remove_file(&path).map_err(failed("remove", &path))
    }

    /// Records when a zone was moved to the trash, or clears the record.
    pub(super) fn set_trashed(&self, index: ZoneIndex, since: Option<i64>) -> Result<()> {
        let dir = self.path.join(index.to_string());
        if let Some(since) = since {
            return replace(&dir, TRASHED, format!("{since}\n").as_bytes());
        }
        let path = dir.join(TRASHED);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed("remove", &path)(error)),
            _ => sync_dir(&dir),
        }
    }

    /// Returns the Unix time at which a zone was moved to the trash, if it is there.
    pub(super) fn trashed(&self, index: ZoneIndex) -> Option<i64> {
        read_trashed(&self.of(index)).inspect_err(|error| tracing::error!("{error}")).ok()?
    }

    fn deleted_path(&self, index: ZoneIndex) -> PathBuf {
        self.path.join(format!("{index}{DELETED_SUFFIX}"))
    }

    /// Irrevocably marks a zone for deletion. Call [`ZoneDirs::clear`] once its other data is deleted.
    pub(super) fn mark_deleted(&self, index: ZoneIndex) -> Result<()> {
        let dir = self.path.join(index.to_string());
        fs::rename(&dir, self.deleted_path(index)).map_err(failed("remove", &dir))?;
        sync_dir(&self.path)
    }

    /// Lists the zones that are marked for deletion.
    pub(super) fn list_deleted(&self) -> Result<Vec<ZoneIndex>> {
        let entries = match fs::read_dir(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            other => other.map_err(failed("read", &self.path))?,
        };
        let mut found = Vec::new();
        for entry in entries {
            let name = entry.map_err(failed("read", &self.path))?.file_name();
            let index = name.to_str().and_then(|name| name.strip_suffix(DELETED_SUFFIX)?.parse().ok());
            found.extend(index.map(ZoneIndex));
        }
        Ok(found)
    }

    /// Deletes the directory of a zone that is marked for deletion.
    pub(super) fn clear(&self, index: ZoneIndex) -> Result<()> {
        let deleted_path = self.deleted_path(index);
        fs::remove_dir_all(&deleted_path).map_err(failed("remove", &deleted_path))
    }
}

/// Replaces a file's contents atomically and durably.
pub(crate) fn replace(dir: &Path, name: &str, bytes: &[u8]) -> Result<()> {
    let path = dir.join(name);
    AtomicFile::new(&path).mode(0o600).write(bytes, SyncScope::Full).map_err(failed("write", &path))?;
    Ok(())
}

/// Durably creates or removes an empty file.
pub(crate) fn set_marker(dir: &Path, name: &str, is_set: bool) -> Result<()> {
    let path = dir.join(name);
    if path.exists() == is_set {
        return Ok(());
    }
    if is_set {
        write(&path, &[])?;
    } else {
        fs::remove_file(&path).map_err(failed("remove", &path))?;
    }
    sync_dir(dir)
}

fn write(path: &Path, bytes: &[u8]) -> Result<()> {
    let mut options = fs::OpenOptions::new();
    let opened = options.write(true).create(true).truncate(true).mode(0o600).open(path);
    let written = opened.and_then(|mut file| {
        file.write_all(bytes)?;
        file.sync_all()
    });
    written.map_err(failed("write", path))
}

/// Writes over the start of an existing file, which needs no new block. Unlike [`replace`], it is not atomic.
fn overwrite(path: &Path, bytes: &[u8]) -> Result<()> {
    let written = fs::OpenOptions::new().write(true).open(path).and_then(|mut file| {
        file.write_all(bytes)?;
        file.sync_all()
    });
    written.map_err(failed("write", path))
}

fn sync_dir(path: &Path) -> Result<()> {
    fs::File::open(path).and_then(|dir| dir.sync_all()).map_err(failed("sync", path))
}
