//! The choice of drivers for a volume's metadata and content.

use std::fmt;
use std::str::FromStr;

use super::input;

/// The drivers that a volume was made with. They never change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Drivers {
    /// Of its metadata.
    pub metastore: MetastoreKind,
    /// Of its sealed content.
    pub object_store: ObjectStoreKind,
}

impl Drivers {
    /// Whether nothing of the volume outlives its daemon.
    pub fn are_ephemeral(self) -> bool {
        self.metastore == MetastoreKind::Memory || self.object_store == ObjectStoreKind::Memory
    }
}

impl fmt::Display for Drivers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "metastore {} and object store {}", self.metastore, self.object_store)
    }
}

/// Which metastore keeps the metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum MetastoreKind {
    /// redb, in the data folder.
    #[default]
    Redb,
    /// Memory: gone when the daemon ends.
    Memory,
}

/// Which object store keeps sealed content.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ObjectStoreKind {
    /// Files in the data folder.
    #[default]
    Local,
    /// Memory: gone when the daemon ends.
    Memory,
    /// A bucket of S3, Google Cloud Storage or Azure; see [`StoreLocation`](super::StoreLocation).
    Cloud,
}

impl FromStr for MetastoreKind {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        match input::keyword(text).as_str() {
            "redb" => Ok(MetastoreKind::Redb),
            "memory" => Ok(MetastoreKind::Memory),
            _ => Err(format!("{text:?} is no metastore: use redb or memory")),
        }
    }
}

impl fmt::Display for MetastoreKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            MetastoreKind::Redb => "redb",
            MetastoreKind::Memory => "memory",
        })
    }
}

impl FromStr for ObjectStoreKind {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        match input::keyword(text).as_str() {
            "local" => Ok(ObjectStoreKind::Local),
            "memory" => Ok(ObjectStoreKind::Memory),
            "cloud" => Ok(ObjectStoreKind::Cloud),
            _ => Err(format!("{text:?} is no object store: use local or memory, or --store for one in the cloud")),
        }
    }
}

impl fmt::Display for ObjectStoreKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ObjectStoreKind::Local => "local",
            ObjectStoreKind::Memory => "memory",
            ObjectStoreKind::Cloud => "cloud",
        })
    }
}
