//! [`Settings`] from one source, and the [`Config`] that layered settings resolve to.

use std::ffi::OsString;
use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use nexus_drivers::object_store::{Compression, StoreUrl};
use nexus_kernel::model::FsyncLevel;
use serde::Deserialize;

use super::codec::{Codec, KeySource, KeyUse, parse_compression};
use super::distro::{Distro, ServiceList};
use super::drivers::{Drivers, MetastoreKind, ObjectStoreKind};
use super::environment::Environment;
use super::input::{self, DataPath};
use super::last_mount::LastMount;
use super::limits::{Count, LimitsChange, Rate};
use super::location::{FENCING, KEEP_BACKUPS, NO_FENCING, StoreLocation};
use super::memory::{self, MemoryPlan};
use super::service_stores::{CacheStoreLocation, RecordStoreLocation, ServiceStoreConfig};
use super::units::{BackupTimes, ByteSize};
use super::values::{compression, fsync_level, level, list, parse_fsync, parse_level, parsed, parsed_list, store_url};
use crate::error::{Error, Result};

/// The maximum size of a configuration file.
pub(super) const MAX_FILE_BYTES: u64 = 1 << 20;
/// The name of the default volume.
pub const DEFAULT_VOLUME: &str = "default";

/// The default size of a store's cache on the local disk, in bytes.
pub(crate) const DEFAULT_STORE_CACHE: u64 = 10 << 30;

/// The complete configuration of a volume, with defaults filled in.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Config {
    /// The data directory.
    pub data: PathBuf,
    /// The metadata and content drivers.
    pub drivers: Drivers,
    /// The default store of a new volume. An existing volume has recorded its own.
    pub cloud: Option<StoreLocation>,
    /// Overrides the recorded endpoint of the default store.
    pub endpoint: Option<String>,
    /// Overrides the recorded region of the default store.
    pub region: Option<String>,
    /// Whether a new volume may keep its content in memory, where it is lost when the process exits.
    pub volatile: bool,
    /// Whether to open a data directory that is older than its stores. The newer content in the stores is then deleted.
    pub accept_outdated: bool,
    /// The size limit of a store's cache on the local disk, in bytes.
    pub store_cache: u64,
    /// What fsync waits for in the default store, unless a file's placement says otherwise.
    pub store_fsync: FsyncLevel,
    /// When the metadata is backed up to the default store; see [`crate::backup`].
    pub store_backup: BackupTimes,
    /// Changes to the recorded limits of the default store.
    pub store_limits: LimitsChange,
    /// Overrides the compression of new content, if the default store was created with compression or encryption.
    pub store_compression: Option<Compression>,
    /// Overrides the recorded key source of the default store.
    pub store_key: Option<KeySource>,
    /// The memory limit in bytes.
    pub memory: u64,
    /// The part of the memory limit that caches use; `None` for the default share.
    pub cache: Option<u64>,
    /// The log level.
    pub log: log::LevelFilter,
    /// Mount options for every mount, comma-separated.
    pub options: String,
}

