//! Works out the effective value of each setting, and its [`Source`].

use std::fmt;
use std::path::Path;

use nexus::config::memory::MemoryPlan;
use nexus::config::{
    ByteSize, Count, Distro, Environment, KeySource, ObjectStoreKind, Rate, compression_name, fsync_name,
};
use nexus::data_dir::{DataDir, Found};
use nexus::stores::StoreList;
use nexus::{Config, Settings};
use nexus_errors::CodedResult;
use nexus_kernel::model::FsyncLevel;
use nexus_mount::mounting::MountOptions;
use serde::Serialize;

/// Where a value came from.
#[derive(Clone, Debug, Serialize)]
#[serde(tag = "kind", content = "name", rename_all = "snake_case")]
pub(crate) enum Source {
    Default,
    Distro(String),
    /// Saved in the data directory.
    Volume,
    Variable(String),
    File(String),
    Flag(String),
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::Default => f.write_str("default"),
            Source::Distro(name) => write!(f, "distro {name}"),
            Source::Volume => f.write_str("saved with the volume"),
            Source::Variable(name) => write!(f, "variable {name}"),
            Source::File(path) => write!(f, "file {path}"),
            Source::Flag(name) => write!(f, "flag {name}"),
        }
    }
}

/// One setting. Only `options`, which add up, can have several sources.
#[derive(Debug, Serialize)]
pub(crate) struct Row {
    pub key: &'static str,
    pub value: Option<String>,
    pub sources: Vec<Source>,
}

/// The settings that the user gave.
#[derive(Default)]
pub(crate) struct Sources {
    pub variables: Settings,
    pub file: Settings,
    pub file_path: String,
    pub flags: Settings,
    /// Whether the data directory in `flags` comes from `--volume`.
    pub is_volume_named: bool,
}

/// Settings, and the source of each of their keys.
type Layer<'a> = (Settings, Box<dyn Fn(&str) -> Source + 'a>);

impl Sources {
    /// Lists every setting. It fails on settings that `mount` would refuse.
    pub(super) fn explain(&self, environment: &Environment) -> CodedResult<Vec<Row>> {
        let mut layers = self.layers()?;
        let merge = |layers: &[Layer<'_>]| {
            layers.iter().fold(Settings::default(), |below, (layer, _)| below.overridden_by(layer.clone()))
        };
        let given = merge(&layers);
        let config = given.clone().resolve(environment)?;
        let distro = Source::Distro(given.distro.map(|distro| distro.to_string()).unwrap_or_default());
        let below: [Layer<'_>; 3] = [
            (defaults(&config, given.distro), Box::new(|_| Source::Default)),
            (given.distro.map(Distro::settings).unwrap_or_default(), Box::new(move |_| distro.clone())),
            (saved(&config.data)?, Box::new(|_| Source::Volume)),
        ];
        layers.splice(0..0, below);
        if given.store.is_none() && config.cloud.is_some() {
            let store = config.cloud.as_ref().map(|store| store.url.clone());
            layers.push((Settings { store, ..Settings::default() }, Box::new(|_| flag("volatile"))));
        }
        if given.accept_outdated {
            let settings = Settings { store_backup: Some(config.store_backup), ..Settings::default() };
            layers.push((settings, Box::new(|_| flag("accept_outdated"))));
        }
        let mut all = merge(&layers);
        all.data = Some(std::path::absolute(&config.data)?);
        (all.endpoint, all.region) = (config.endpoint.or(all.endpoint), config.region.or(all.region));
        let has_store = all.store.is_some();
        all.object_store = if has_store { Some(ObjectStoreKind::Cloud) } else { all.object_store };
        let row = |(key, value)| {
            let cause = if key == "object_store" && has_store { "store" } else { key };
            let sets = |layer: &Settings| values(layer).iter().any(|(other, value)| *other == cause && value.is_some());
            let mut sources: Vec<_> =
                layers.iter().filter(|(layer, _)| sets(layer)).map(|(_, source)| source(cause)).collect();
            if key != "options" || sources.is_empty() {
                sources = vec![sources.pop().unwrap_or(Source::Default)];
            }
            Row { key, value, sources }
        };
        Ok(values(&all).into_iter().map(row).collect())
    }

    /// The layers, weakest first. The mount options that stand for settings override even flags, as in `mount`.
    fn layers(&self) -> CodedResult<Vec<Layer<'_>>> {
        let variable = |key: &str| Source::Variable(format!("NEXUS_{}", key.to_uppercase()));
        let file = |_: &str| Source::File(self.file_path.clone());
        let flags = |key: &str| flag(if key == "data" && self.is_volume_named { "volume" } else { key });
        Ok(vec![
            (self.variables.clone(), Box::new(variable)),
            (self.file.clone(), Box::new(file)),
            (self.flags.clone(), Box::new(flags)),
            (in_options(&self.variables)?, Box::new(move |_| variable("options"))),
            (in_options(&self.file)?, Box::new(file)),
            (in_options(&self.flags)?, Box::new(|_| flag("options"))),
        ])
    }
}

