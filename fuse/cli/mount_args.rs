//! Arguments of `mount` and `restore`, and the volume settings among them.

use std::path::PathBuf;

use clap::Args;
use nexus::Settings;
use nexus::coding::{Compression, KeySource, parse_compression};
use nexus::config::{BackupTimes, ByteSize, MetastoreKind, ObjectStoreKind, StoreUrl, parse_level};
use nexus::input::{self, HostPort};
use nexus::limits::{Count, Rate};
use nexus::stores::parse_fsync;
use nexus_kernel::model::FsyncLevel;

/// Which volume, and with which settings.
#[derive(Args, Debug, Clone, Default)]
pub struct VolumeArgs {
    /// Folder that holds the volume [default: the volume named "default"]
    #[arg(long, value_name = "DIR", conflicts_with = "volume")]
    pub data: Option<PathBuf>,
    /// Volume by name: /var/lib/nexus/NAME for root, else ~/.local/state/nexus/NAME
    #[arg(long, value_name = "NAME")]
    pub volume: Option<PathBuf>,
    /// Configuration file to read instead of the usual one
    #[arg(long, value_name = "FILE", value_parser = super::args::typed_path())]
    pub config: Option<PathBuf>,
    /// Memory limit of the daemon, 32M or more [default: 256M]
    #[arg(long, value_name = "SIZE")]
    pub memory: Option<ByteSize>,
    /// How much of that caches may take, at most half [default: 3/8 of it]
    #[arg(long, value_name = "SIZE")]
    pub cache: Option<ByteSize>,
    /// Driver of the metadata: redb, memory [default: redb]
    #[arg(long, value_name = "DRIVER")]
    pub metastore: Option<MetastoreKind>,
    /// Driver of sealed content: local, memory [default: local]
    #[arg(long, value_name = "DRIVER")]
    pub object_store: Option<ObjectStoreKind>,
    /// Keep the content of a new volume in a bucket (s3://BUCKET/PREFIX, gs:// or az://), a folder
    /// (file:///PATH) or memory (memory://). An existing volume remembers its store
    #[arg(long, value_name = "URL", conflicts_with = "object_store", value_parser = input::store_url)]
    pub store: Option<StoreUrl>,
    /// Make a volume whose content is in memory (--store memory://): all of it is gone when the
    /// daemon ends
    #[arg(long)]
    pub volatile: bool,
    /// Go on with an old copy of a data folder, and delete what its stores were sent after it was
    /// made. Backups are removed, and made again from the next mount on
    #[arg(long)]
    pub accept_outdated: bool,
    /// Address of the store's service, if it is not the usual one
    #[arg(long, value_name = "URL")]
    pub endpoint: Option<String>,
    /// The store's region, if the service needs one
    #[arg(long, value_name = "REGION")]
    pub region: Option<String>,
    /// Use a store whose service has no conditional writes, such as Backblaze B2. Two machines that
    /// mount or restore the volume at once could then overwrite each other's data. The store remembers this
    #[arg(long)]
    pub no_fencing: bool,
    /// Most of the store's content that is cached on this disk [default: 10G]
    #[arg(long, value_name = "SIZE")]
    pub store_cache: Option<ByteSize>,
    /// Compress content on its way to the store: none, lz4, zstd or zstd:LEVEL (1 to 19)
    #[arg(long, value_name = "HOW", value_parser = parse_compression)]
    pub store_compression: Option<Compression>,
    /// Encrypt it with the key from file:/PATH, env:NAME or command:COMMAND, which has 30 seconds
    /// (command+90s:COMMAND: 90); see docs/encryption.md
    #[arg(long, value_name = "SOURCE")]
    pub store_key: Option<KeySource>,
    /// What fsync of content in the store waits for: remote (until it is there), local (until it
    /// is durable on this disk) [default: remote]
    #[arg(long, value_name = "LEVEL", value_parser = parse_fsync)]
    pub store_fsync: Option<FsyncLevel>,
    /// Back the metadata up in the store this often, if it has changed: 30s, 5m, 1h, or none; or
    /// fsync: before fsync returns, too. See `nexus-fuse help restore` [default: 1m]
    #[arg(long, value_name = "TIME")]
    pub store_backup: Option<BackupTimes>,
    /// Most requests to the store at once, or none for no limit; the volume remembers this and the
    /// next two
    #[arg(long, value_name = "COUNT")]
    pub store_max_requests: Option<Count>,
    /// Most bytes sent to the store in a second, or none
    #[arg(long, value_name = "RATE")]
    pub store_upload_limit: Option<Rate>,
    /// Most bytes fetched from the store in a second, or none
    #[arg(long, value_name = "RATE")]
    pub store_download_limit: Option<Rate>,
    /// How much to log: off, error, warn, info, debug, trace [default: info]
    #[arg(long, value_name = "LEVEL", value_parser = parse_level)]
    pub log: Option<log::LevelFilter>,
}

