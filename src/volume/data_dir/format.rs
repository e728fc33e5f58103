//! The `FORMAT` file, which identifies a volume and its drivers.

use std::fs;
use std::path::{Path, PathBuf};

use nexus_errors::{CodedResult, ErrorCode, OrCode, error};
use parking_lot::Mutex;

use super::Layout;
use crate::config::{
    Codec, Compression, Drivers, KeyUse, ObjectStoreKind, StoreLocation, check_endpoint, compression_name,
    parse_compression,
};
use crate::error::{Error, Result};
use crate::volume::atomic_file::write_atomically;

/// The format of a volume that has never had a snapshot, a schedule, a branch or a quota.
const FORMAT_VERSION: u32 = 1;
/// The format of a volume that has. A build that knows only the first would change files without saving their history.
const HISTORY_FORMAT_VERSION: u32 = 2;
/// The format of a volume that may keep more than its newest backup. An earlier build would delete the others' content.
const BACKUPS_FORMAT_VERSION: u32 = 3;
/// The format of a volume with checksum files in subdirectories, or with tiers of backups. An earlier build would report those
/// files as missing, and thin those backups.
const NESTED_FORMAT_VERSION: u32 = 4;

pub(crate) const FORMAT: &str = "FORMAT";
pub(super) const FORMAT_NEW: &str = "FORMAT.new";
const FORMAT_TITLE: &str = "nexus volume format ";

/// The contents of the `FORMAT` file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The volume's random id.
    pub id: [u8; 16],
    /// The writer id, which is part of every blob id that this volume allocates: 24 bits, never zero.
    pub writer: u32,
    /// The metadata and content drivers.
    pub drivers: Drivers,
    /// The default store, if it is outside the data directory.
    pub cloud: Option<StoreLocation>,
}

impl Identity {
    /// Whether the volume is lost when its process exits.
    pub fn is_ephemeral(&self) -> bool {
        self.drivers.are_ephemeral() || self.cloud.as_ref().is_some_and(|place| place.url.is_volatile())
    }
}

pub(super) fn format_text(identity: &Identity) -> String {
    let Drivers { metastore, object_store } = identity.drivers;
    let mut text = format!(
        "{FORMAT_TITLE}{FORMAT_VERSION}\nid {}\nwriter {}\nmetastore {metastore}\nobject_store {object_store}\n",
        id_text(&identity.id),
        identity.writer
    );
    if let Some(StoreLocation { coding, url, endpoint, region, credentials: _ }) = &identity.cloud {
        text.push_str(&format!("store {url}\n"));
        let compression = (coding.compression != Compression::None).then(|| compression_name(coding.compression));
        let key = coding.key.as_ref().map(|key| format!("{} {}", key.mark, key.source));
        for (name, value) in [
            ("endpoint", endpoint.as_ref()),
            ("region", region.as_ref()),
            ("compression", compression.as_ref()),
            ("key", key.as_ref()),
        ] {
            if let Some(value) = value {
                text.push_str(&format!("{name} {value}\n"));
            }
        }
    }
    text
}

/// Raises a volume's format before it gets its first history. There is one for each locked data directory.
#[derive(Debug)]
pub(crate) struct FormatGate {
    dir: PathBuf,
    /// The format is known to be at least this.
    version: Mutex<u32>,
}

impl FormatGate {
    pub(super) fn new(dir: PathBuf) -> FormatGate {
        FormatGate { dir, version: Mutex::new(FORMAT_VERSION) }
    }

    /// Durably sets `FORMAT` and its copy to the format with history, unless that has been done.
    pub(crate) fn allow_history(&self) -> nexus_kernel::Result<()> {
        self.raise(HISTORY_FORMAT_VERSION)
    }

    /// Durably sets `FORMAT` and its copy to the format with earlier backups, unless that has been done.
    pub(crate) fn allow_earlier_backups(&self) -> nexus_kernel::Result<()> {
        self.raise(BACKUPS_FORMAT_VERSION)
    }