/// The settings from one source. `None` leaves a value to another source or to the default.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// See [`Config::data`].
    #[serde(default)]
    pub data: Option<PathBuf>,
    /// Where a relative `data` starts: the directory of the configuration file, or `None` for the current one.
    #[serde(skip)]
    pub data_base: Option<PathBuf>,
    /// See [`Composition::distro`](super::Composition::distro).
    #[serde(default, deserialize_with = "parsed")]
    pub distro: Option<Distro>,
    /// See [`Composition::services`](super::Composition::services).
    #[serde(default, deserialize_with = "parsed_list")]
    pub services: Option<ServiceList>,
    /// See [`Drivers::metastore`].
    #[serde(default, deserialize_with = "parsed")]
    pub metastore: Option<MetastoreKind>,
    /// See [`Drivers::object_store`].
    #[serde(default, deserialize_with = "parsed")]
    pub object_store: Option<ObjectStoreKind>,
    /// See [`Config::cloud`].
    #[serde(default, deserialize_with = "store_url")]
    pub store: Option<StoreUrl>,
    /// See [`Config::endpoint`].
    #[serde(default)]
    pub endpoint: Option<String>,
    /// See [`Config::region`].
    #[serde(default)]
    pub region: Option<String>,
    /// Whether the default store is used without conditional writes. It becomes one of [`Config::options`].
    #[serde(default)]
    pub no_fencing: Option<bool>,
    /// See [`Config::volatile`]; a flag only.
    #[serde(skip)]
    pub volatile: bool,
    /// See [`Config::accept_outdated`]; a flag only.
    #[serde(skip)]
    pub accept_outdated: bool,
    /// See [`Config::store_cache`].
    #[serde(default, deserialize_with = "parsed")]
    pub store_cache: Option<ByteSize>,
    /// See [`Config::store_fsync`].
    #[serde(default, deserialize_with = "fsync_level")]
    pub store_fsync: Option<FsyncLevel>,
    /// See [`Config::store_backup`].
    #[serde(default, deserialize_with = "parsed")]
    pub store_backup: Option<BackupTimes>,
    /// See [`Config::store_limits`].
    #[serde(default, deserialize_with = "parsed")]
    pub store_max_requests: Option<Count>,
    /// See [`Config::store_limits`].
    #[serde(default, deserialize_with = "parsed")]
    pub store_upload_limit: Option<Rate>,
    /// See [`Config::store_limits`].
    #[serde(default, deserialize_with = "parsed")]
    pub store_download_limit: Option<Rate>,
    /// See [`Config::store_compression`].
    #[serde(default, deserialize_with = "compression")]
    pub store_compression: Option<Compression>,
    /// See [`Config::store_key`].
    #[serde(default, deserialize_with = "parsed")]
    pub store_key: Option<KeySource>,
    /// See [`ServiceStoreConfig::record_store`].
    #[serde(default, deserialize_with = "parsed")]
    pub record_store: Option<RecordStoreLocation>,
    /// See [`ServiceStoreConfig::cache_store`].
    #[serde(default, deserialize_with = "parsed")]
    pub cache_store: Option<CacheStoreLocation>,
    /// See [`Config::memory`].
    #[serde(default, deserialize_with = "parsed")]
    pub memory: Option<ByteSize>,
    /// See [`Config::cache`].
    #[serde(default, deserialize_with = "parsed")]
    pub cache: Option<ByteSize>,
    /// See [`Config::log`].
    #[serde(default, deserialize_with = "level")]
    pub log: Option<log::LevelFilter>,
    /// See [`Config::options`].
    #[serde(default, deserialize_with = "list")]
    pub options: Option<String>,
    /// A second control socket of the daemon, which every local user can reach. It is not part of [`Config`].
    #[serde(default)]
    pub shared_socket: Option<PathBuf>,
}

