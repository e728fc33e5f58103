//! [`StoreList`]: the file `stores` in the data directory, which records the stores that were added to a volume.
//!
//! ```toml
//! [[store]]
//! id = 1                       # part of blob ids; never reused
//! name = "archive"
//! url = "s3://bucket/prefix"
//! endpoint = "http://h:9000"   # if not the provider's default
//! region = "eu-west-1"
//! compression = "zstd:3"       # if content is compressed
//! key = "file:/path"           # if content is encrypted: the key source
//! mark = "0123456789abcdef"    # and the key's fingerprint
//! credentials = "/path"        # if the store has its own credentials: their file
//! profile = "work"             # and the profile in it
//! fsync = "local"              # if fsync does not wait for the store
//! max_requests = 8             # optional limits: requests in flight,
//! upload = 1048576             # bytes uploaded per second,
//! download = 1048576           # and bytes downloaded per second
//!
//! [default]                    # the limits of the default store
//! upload = 1048576
//! ```

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use nexus_errors::{CodedResult, ErrorCode, OrCode, error};
use nexus_kernel::StoreId;
use nexus_kernel::model::FsyncLevel;
use nexus_kernel::util::atomic_file::{AtomicFile, SyncScope};
use serde::{Deserialize, Serialize};

use crate::config::{
    Codec, Compression, CredentialsFile, KeyUse, StoreLimits, StoreLocation, check_endpoint, compression_name,
    fsync_name, parse_compression, parse_fsync,
};
use crate::error::{Error, Result};

/// The name of the store that a volume was created with.
pub const DEFAULT_STORE: &str = "default";

const FILE: &str = "stores";
/// The maximum size of the file.
const MAX_BYTES: u64 = 1 << 20;
/// The maximum length of a store name.
const MAX_NAME_BYTES: usize = 64;

/// A store that was added to a volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NamedStore {
    /// Its id, which is part of the ids of its blobs.
    pub id: StoreId,
    /// Its name.
    pub name: String,
    /// Its location.
    pub place: StoreLocation,
    /// What fsync waits for, unless a file's placement says otherwise.
    pub fsync: FsyncLevel,
    /// Its request and bandwidth limits.
    pub limits: StoreLimits,
}

/// A volume's added stores, as recorded in its data directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoreList {
    dir: PathBuf,
    stores: Vec<NamedStore>,
    /// The highest id ever assigned, including to stores that were removed.
    last_id: u16,
    /// The limits of the default store.
    default: StoreLimits,
}

#[derive(Serialize, Deserialize, Default)]
#[serde(deny_unknown_fields)]
struct ListFile {
    #[serde(default)]
    last_id: u16,
    #[serde(default)]
    store: Vec<StoreEntry>,
    #[serde(default, skip_serializing_if = "LimitsEntry::is_empty")]
    default: LimitsEntry,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Default)]
#[serde(deny_unknown_fields)]
struct LimitsEntry {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    max_requests: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    upload: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    download: Option<u64>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoreEntry {
    id: u16,
    name: String,
    url: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    endpoint: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    region: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    compression: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    mark: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    credentials: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    profile: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    fsync: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    max_requests: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    upload: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    download: Option<u64>,
}

impl StoreList {
    /// Reads the list from the data directory `dir`. A missing file is an empty list.
    pub fn load(dir: &Path) -> Result<StoreList> {
        let path = dir.join(FILE);
        let mut bytes = Vec::new();
        match File::open(&path).and_then(|file| file.take(MAX_BYTES).read_to_end(&mut bytes)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(Error::io(format!("read {}", path.display()), error)),
            Ok(_) => {}
        }
        let damaged = |problem: String| Error::Damaged { path: dir.to_owned(), problem: format!("{FILE}: {problem}") };
        let text = String::from_utf8(bytes).map_err(|_| damaged("it is not text".to_owned()))?;
        let written: ListFile = toml::from_str(&text).map_err(|error| damaged(error.message().replace('\n', ", ")))?;
        let mut list = StoreList {
            dir: dir.to_owned(),
            stores: Vec::new(),
            last_id: written.last_id,
            default: written.default.limits(),
        };
        for store in written.store {
            let store = store.checked().map_err(|error| damaged(error.to_string()))?;
            if list.stores.iter().any(|other| other.id == store.id || other.name == store.name) {
                return Err(damaged(format!("store {} is listed twice", store.name)));
            }
            list.last_id = list.last_id.max(store.id.0);
            list.stores.push(store);
        }
        Ok(list)
    }