fn flag(key: &str) -> Source {
    Source::Flag(format!("--{}", key.replace('_', "-")))
}

/// The settings that the mount options in `settings` stand for.
fn in_options(settings: &Settings) -> CodedResult<Settings> {
    let options = settings.options.as_deref().unwrap_or_default();
    let options = MountOptions::parse(options)?;
    Ok(Settings {
        data: options.data,
        data_base: settings.data_base.clone(),
        memory: options.memory_bytes.map(ByteSize),
        cache: options.cache_bytes.map(ByteSize),
        ..Settings::default()
    })
}

/// The values that apply where nothing is set.
fn defaults(config: &Config, distro: Option<Distro>) -> Settings {
    let plan = MemoryPlan::divide(config.memory, None);
    let has_default_stores = distro != Some(Distro::Cloud);
    Settings {
        services: Some(Default::default()),
        memory: Some(ByteSize(config.memory)),
        cache: Some(ByteSize(plan.metastore_cache + plan.inode_cache)),
        metastore: Some(config.drivers.metastore),
        object_store: has_default_stores.then(Default::default),
        store_cache: Some(ByteSize(config.store_cache)),
        store_compression: Some(Default::default()),
        store_fsync: Some(FsyncLevel::Remote),
        store_backup: Some(config.store_backup),
        store_max_requests: Some(Count(None)),
        store_upload_limit: Some(Rate(None)),
        store_download_limit: Some(Rate(None)),
        record_store: has_default_stores.then(Default::default),
        cache_store: has_default_stores.then(Default::default),
        log: Some(config.log),
        ..Settings::default()
    }
}

/// The settings that the volume in `data` has saved, if there is one.
fn saved(data: &Path) -> nexus::Result<Settings> {
    let (Found::Volume(identity) | Found::Unfinished(identity)) = DataDir::inspect(data)? else {
        return Ok(Settings::default());
    };
    let Some(store) = identity.cloud else { return Ok(Settings::default()) };
    let limits = StoreList::load(data)?.default_limits();
    Ok(Settings {
        store: Some(store.url),
        endpoint: store.endpoint,
        region: store.region,
        store_compression: Some(store.coding.compression),
        store_key: store.coding.key.map(|key| key.source),
        store_max_requests: limits.max_requests.map(|count| Count(Some(count))),
        store_upload_limit: limits.upload.map(|rate| Rate(Some(rate))),
        store_download_limit: limits.download.map(|rate| Rate(Some(rate))),
        ..Settings::default()
    })
}

/// Every key of the configuration file, with its value in a form that holds no secret.
fn values(settings: &Settings) -> Vec<(&'static str, Option<String>)> {
    fn shown(value: Option<&impl ToString>) -> Option<String> {
        value.map(ToString::to_string)
    }
    let key_source = |source: &KeySource| match source {
        // A command line can hold a password, or the key itself.
        KeySource::Command(_) => "command:***".to_owned(),
        other => other.to_string(),
    };
    vec![
        ("distro", shown(settings.distro.as_ref())),
        ("data", settings.data.as_ref().map(|path| path.display().to_string())),
        ("memory", shown(settings.memory.as_ref())),
        ("cache", shown(settings.cache.as_ref())),
        ("metastore", shown(settings.metastore.as_ref())),
        ("object_store", shown(settings.object_store.as_ref())),
        ("store", shown(settings.store.as_ref())),
        ("endpoint", settings.endpoint.clone()),
        ("region", settings.region.clone()),
        ("no_fencing", shown(settings.no_fencing.as_ref())),
        ("store_cache", shown(settings.store_cache.as_ref())),
        ("store_compression", settings.store_compression.map(compression_name)),
        ("store_key", settings.store_key.as_ref().map(key_source)),
        ("store_fsync", settings.store_fsync.map(|level| fsync_name(level).to_owned())),
        ("store_backup", shown(settings.store_backup.as_ref())),
        ("store_max_requests", shown(settings.store_max_requests.as_ref())),
        ("store_upload_limit", shown(settings.store_upload_limit.as_ref())),
        ("store_download_limit", shown(settings.store_download_limit.as_ref())),
        ("services", shown(settings.services.as_ref())),
        ("record_store", shown(settings.record_store.as_ref())),
        ("cache_store", shown(settings.cache_store.as_ref())),
        ("log", settings.log.map(|level| level.as_str().to_lowercase())),
        ("options", settings.options.clone()),
        ("shared_socket", settings.shared_socket.as_ref().map(|path| path.display().to_string())),
    ]
}