impl Settings {
    /// Reads settings from environment variables through `get`. Blank values count as unset.
    pub fn from_environment(get: impl Fn(&str) -> Option<OsString>) -> Result<Settings> {
        let get = |name: &str| get(name).filter(|value| !value.to_str().is_some_and(|v| input::clean(v).is_empty()));
        let text = |name: &str| -> Result<Option<String>> {
            match get(name).map(OsString::into_string) {
                None => Ok(None),
                Some(Ok(value)) => Ok(Some(value)),
                Some(Err(value)) => Err(setting(name, format!("{} is not UTF-8", value.to_string_lossy()))),
            }
        };
        Ok(Settings {
            data: get("NEXUS_DATA").map(PathBuf::from),
            data_base: None,
            distro: parse_variable("NEXUS_DISTRO", text("NEXUS_DISTRO")?)?,
            services: parse_variable("NEXUS_SERVICES", text("NEXUS_SERVICES")?)?,
            metastore: parse_variable("NEXUS_METASTORE", text("NEXUS_METASTORE")?)?,
            object_store: parse_variable("NEXUS_OBJECT_STORE", text("NEXUS_OBJECT_STORE")?)?,
            store: text("NEXUS_STORE")?
                .map(|url| input::store_url(&url).map_err(|problem| setting("NEXUS_STORE", problem)))
                .transpose()?,
            endpoint: text("NEXUS_ENDPOINT")?,
            region: text("NEXUS_REGION")?,
            volatile: false,
            accept_outdated: false,
            no_fencing: text("NEXUS_NO_FENCING")?
                .map(|value| match value.trim().to_ascii_lowercase().as_str() {
                    "1" | "true" | "yes" | "on" => Ok(true),
                    "0" | "false" | "no" | "off" => Ok(false),
                    _ => Err(setting("NEXUS_NO_FENCING", format!("invalid value {value:?}: expected true or false"))),
                })
                .transpose()?,
            store_cache: parse_variable("NEXUS_STORE_CACHE", text("NEXUS_STORE_CACHE")?)?,
            store_compression: text("NEXUS_STORE_COMPRESSION")?
                .map(|name| parse_compression(&name).map_err(|problem| setting("NEXUS_STORE_COMPRESSION", problem)))
                .transpose()?,
            store_key: parse_variable("NEXUS_STORE_KEY", text("NEXUS_STORE_KEY")?)?,
            store_fsync: text("NEXUS_STORE_FSYNC")?
                .map(|level| parse_fsync(&level).map_err(|problem| setting("NEXUS_STORE_FSYNC", problem)))
                .transpose()?,
            store_backup: parse_variable("NEXUS_STORE_BACKUP", text("NEXUS_STORE_BACKUP")?)?,
            store_max_requests: parse_variable("NEXUS_STORE_MAX_REQUESTS", text("NEXUS_STORE_MAX_REQUESTS")?)?,
            store_upload_limit: parse_variable("NEXUS_STORE_UPLOAD_LIMIT", text("NEXUS_STORE_UPLOAD_LIMIT")?)?,
            store_download_limit: parse_variable("NEXUS_STORE_DOWNLOAD_LIMIT", text("NEXUS_STORE_DOWNLOAD_LIMIT")?)?,
            record_store: parse_variable("NEXUS_RECORD_STORE", text("NEXUS_RECORD_STORE")?)?,
            cache_store: parse_variable("NEXUS_CACHE_STORE", text("NEXUS_CACHE_STORE")?)?,
            memory: parse_variable("NEXUS_MEMORY", text("NEXUS_MEMORY")?)?,
            cache: parse_variable("NEXUS_CACHE", text("NEXUS_CACHE")?)?,
            log: text("NEXUS_LOG")?
                .map(|level| parse_level(&level).map_err(|problem| setting("NEXUS_LOG", problem)))
                .transpose()?,
            options: text("NEXUS_OPTIONS")?,
            shared_socket: get("NEXUS_SHARED_SOCKET").map(PathBuf::from),
        })
    }