    /// Durably sets `FORMAT` and its copy to the format with nested checksum files, unless that has been done.
    pub(crate) fn allow_nested_checksums(&self) -> nexus_kernel::Result<()> {
        self.raise(NESTED_FORMAT_VERSION)
    }

    /// Durably sets `FORMAT` and its copy to the format with tiers of backups, unless that has been done.
    pub(crate) fn allow_tiers(&self) -> nexus_kernel::Result<()> {
        self.raise(NESTED_FORMAT_VERSION)
    }

    /// Durably records where the default store's service is, in `FORMAT` and its copy.
    pub(crate) fn set_service(&self, endpoint: Option<String>, region: Option<String>) -> nexus_kernel::Result<()> {
        let _version = self.version.lock();
        self.rewrite(|old| {
            let mut identity = parse_format(&self.dir, old.as_bytes())
                .map_err(|error| nexus_kernel::Error::Corrupt(error.to_string()))?;
            identity.cloud = identity.cloud.map(|location| StoreLocation { endpoint, region, ..location });
            Ok(with_version(&format_text(&identity), version_of(old.as_bytes()).unwrap_or(FORMAT_VERSION)))
        })
    }

    /// Whether the volume may have the format with earlier backups.
    pub(crate) fn allows_earlier_backups(&self) -> bool {
        *self.version.lock() >= BACKUPS_FORMAT_VERSION
            || fs::read(self.dir.join(FORMAT)).map_or(true, |text| keeps_earlier_backups(&text))
    }

    fn raise(&self, wanted: u32) -> nexus_kernel::Result<()> {
        let mut version = self.version.lock();
        if *version >= wanted {
            return Ok(());
        }
        self.rewrite(|old| Ok(with_version(old, wanted.max(version_of(old.as_bytes()).unwrap_or(wanted)))))?;
        *version = wanted;
        Ok(())
    }

    /// The caller holds the lock on the version.
    fn rewrite(&self, change: impl FnOnce(&str) -> nexus_kernel::Result<String>) -> nexus_kernel::Result<()> {
        // A volume that is being restored has only the unfinished file.
        let is_unfinished = !self.dir.join(FORMAT).exists() && self.dir.join(FORMAT_NEW).exists();
        let format = self.dir.join(if is_unfinished { FORMAT_NEW } else { FORMAT });
        let copy = Layout::of(&self.dir).format_copy();
        let old = fs::read_to_string(&format).map_err(|error| nexus_kernel::Error::from_io("read FORMAT", &error))?;
        let new = change(&old)?;
        // The copy is first, so that a repair never brings the old format back.
        if fs::read(&copy).is_ok_and(|text| text != new.as_bytes()) {
            write_atomically(&copy, new.as_bytes())?;
        }
        if old != new {
            write_atomically(&format, new.as_bytes())?;
        }
        Ok(())
    }
}

/// The text of a `FORMAT` file with another first line.
fn with_version(text: &str, version: u32) -> String {
    format!("{FORMAT_TITLE}{version}\n{}", text.split_once('\n').unwrap_or_default().1)
}

/// Whether the text of a `FORMAT` file is that of a volume that may keep earlier backups.
pub(crate) fn keeps_earlier_backups(text: &[u8]) -> bool {
    version_of(text).is_some_and(|version| version >= BACKUPS_FORMAT_VERSION)
}

/// Whether the text of a `FORMAT` file is that of a volume that may have nested checksum files.
#[cfg(feature = "cloud")]
pub(crate) fn nests_checksums(text: &[u8]) -> bool {
    version_of(text).is_some_and(|version| version >= NESTED_FORMAT_VERSION)
}

/// The format that the text of a `FORMAT` file has, if this build knows it.
fn version_of(text: &[u8]) -> Option<u32> {
    (FORMAT_VERSION..=NESTED_FORMAT_VERSION)
        .find(|known| text.starts_with(format!("{FORMAT_TITLE}{known}\n").as_bytes()))
}

/// Formats an id as a 36-character UUID.
pub fn id_text(id: &[u8; 16]) -> String {
    let mut text = hex::encode(id);
    for place in [8, 13, 18, 23] {
        text.insert(place, '-');
    }
    text
}

