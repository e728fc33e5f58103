//! [`VolumeArgs`]: the flags that select a volume and its settings.

use std::path::PathBuf;

use clap::Args;
use nexus::Settings;
use nexus::config::{
    BackupTimes, ByteSize, CacheStoreLocation, Compression, Count, Distro, Environment, KeySource, MetastoreKind,
    ObjectStoreKind, Rate, RecordStoreLocation, ServiceList, StoreUrl, input, parse_compression, parse_fsync,
    parse_level,
};
use nexus_client::values::typed_path;
use nexus_kernel::model::FsyncLevel;

use crate::args::{Confidential, NO_FENCING_HELP};

const STORE_OPTIONS: &str = "Store options";
const SERVICE_OPTIONS: &str = "Service options";

/// The flags that select a volume and its settings.
#[derive(Args, Debug, Clone, Default)]
pub(crate) struct VolumeArgs {
    /// The volume's data directory [default: that of the volume named "default"]
    #[arg(long, value_name = "DIR", conflicts_with = "volume")]
    pub data: Option<PathBuf>,
    /// The volume's name. Its data directory is /var/lib/nexus/NAME for root, otherwise ~/.local/state/nexus/NAME
    #[arg(long, value_name = "NAME")]
    pub volume: Option<PathBuf>,
    /// Read this configuration file instead of the default one
    #[arg(long, value_name = "FILE", value_parser = typed_path())]
    pub config: Option<PathBuf>,
    /// A preset that other settings override: embedded (no services), server (all services, on SQLite) or cloud (all
    /// services; needs PostgreSQL, Valkey and a bucket, and checks them at start)
    #[arg(long, value_name = "NAME")]
    pub distro: Option<Distro>,
    /// The daemon's memory limit, at least 32M [default: 256M]
    #[arg(long, value_name = "SIZE")]
    pub memory: Option<ByteSize>,
    /// Memory for caches, at most half of --memory [default: 3/8 of --memory]
    #[arg(long, value_name = "SIZE")]
    pub cache: Option<ByteSize>,
    /// The metadata driver: redb or memory [default: redb]
    #[arg(long, value_name = "DRIVER")]
    pub metastore: Option<MetastoreKind>,
    /// The driver for sealed content: local or memory [default: local]
    #[arg(long, value_name = "DRIVER")]
    pub object_store: Option<ObjectStoreKind>,
    /// Keep a new volume's content in a bucket (s3://BUCKET/PREFIX, gs://... or az://...), a directory (file:///PATH)
    /// or memory (memory://). Saved with the volume
    #[arg(long, value_name = "URL", conflicts_with = "object_store", value_parser = input::store_url, help_heading = STORE_OPTIONS)]
    pub store: Option<StoreUrl>,
    /// Allow a volume whose content is in memory (--store memory://), and so is lost when the daemon exits
    #[arg(long, help_heading = STORE_OPTIONS)]
    pub volatile: bool,
    /// Continue from an outdated copy of a data directory, and delete what was uploaded to its stores after the copy
    /// was made. Backups are deleted, and resume at the next mount
    #[arg(long, help_heading = STORE_OPTIONS)]
    pub accept_outdated: bool,
    /// The URL of the store's service, if it is not the provider's default
    #[arg(long, value_name = "URL", help_heading = STORE_OPTIONS)]
    pub endpoint: Option<String>,
    /// The store's region, if the service needs one
    #[arg(long, value_name = "REGION", help_heading = STORE_OPTIONS)]
    pub region: Option<String>,
    /// Whether to use the store without conditional writes.
    #[arg(long, help = NO_FENCING_HELP, help_heading = STORE_OPTIONS)]
    pub no_fencing: bool,
    /// The size of the local disk cache of the store's content [default: 10G]
    #[arg(long, value_name = "SIZE", help_heading = STORE_OPTIONS)]
    pub store_cache: Option<ByteSize>,
    /// Compress content before upload: none, lz4, zstd or zstd:LEVEL (1 to 19) [default: none]
    #[arg(long, value_name = "ALGORITHM", value_parser = parse_compression, help_heading = STORE_OPTIONS)]
    pub store_compression: Option<Compression>,
    /// Encrypt content with the key from file:/PATH, env:NAME or command:COMMAND. A command times out after 30 seconds
    /// (command+90s:COMMAND allows 90)
    #[arg(long, value_name = "SOURCE", help_heading = STORE_OPTIONS)]
    pub store_key: Option<KeySource>,
    /// What fsync waits for: remote (the upload) or local (the local disk only) [default: remote]
    #[arg(long, value_name = "LEVEL", value_parser = parse_fsync, help_heading = STORE_OPTIONS)]
    pub store_fsync: Option<FsyncLevel>,
    /// How often to back up changed metadata to the store: a time such as 30s, 5m or 1h; none; or fsync, which also
    /// backs up before each fsync returns. See `nexus-fuse help restore` [default: 1m]
    #[arg(long, value_name = "TIME", help_heading = STORE_OPTIONS)]
    pub store_backup: Option<BackupTimes>,
    /// Maximum concurrent requests to the store, or none. Saved with the volume
    #[arg(long, value_name = "COUNT", help_heading = STORE_OPTIONS)]
    pub store_max_requests: Option<Count>,
    /// Upload bandwidth in bytes per second, such as 10M, or none. Saved with the volume
    #[arg(long, value_name = "RATE", help_heading = STORE_OPTIONS)]
    pub store_upload_limit: Option<Rate>,
    /// Download bandwidth in bytes per second, or none. Saved with the volume
    #[arg(long, value_name = "RATE", help_heading = STORE_OPTIONS)]
    pub store_download_limit: Option<Rate>,
    /// The services to load at start: all, none, or a list such as event-log,auth. Those that the volume had loaded
    /// stay loaded [default: none]
    #[arg(long, value_name = "LIST", help_heading = SERVICE_OPTIONS)]
    pub services: Option<ServiceList>,
    /// The database of users, grants and the audit log: sqlite (in the data directory) or
    /// postgres://USER@HOST/DATABASE. Other users can see flags, so give a password in the environment or the
    /// configuration file [default: sqlite]
    #[arg(long, value_name = "STORE", value_parser = Confidential::<RecordStoreLocation>(str::parse), help_heading = SERVICE_OPTIONS)]
    pub record_store: Option<RecordStoreLocation>,
    /// Where nodes share notifications, and encrypted copies of rights and logins: none, memory, or a Valkey or Redis
    /// server (redis://HOST, rediss://HOST for TLS, or unix:///PATH) [default: none]
    #[arg(long, value_name = "STORE", value_parser = Confidential::<CacheStoreLocation>(str::parse), help_heading = SERVICE_OPTIONS)]
    pub cache_store: Option<CacheStoreLocation>,
    /// The log level: off, error, warn, info, debug or trace [default: info]
    #[arg(long, value_name = "LEVEL", value_parser = parse_level)]
    pub log: Option<log::LevelFilter>,
}