    /// The stores, in the order in which they were added.
    pub(crate) fn stores(&self) -> &[NamedStore] {
        &self.stores
    }

    /// Looks up a store's id.
    pub(crate) fn id(&self, name: &str) -> Option<StoreId> {
        if name == DEFAULT_STORE {
            return Some(StoreId(0));
        }
        self.stores.iter().find(|store| store.name == name).map(|store| store.id)
    }

    /// Returns the id of the store `name`, or an error that lists the known stores.
    pub(crate) fn require(&self, name: &str) -> Result<StoreId> {
        self.id(name).ok_or_else(|| {
            let added = self.stores.iter().map(|store| format!(", {}", store.name)).collect::<String>();
            Error::refused(
                format!("store {name}"),
                error!(NotFound, "there is no such store; there are: {DEFAULT_STORE}{added}"),
            )
        })
    }

    /// The ids of all stores, including the default store.
    pub(crate) fn ids(&self) -> Vec<StoreId> {
        std::iter::once(StoreId(0)).chain(self.stores.iter().map(|store| store.id)).collect()
    }

    /// Looks up a store's name.
    pub(crate) fn name(&self, id: StoreId) -> Option<&str> {
        if id == StoreId(0) {
            return Some(DEFAULT_STORE);
        }
        self.stores.iter().find(|store| store.id == id).map(|store| store.name.as_str())
    }

    /// The limits of the default store.
    pub fn default_limits(&self) -> StoreLimits {
        self.default
    }

    /// Does what [`StoreList::propose`] does, and keeps the code of the error.
    pub(crate) fn new_store(
        &self,
        name: &str,
        place: StoreLocation,
        fsync: FsyncLevel,
        limits: StoreLimits,
    ) -> CodedResult<NamedStore> {
        check_name(name)?;
        if self.id(name).is_some() {
            return Err(error!(AlreadyExists, "there is a store {name} already").hint("choose another name"));
        }
        self.stores.iter().try_for_each(|other| check_no_overlap(&place, &other.name, &other.place))?;
        let id = self.last_id.saturating_add(1);
        if id > StoreId::MAX.0 || id == super::staging::ID.0 && super::staging::path(&self.dir).exists() {
            return Err(error!(
                LimitExceeded,
                "the volume has used all of its {} store ids, which are never reused",
                StoreId::MAX.0
            ));
        }
        Ok(NamedStore { id: StoreId(id), name: name.to_owned(), place, fsync, limits })
    }

    /// Adds a store, durably.
    pub(crate) fn add(&mut self, store: NamedStore) -> Result<()> {
        let mut next = self.clone();
        next.last_id = next.last_id.max(store.id.0);
        next.stores.push(store);
        next.save()?;
        *self = next;
        Ok(())
    }

    /// Removes a store, durably. Its id is never reused.
    pub(crate) fn remove(&mut self, id: StoreId) -> Result<()> {
        let mut next = self.clone();
        next.stores.retain(|store| store.id != id);
        next.save()?;
        *self = next;
        Ok(())
    }

    /// Records a store's limits, durably. Does nothing for an unknown store.
    pub(crate) fn set_limits(&mut self, id: StoreId, limits: StoreLimits) -> Result<()> {
        let mut next = self.clone();
        match next.stores.iter_mut().find(|store| store.id == id) {
            Some(store) => store.limits = limits,
            None if id == StoreId(0) => next.default = limits,
            None => {}
        }
        if next != *self {
            next.save()?;
            *self = next;
        }
        Ok(())
    }

    /// Records where a store is now, durably.
    #[cfg(feature = "cloud")]
    pub(crate) fn set_location(&mut self, id: StoreId, place: StoreLocation) -> Result<()> {
        if let Some(store) = self.stores.iter_mut().find(|store| store.id == id) {
            store.place = place;
        }
        self.save()
    }