/// Arguments of `mount`.
#[derive(Args, Debug, Clone)]
pub struct MountArgs {
    /// Where to mount; created if missing
    pub target: PathBuf,
    /// Which volume.
    #[command(flatten)]
    pub volume: VolumeArgs,
    /// How the kernel hands requests over: auto (io_uring if the kernel offers it), device,
    /// io_uring or fuser; the same as -o transport=
    #[arg(long, value_name = "TRANSPORT")]
    pub transport: Option<nexus_fuse_transport::Choice>,
    /// Listen for other nodes of this volume's zones at this address and port, like 0.0.0.0:7420
    /// or :7420; the same as -o listen=
    #[arg(long, value_name = "ADDRESS", value_parser = input::listen_address)]
    pub listen: Option<std::net::SocketAddr>,
    /// Host and port at which other nodes reach this one, if that is not where it listens; may be
    /// given several times
    #[arg(long, value_name = "HOST:PORT", value_parser = |text: &str| HostPort::of_peer(text).map(|at| at.to_string()))]
    pub advertise: Vec<String>,
    /// Mount options, comma-separated: ro, allow_other, noatime, ... (all are listed below)
    #[arg(short = 'o', long = "options", value_name = "OPTIONS")]
    pub options: Vec<String>,
    /// Stay in the foreground and log to standard error
    #[arg(short, long)]
    pub foreground: bool,
    /// For the daemon that `mount` starts: all settings are given, and standard output is
    /// where it reports.
    #[arg(long, hide = true, value_name = "SOURCE")]
    pub daemon: Option<String>,
}

/// Arguments of `restore`.
#[derive(Args, Debug, Clone)]
pub struct RestoreArgs {
    /// Where the volume has its content: s3://BUCKET/PREFIX, gs://, az:// or file:///PATH
    #[arg(value_parser = input::store_url)]
    pub url: StoreUrl,
    /// Folder to restore it into [default: that of the volume named "default"]
    #[arg(long, value_name = "DIR", conflicts_with = "volume")]
    pub data: Option<PathBuf>,
    /// Name for the restored volume: /var/lib/nexus/NAME for root, else ~/.local/state/nexus/NAME
    #[arg(long, value_name = "NAME")]
    pub volume: Option<PathBuf>,
    /// Address of the store's service, if it is not the usual one
    #[arg(long, value_name = "URL")]
    pub endpoint: Option<String>,
    /// The store's region, if the service needs one
    #[arg(long, value_name = "REGION")]
    pub region: Option<String>,
    /// Use a store whose service has no conditional writes, such as Backblaze B2. Two machines that
    /// mount or restore the volume at once could then overwrite each other's data. The store remembers this
    #[arg(long)]
    pub no_fencing: bool,
    /// Where the key of encrypted content is: file:/PATH, env:NAME or command:COMMAND
    #[arg(long, value_name = "SOURCE")]
    pub store_key: Option<KeySource>,
}

impl VolumeArgs {
    /// The settings among these flags.
    pub fn settings(&self) -> nexus::Result<Settings> {
        let data = match &self.volume {
            // A path stays as typed until the settings are decided, which expands `~`.
            Some(path) if path.as_os_str().as_encoded_bytes().contains(&b'/') => Some(path.clone()),
            Some(name) => Some(nexus::config::Surroundings::of_process().volume(name)?),
            None => self.data.clone(),
        };
        Ok(Settings {
            data,
            data_base: None,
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
            memory: self.memory,
            cache: self.cache,
            log: self.log,
            options: None,
        })
    }
}

impl RestoreArgs {
    /// The settings among these flags.
    pub fn settings(&self) -> nexus::Result<Settings> {
        let volume = VolumeArgs {
            data: self.data.clone(),
            volume: self.volume.clone(),
            store: Some(self.url.clone()),
            endpoint: self.endpoint.clone(),
            region: self.region.clone(),
            no_fencing: self.no_fencing,
            store_key: self.store_key.clone(),
            ..VolumeArgs::default()
        };
        volume.settings()
    }
}

impl MountArgs {
    /// All mount options, comma-separated.
    pub fn all_options(&self) -> String {
        let mut options = self.options.clone();
        options.extend(self.transport.map(|choice| format!("transport={choice}")));
        options.extend(self.listen.map(|address| format!("listen={address}")));
        options.extend(self.advertise.iter().map(|address| format!("advertise={address}")));
        options.join(",")
    }

    /// The settings among these flags.
    pub fn settings(&self) -> nexus::Result<Settings> {
        let options = Some(self.all_options()).filter(|options| !options.is_empty());
        Ok(Settings { options, ..self.volume.settings()? })
    }
}