impl VolumeArgs {
    /// The settings that these flags give.
    pub(crate) fn settings(&self) -> nexus::Result<Settings> {
        let data = match &self.volume {
            // A path stays as typed until the settings are resolved, which expands `~`.
            Some(path) if path.as_os_str().as_encoded_bytes().contains(&b'/') => Some(path.clone()),
            Some(name) => Some(Environment::of_process().volume(name)?),
            None => self.data.clone(),
        };
        Ok(Settings {
            data,
            data_base: None,
            distro: self.distro,
            services: self.services.clone(),
            metastore: self.metastore,
            object_store: self.object_store,
            store: self.store.clone(),
            endpoint: self.endpoint.clone(),
            region: self.region.clone(),
            no_fencing: self.no_fencing.then_some(true),
            volatile: self.volatile,
            accept_outdated: self.accept_outdated,
            store_cache: self.store_cache,
            store_fsync: self.store_fsync,
            store_backup: self.store_backup,
            store_compression: self.store_compression,
            store_key: self.store_key.clone(),
            store_max_requests: self.store_max_requests,
            store_upload_limit: self.store_upload_limit,
            store_download_limit: self.store_download_limit,
            record_store: self.record_store.clone(),
            cache_store: self.cache_store.clone(),
            memory: self.memory,
            cache: self.cache,
            log: self.log,
            options: None,
            shared_socket: None,
        })
    }
}