    /// Reads settings from a configuration file, which must exist.
    pub fn from_file(path: &Path) -> Result<Settings> {
        let mut bytes = Vec::new();
        File::open(path)
            .and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes))
            .map_err(|error| Error::io(format!("read the configuration file {}", path.display()), error))?;
        let place = |line: usize| format!("{}, line {line}", path.display());
        if bytes.len() as u64 > MAX_FILE_BYTES {
            return Err(setting(path.display(), "a configuration file must not be longer than 1 MiB".to_owned()));
        }
        let text = input::decode(&bytes).map_err(|line| setting(place(line), "this is not UTF-8 text".to_owned()))?;
        let refused = |error: toml::de::Error| {
            let line = error.span().map_or(1, |span| line_at(text.as_bytes(), span.start));
            setting(place(line), error.message().replace('\n', ", "))
        };
        let mut settings: Settings = toml::from_str(&text).map_err(refused)?;
        // A pipe has no directory.
        let directory = path.canonicalize().ok().and_then(|file| file.parent().map(Path::to_owned));
        if let Some(key) = text.parse::<toml::Table>().map_err(refused)?.get("store_key").and_then(|key| key.as_str()) {
            let source = KeySource::parse_from(key, directory.as_deref());
            settings.store_key = Some(source.map_err(|problem| setting(path.display(), problem))?);
        }
        if let (Some(socket), Some(directory)) = (&mut settings.shared_socket, &directory) {
            *socket = directory.join(&socket);
        }
        let may_be_relative = settings.data.as_ref().is_some_and(|data| data.is_relative())
            || settings.options.as_ref().is_some_and(|options| options.contains("data"));
        settings.data_base = directory.filter(|_| may_be_relative);
        Ok(settings)
    }

    /// Reads the default configuration file. If there is none, no value is set.
    pub fn from_default_file(environment: &Environment) -> Result<Settings> {
        match environment.config_file().map(|path| Settings::from_file(&path)) {
            None => Ok(Settings::default()),
            Some(Err(Error::Io { error, .. }))
                if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) =>
            {
                Ok(Settings::default())
            }
            Some(other) => other,
        }
    }

    /// Layers `flags` over the configuration file (`file`, or the default one) over the environment of this process.
    pub fn layered(file: Option<&Path>, flags: Settings) -> Result<Settings> {
        let (environment, from_file) = Settings::sources(file)?;
        Ok(environment.overridden_by(from_file).overridden_by(flags))
    }

    /// The settings from the environment of this process, and those from `file` or the default file.
    pub fn sources(file: Option<&Path>) -> Result<(Settings, Settings)> {
        let environment = Settings::from_environment(|name| std::env::var_os(name))?;
        let from_file = match file {
            Some(path) => Settings::from_file(path)?,
            None => Settings::from_default_file(&Environment::of_process())?,
        };
        Ok((environment, from_file))
    }

    /// Returns these settings with the values that `overrides` sets replaced. Mount options accumulate.
    pub fn overridden_by(self, overrides: Settings) -> Settings {
        Settings {
            data_base: if overrides.data.is_some() { overrides.data_base } else { self.data_base },
            data: overrides.data.or(self.data),
            distro: overrides.distro.or(self.distro),
            services: overrides.services.or(self.services),
            metastore: overrides.metastore.or(self.metastore),
            object_store: overrides.object_store.or(self.object_store),
            store: overrides.store.or(self.store),
            endpoint: overrides.endpoint.or(self.endpoint),
            region: overrides.region.or(self.region),
            no_fencing: overrides.no_fencing.or(self.no_fencing),
            volatile: overrides.volatile || self.volatile,
            accept_outdated: overrides.accept_outdated || self.accept_outdated,
            store_cache: overrides.store_cache.or(self.store_cache),
            store_fsync: overrides.store_fsync.or(self.store_fsync),
            store_backup: overrides.store_backup.or(self.store_backup),
            store_max_requests: overrides.store_max_requests.or(self.store_max_requests),
            store_upload_limit: overrides.store_upload_limit.or(self.store_upload_limit),
            store_download_limit: overrides.store_download_limit.or(self.store_download_limit),
            store_compression: overrides.store_compression.or(self.store_compression),
            store_key: overrides.store_key.or(self.store_key),
            record_store: overrides.record_store.or(self.record_store),
            cache_store: overrides.cache_store.or(self.cache_store),
            memory: overrides.memory.or(self.memory),
            cache: overrides.cache.or(self.cache),
            shared_socket: overrides.shared_socket.or(self.shared_socket),
            log: overrides.log.or(self.log),
            options: match (self.options, overrides.options) {
                (Some(weak), Some(strong)) => Some(format!("{weak},{strong}")),
                (weak, strong) => strong.or(weak),
            },
        }
    }

    /// The data directory that these settings name, or that of the default volume.
    pub fn data_path(&self, environment: &Environment) -> Result<DataPath> {
        match &self.data {
            Some(data) => input::data_path(data, self.data_base.as_deref(), environment)
                .map_err(|problem| setting("data", problem)),
            None => Ok(DataPath { path: environment.volume(Path::new(DEFAULT_VOLUME))?, warning: None }),
        }
    }

    /// The stores of the services, with defaults filled in. They are not part of [`Config`]; pass them to
    /// [`VolumeBuilder::service_stores`](crate::VolumeBuilder::service_stores).
    pub fn service_stores(&self) -> ServiceStoreConfig {
        ServiceStoreConfig {
            record_store: self.record_store.clone().unwrap_or_default(),
            cache_store: self.cache_store.clone().unwrap_or_default(),
        }
    }

    /// Fills in the defaults and validates the result.
    pub fn resolve(self, environment: &Environment) -> Result<Config> {
        let data = self.data_path(environment)?.path;
        let memory = self.memory.map_or(memory::DEFAULT_BYTES, |size| size.0);
        if memory < memory::MIN_BYTES {
            return Err(setting(
                "memory",
                format!("{} is too little: give at least {}", ByteSize(memory), ByteSize(memory::MIN_BYTES)),
            ));
        }
        let cache = self.cache.map(|size| size.0);
        let max_cache = MemoryPlan::most_cache(memory);
        if let Some(cache) = cache.filter(|cache| *cache > max_cache) {
            let problem = format!(
                "{} is too much for caches: with a memory limit of {}, the maximum is {}",
                ByteSize(cache),
                ByteSize(memory),
                ByteSize(max_cache)
            );
            return Err(setting("cache", problem));
        }
        let metastore = self.metastore.unwrap_or_default();
        let store: Option<StoreUrl> = match self.store {
            // `--volatile` alone implies a store in memory, unless the metastore already makes the volume ephemeral.
            None if self.volatile && self.object_store.is_none() && metastore != MetastoreKind::Memory => {
                "memory://".parse().ok()
            }
            store => store,
        };
        let object_store = match (&store, self.object_store) {
            (Some(_), _) => ObjectStoreKind::Cloud,
            (None, Some(ObjectStoreKind::Cloud)) => {
                return Err(setting("object_store", "cloud needs a location: give --store".to_owned()));
            }
            (None, kind) => kind.unwrap_or_default(),
        };
        if store.is_some() && metastore == MetastoreKind::Memory {
            let problem = "a store needs persistent metadata: use the default metastore".to_owned();
            return Err(setting("store", problem));
        }
        if store.as_ref().is_some_and(StoreUrl::is_volatile) && !self.volatile {
            let problem =
                "the whole volume would be lost when the daemon exits, because its content is in memory: give \
                           --volatile if that is what you want, or a persistent store"
                    .to_owned();
            return Err(setting("store", problem));
        }
        let endpoint = self.endpoint.as_deref().map(input::endpoint).transpose();
        let endpoint = endpoint.map_err(|problem| setting("endpoint", problem))?;
        let region = self.region.as_deref().map(input::region).transpose();
        let region = region.map_err(|problem| setting("region", problem))?;
        let coding = Codec {
            compression: self.store_compression.unwrap_or_default(),
            key: self.store_key.clone().map(|source| KeyUse { source, mark: String::new() }),
        };
        let cloud = store.map(|url| StoreLocation {
            coding,
            url,
            endpoint: endpoint.clone(),
            region: region.clone(),
            credentials: None,
        });
        let store_backup = match self.store_backup {
            // The existing backups belong to the other copy, and refer to content that is about to be deleted.
            _ if self.accept_outdated => BackupTimes::Never,
            Some(times) => times,
            // Commands also resolve the settings of other users' volumes. Opening one fails if the file is unreadable.
            None => LastMount::read(&data).unwrap_or_default().inherited_backup(),
        };
        Ok(Config {
            data,
            drivers: Drivers { metastore, object_store },
            cloud,
            endpoint,
            region,
            volatile: self.volatile,
            accept_outdated: self.accept_outdated,
            store_cache: self.store_cache.map_or(DEFAULT_STORE_CACHE, |size| size.0),
            store_fsync: self.store_fsync.unwrap_or_default(),
            store_backup,
            store_limits: LimitsChange {
                max_requests: self.store_max_requests,
                upload: self.store_upload_limit,
                download: self.store_download_limit,
            },
            store_compression: self.store_compression,
            store_key: self.store_key,
            memory,
            cache,
            log: self.log.unwrap_or(log::LevelFilter::Info),
            options: {
                let fencing = self.no_fencing.map(|is_off| if is_off { NO_FENCING } else { FENCING });
                fencing.into_iter().chain(self.options.as_deref()).collect::<Vec<_>>().join(",")
            },
        })
    }
}

impl Config {
    /// The name by which other nodes know this one: the host name.
    pub fn node_name(&self) -> String {
        let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
        if name.is_empty() { "node".to_owned() } else { name }
    }

    /// Which earlier backups are to be kept from now on, if the options say so, in its encoded form.
    pub(crate) fn keep_backups(&self) -> Option<&str> {
        self.options.rsplit(',').find_map(|option| option.trim().strip_prefix(KEEP_BACKUPS))
    }

    /// Reads and resolves all settings; see [`Settings::layered`].
    pub fn load(file: Option<&Path>, flags: Settings) -> Result<Config> {
        Settings::layered(file, flags)?.resolve(&Environment::of_process())
    }
}

fn setting(place: impl fmt::Display, problem: String) -> Error {
    Error::Setting { place: place.to_string(), problem }
}

/// The number, from 1, of the line that contains the byte at `offset`.
fn line_at(text: &[u8], offset: usize) -> usize {
    1 + text.iter().take(offset).filter(|byte| **byte == b'\n').count()
}

fn parse_variable<T: FromStr<Err = String>>(name: &str, value: Option<String>) -> Result<Option<T>> {
    value.map(|value| value.parse().map_err(|problem| setting(name, problem))).transpose()
}
