//! Configuration: settings, their sources, and the value types that they are made of.
//!
//! A setting can come from the environment, the configuration file or a command-line flag; later sources in that list
//! override earlier ones, and all override a [`Distro`]. [`Settings`] holds the values of one source, and [`Config`] the
//! resolved result.
//!
//! ```toml
//! # /etc/nexus/config.toml for root, else $XDG_CONFIG_HOME/nexus/config.toml
//! data = "/srv/nexus"        # NEXUS_DATA          --data
//! distro = "server"          # NEXUS_DISTRO        --distro         embedded, server, cloud
//! services = "event-log"     # NEXUS_SERVICES      --services       which to load at start: all, none, or a list
//! metastore = "redb"         # NEXUS_METASTORE     --metastore      redb, memory
//! object_store = "local"     # NEXUS_OBJECT_STORE  --object-store   local, memory
//! store = "s3://bucket/dir"  # NEXUS_STORE         --store          sealed content in the cloud, or file:///path
//! endpoint = "http://h:9000" # NEXUS_ENDPOINT      --endpoint       the service's URL, if not the default
//! region = "eu-west-1"       # NEXUS_REGION        --region
//! no_fencing = true          # NEXUS_NO_FENCING    --no-fencing     for services without conditional writes
//! store_cache = "10G"        # NEXUS_STORE_CACHE   --store-cache    how much of it is kept on this disk
//! store_compression = "zstd" # NEXUS_STORE_COMPRESSION --store-compression   none, lz4, zstd, zstd:LEVEL
//! store_key = "file:/k"       # NEXUS_STORE_KEY  --store-key      encrypts: file:/PATH, env:NAME, command:CMD
//! store_backup = "1m"        # NEXUS_STORE_BACKUP  --store-backup   how often the metadata is backed up there, or fsync, or none
//! store_fsync = "remote"    # NEXUS_STORE_FSYNC   --store-fsync    what fsync waits for: remote, local
//! store_max_requests = 8     # NEXUS_STORE_MAX_REQUESTS   --store-max-requests   at once; none for no limit
//! store_upload_limit = "10M" # NEXUS_STORE_UPLOAD_LIMIT   --store-upload-limit   bytes a second
//! store_download_limit = "none" # NEXUS_STORE_DOWNLOAD_LIMIT --store-download-limit
//! record_store = "sqlite"    # NEXUS_RECORD_STORE  --record-store   or postgres://USER@HOST/DATABASE
//! cache_store = "none"       # NEXUS_CACHE_STORE   --cache-store    or memory, or redis://HOST
//! memory = "512M"            # NEXUS_MEMORY        --memory
//! cache = "96M"              # NEXUS_CACHE         --cache
//! log = "info"               # NEXUS_LOG           --log
//! shared_socket = "/run/nexus.sock" # NEXUS_SHARED_SOCKET --shared-socket   a control socket for other users
//! options = "noatime"        # NEXUS_OPTIONS       -o
//! ```
//!
//! Values are parsed by [`input`]. A relative path in the file is relative to the file's directory.

mod codec;
mod composition;
mod distro;
mod drivers;
mod environment;
pub mod input;
pub(crate) mod last_mount;
mod limits;
mod location;
pub mod memory;
mod service_stores;
mod settings;
mod units;
mod values;

pub use codec::{Codec, KeyCommand, KeySource, KeyUse, compression_name, parse_compression};
pub use composition::Composition;
pub use distro::{Distro, ServiceList};
pub use drivers::{Drivers, MetastoreKind, ObjectStoreKind};
pub use environment::Environment;
pub use limits::{Count, LimitsChange, Rate};
pub(crate) use location::{FENCING, NO_FENCING, check_endpoint};
pub use location::{KEEP_BACKUPS, StoreLocation};
pub use nexus_drivers::object_store::{Compression, CredentialsFile, StoreLimits, StoreUrl};
pub use nexus_drivers::server::ServerUrl;
pub use service_stores::{CacheStoreLocation, RecordStoreLocation, ServiceStoreConfig};
pub(crate) use settings::DEFAULT_STORE_CACHE;
pub use settings::{Config, DEFAULT_VOLUME, Settings};
pub use units::{BackupTimes, ByteSize};
pub use values::{fsync_name, parse_fsync, parse_level};

#[cfg(test)]
mod tests;