    fn save(&self) -> Result<()> {
        let written = ListFile {
            last_id: self.last_id,
            store: self.stores.iter().map(StoreEntry::of).collect(),
            default: LimitsEntry::of(self.default),
        };
        let failed = |error: io::Error| Error::io(format!("write {}", self.dir.join(FILE).display()), error);
        let text = toml::to_string(&written).map_err(|error| failed(io::Error::other(error)))?;
        AtomicFile::new(&self.dir.join(FILE)).mode(0o600).write(text.as_bytes(), SyncScope::Full).map_err(failed)?;
        Ok(())
    }
}

impl LimitsEntry {
    fn of(limits: StoreLimits) -> LimitsEntry {
        let StoreLimits { max_requests, upload, download } = limits;
        LimitsEntry { max_requests, upload, download }
    }

    fn limits(self) -> StoreLimits {
        let LimitsEntry { max_requests, upload, download } = self;
        StoreLimits { max_requests, upload, download }
    }

    fn is_empty(&self) -> bool {
        *self == LimitsEntry::default()
    }
}

impl StoreEntry {
    fn of(store: &NamedStore) -> StoreEntry {
        let coding = &store.place.coding;
        StoreEntry {
            id: store.id.0,
            name: store.name.clone(),
            url: store.place.url.to_string(),
            endpoint: store.place.endpoint.clone(),
            region: store.place.region.clone(),
            compression: (coding.compression != Compression::None).then(|| compression_name(coding.compression)),
            key: coding.key.as_ref().map(|key| key.source.to_string()),
            mark: coding.key.as_ref().map(|key| key.mark.clone()),
            credentials: store.place.credentials.as_ref().map(|from| from.file.clone()),
            profile: store.place.credentials.as_ref().and_then(|from| from.profile.clone()),
            fsync: (store.fsync != FsyncLevel::Store).then(|| fsync_name(store.fsync).to_owned()),
            max_requests: store.limits.max_requests,
            upload: store.limits.upload,
            download: store.limits.download,
        }
    }