pub(crate) fn parse_format(path: &Path, text: &[u8]) -> Result<Identity> {
    let damaged = |problem: &str| Error::Damaged { path: path.to_owned(), problem: format!("FORMAT {problem}") };
    let text = std::str::from_utf8(text).map_err(|_| damaged("is not text"))?;
    let mut lines = text.lines();
    let version = lines
        .next()
        .and_then(|line| line.strip_prefix(FORMAT_TITLE))
        .ok_or_else(|| damaged("does not begin with \"nexus volume format\""))?;
    if (FORMAT_VERSION..=NESTED_FORMAT_VERSION).all(|known| version != known.to_string()) {
        return Err(Error::OtherVersion { path: path.to_owned(), found: version.to_owned(), known: FORMAT_VERSION });
    }
    let mut field = |name: &str| -> Result<&str> {
        let line = lines.next().and_then(|line| line.strip_prefix(name));
        line.and_then(|line| line.strip_prefix(' ')).ok_or_else(|| damaged(&format!("has no {name} line")))
    };
    let id = parse_id(field("id")?).ok_or_else(|| damaged("has an invalid id"))?;
    let writer = field("writer")?
        .parse::<u32>()
        .ok()
        .filter(|writer| (1..1 << 24).contains(writer))
        .ok_or_else(|| damaged("has a writer id out of range"))?;
    let drivers = Drivers {
        metastore: field("metastore")?
            .parse()
            .map_err(|problem: String| damaged(&format!("has an invalid driver: {problem}")))?,
        object_store: field("object_store")?
            .parse()
            .map_err(|problem: String| damaged(&format!("has an invalid driver: {problem}")))?,
    };
    let cloud = match drivers.object_store {
        ObjectStoreKind::Local | ObjectStoreKind::Memory => None,
        ObjectStoreKind::Cloud => {
            let url = field("store")?
                .parse()
                .map_err(|problem: String| damaged(&format!("has an invalid store: {problem}")))?;
            let mut rest = lines.clone().peekable();
            let mut optional = |name: &str| {
                let value = rest.peek().and_then(|line| line.strip_prefix(name)?.strip_prefix(' ')).map(str::to_owned);
                if value.is_some() {
                    rest.next();
                }
                value
            };
            let (endpoint, region) = (optional("endpoint"), optional("region"));
            let (compression, key) = (optional("compression"), optional("key"));
            let given = [&endpoint, &region, &compression, &key];
            let taken = given.into_iter().filter(|value| value.is_some()).count();
            if let Some(endpoint) = &endpoint {
                check_endpoint(endpoint).map_err(|problem| damaged(&format!("has a bad endpoint line: {problem}")))?;
            }
            for _ in 0..taken {
                lines.next();
            }
            let coding = parse_codec(compression.as_deref(), key.as_deref())
                .map_err(|problem| damaged(&format!("has an invalid compression or key: {problem}")))?;
            Some(StoreLocation { coding, url, endpoint, region, credentials: None })
        }
    };
    if lines.next().is_some() || !text.ends_with('\n') {
        return Err(damaged("does not end where it should"));
    }
    Ok(Identity { id, writer, drivers, cloud })
}

/// Parses the `compression` and `key` lines.
fn parse_codec(compression: Option<&str>, key: Option<&str>) -> CodedResult<Codec> {
    let key = key.map(|text| {
        let (mark, source) = text.split_once(' ').ok_or(error!(Damaged, "expected a fingerprint and a key source"))?;
        CodedResult::Ok(KeyUse { source: source.parse().or_code(ErrorCode::Damaged)?, mark: mark.to_owned() })
    });
    let compression = compression.map_or(Ok(Compression::None), parse_compression).or_code(ErrorCode::Damaged)?;
    Ok(Codec { compression, key: key.transpose()? })
}

fn parse_id(text: &str) -> Option<[u8; 16]> {
    if text.len() != 36 {
        return None;
    }
    hex::FromHex::from_hex(text.replace('-', "")).ok()
}
