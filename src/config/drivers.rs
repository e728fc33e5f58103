//! The choice of drivers for a volume's metadata and content.

use std::fmt;
use std::str::FromStr;

use super::input;

/// The drivers that a volume was created with. They never change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Drivers {
    /// The driver for metadata.
    pub metastore: MetastoreKind,
    /// The driver for sealed content.
    pub object_store: ObjectStoreKind,
}

impl Drivers {
    /// Whether the volume is lost when its process exits.
    pub(crate) fn are_ephemeral(self) -> bool {
        self.metastore == MetastoreKind::Memory || self.object_store == ObjectStoreKind::Memory
    }
}

impl fmt::Display for Drivers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "metastore {} and object store {}", self.metastore, self.object_store)
    }
}

/// The driver that stores a volume's metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum MetastoreKind {
    /// redb files in the data directory.
    #[default]
    Redb,
    /// Memory; lost when the process exits.
    Memory,
}

/// The driver that stores a volume's sealed content.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ObjectStoreKind {
    /// Files in the data directory.
    #[default]
    Local,
    /// Memory; lost when the process exits.
    Memory,
    /// A store outside the data directory, such as a bucket; see [`StoreLocation`](super::StoreLocation).
    Cloud,
}

impl FromStr for MetastoreKind {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        match input::keyword(text).as_str() {
            "redb" => Ok(MetastoreKind::Redb),
            "memory" => Ok(MetastoreKind::Memory),
            _ => Err(format!("unknown metastore {text:?}: use redb or memory")),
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
            _ => Err(format!("unknown object store {text:?}: use local or memory, or --store for a bucket")),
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