    fn checked(self) -> CodedResult<NamedStore> {
        check_name(&self.name)?;
        if self.id == 0 || self.id > StoreId::MAX.0 {
            return Err(error!(Damaged, "store {} has the invalid id {}", self.name, self.id));
        }
        if let Some(endpoint) = &self.endpoint {
            check_endpoint(endpoint)?;
        }
        let key =
            self.key.map(|source| source.parse().map(|source| KeyUse { source, mark: self.mark.unwrap_or_default() }));
        let compression =
            self.compression.as_deref().map_or(Ok(Compression::None), parse_compression).or_code(ErrorCode::Damaged)?;
        let coding = Codec { compression, key: key.transpose().or_code(ErrorCode::Damaged)? };
        let credentials = self.credentials.map(|file| CredentialsFile { file, profile: self.profile });
        let url = self.url.parse().or_code(ErrorCode::Damaged)?;
        let place = StoreLocation { coding, url, endpoint: self.endpoint, region: self.region, credentials };
        let fsync = self.fsync.as_deref().map_or(Ok(FsyncLevel::Store), parse_fsync).or_code(ErrorCode::Damaged)?;
        let limits = StoreLimits { max_requests: self.max_requests, upload: self.upload, download: self.download };
        Ok(NamedStore { id: StoreId(self.id), name: self.name, place, fsync, limits })
    }
}

/// Rejects a location that equals or overlaps that of store `name`, since their objects could be confused.
pub(crate) fn check_no_overlap(place: &StoreLocation, name: &str, other: &StoreLocation) -> CodedResult<()> {
    let (url, other_url) = (&place.url, &other.url);
    // Buckets with the same name at different endpoints are unrelated.
    if !url.overlaps(other_url) || url.is_bucket() && place.endpoint != other.endpoint {
        return Ok(());
    }
    Err(match url == other_url {
        true => error!(AlreadyExists, "{url} is store {name} already"),
        false => error!(Conflict, "it and store {name} ({other_url}) must not contain each other")
            .hint("choose a separate location"),
    })
}

fn check_name(name: &str) -> CodedResult<()> {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if name.is_empty() || name.len() > MAX_NAME_BYTES || !name.bytes().all(plain) {
        return Err(error!(InvalidInput, "invalid store name {name:?}")
            .hint(format!("use up to {MAX_NAME_BYTES} letters, digits, dots, dashes and underscores")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: StoreLimits = StoreLimits { max_requests: Some(3), upload: Some(1 << 20), download: None };

    fn place(url: &str) -> StoreLocation {
        let coding = Codec { compression: Compression::Lz4, key: None };
        let credentials = Some(CredentialsFile { file: "/k".into(), profile: Some("work".to_owned()) });
        let endpoint = Some("http://h:9000".to_owned());
        StoreLocation { coding, url: url.parse().unwrap(), endpoint, region: None, credentials }
    }

    #[test]
    fn a_list_round_trips_and_ids_are_never_reused() {
        let dir = tempfile::tempdir().unwrap();
        let mut list = StoreList::load(dir.path()).unwrap();
        assert!(list.stores().is_empty());
        assert_eq!(list.id(DEFAULT_STORE), Some(StoreId(0)));
        let far = list.new_store("far", place("s3://b/p/q"), FsyncLevel::Local, LIMITS).unwrap();
        list.add(far).unwrap();
        let other = list.new_store("other", place("gs://b"), FsyncLevel::Store, StoreLimits::default()).unwrap();
        assert_eq!(other.id, StoreId(2));
        list.add(other).unwrap();
        list.set_limits(StoreId(2), LIMITS).unwrap();
        list.set_limits(StoreId(0), StoreLimits { download: Some(5000), ..LIMITS }).unwrap();
        list.set_limits(StoreId(9), LIMITS).unwrap();
        assert_eq!(StoreList::load(dir.path()).unwrap(), list);
        assert_eq!((list.stores()[1].limits, list.default_limits().download), (LIMITS, Some(5000)));
        list.remove(StoreId(2)).unwrap();
        let mut again = StoreList::load(dir.path()).unwrap();
        assert_eq!(again, list);
        let third = again.new_store("other", place("gs://b"), FsyncLevel::Store, StoreLimits::default()).unwrap();
        assert_eq!(third.id, StoreId(3));
        again.add(third).unwrap();
        assert_eq!(again.name(StoreId(3)), Some("other"));
        assert_eq!(again.id("nobody"), None);
    }

    #[test]
    fn invalid_duplicate_and_overlapping_stores_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let mut list = StoreList::load(dir.path()).unwrap();
        for bad in ["", "default", "a b", "a/b", &"x".repeat(65)] {
            assert!(list.new_store(bad, place("s3://b"), FsyncLevel::Store, LIMITS).is_err(), "{bad}");
        }
        let far = list.new_store("far", place("s3://b"), FsyncLevel::Store, StoreLimits::default()).unwrap();
        list.add(far).unwrap();
        assert!(list.new_store("far", place("s3://c"), FsyncLevel::Store, LIMITS).is_err());
        for (url, message) in [("s3://b", "is store far already"), ("s3://b/in/it", "must not contain each other")] {
            let refused = list.new_store("near", place(url), FsyncLevel::Store, LIMITS).unwrap_err().to_string();
            assert!(refused.contains(message), "{refused}");
        }
        let elsewhere = StoreLocation { endpoint: Some("http://other:9000".to_owned()), ..place("s3://b") };
        assert!(list.new_store("near", elsewhere, FsyncLevel::Store, LIMITS).is_ok());
    }

    #[test]
    fn a_damaged_list_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let good = "last_id = 1\n\n[[store]]\nid = 1\nname = \"far\"\nurl = \"s3://b\"\n";
        for bad in [
            "x",
            &good.replace("id = 1\nname", "id = 0\nname"),
            &good.replace("s3:", "ftp:"),
            &good.replace("far", "default/x"),
            &format!("{good}fsync = \"never\"\n"),
            &format!("{good}endpoint = \"http://user@h\"\n"),
            &format!("{good}\n[[store]]\nid = 1\nname = \"b\"\nurl = \"s3://c\"\n"),
            &format!("{good}unknown = 1\n"),
        ] {
            std::fs::write(dir.path().join(FILE), bad).unwrap();
            assert!(matches!(StoreList::load(dir.path()), Err(Error::Damaged { .. })), "{bad}");
        }
        std::fs::write(dir.path().join(FILE), good).unwrap();
        assert_eq!(StoreList::load(dir.path()).unwrap().id("far"), Some(StoreId(1)));
    }
}
