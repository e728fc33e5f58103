//! [`VolumeBuilder`]: opens or creates a volume from a configuration.

use std::path::PathBuf;

use nexus_kernel::fs::FsOptions;

use crate::config::{Config, Environment, ServiceStoreConfig, Settings, memory};
use crate::error::{Error, Result};
use crate::volume::Volume;
use crate::volume::data_dir::DataDir;
use crate::volume::stores::cloud;

/// Opens a volume, or creates it if its data directory is missing or empty.
#[derive(Clone, Debug)]
#[must_use]
pub struct VolumeBuilder {
    config: Config,
    options: FsOptions,
    service_stores: ServiceStoreConfig,
}

impl VolumeBuilder {
    /// Starts from the default settings, with the data directory at `path`. Neither environment variables nor the
    /// configuration file are read; [`Config::load`] does that.
    pub fn new(path: impl Into<PathBuf>) -> Result<VolumeBuilder> {
        let path = path.into();
        // Settings treat a bare name as the name of a volume in the default location.
        let path = std::path::absolute(&path).map_err(|error| Error::io(format!("resolve {path:?}"), error))?;
        let settings = Settings { data: Some(path), ..Settings::default() };
        Ok(VolumeBuilder::with_config(settings.resolve(&Environment::default())?))
    }

    /// Starts from a resolved configuration.
    pub fn with_config(config: Config) -> VolumeBuilder {
        VolumeBuilder { config, options: FsOptions::default(), service_stores: ServiceStoreConfig::default() }
    }

    /// Sets the options of the file system.
    pub fn fs_options(self, options: FsOptions) -> VolumeBuilder {
        VolumeBuilder { options, ..self }
    }

    /// Sets the memory limit. A limit below 16 MiB is raised to that.
    pub fn memory_limit(mut self, bytes: u64) -> VolumeBuilder {
        self.config.memory = bytes.max(memory::MIN_EMBEDDED_BYTES);
        self
    }

    /// Sets the stores of the services. The default is the embedded database and no cache.
    pub fn service_stores(self, service_stores: ServiceStoreConfig) -> VolumeBuilder {
        VolumeBuilder { service_stores, ..self }
    }

    /// Locks the data directory and opens the volume. Fails if another process has it open.
    pub fn open(self) -> Result<Volume> {
        let VolumeBuilder { config, options, service_stores } = self;
        let location = cloud::prepare_new_volume(&config)?;
        let dir = DataDir::open_or_create(&config.data, config.drivers, location)?;
        Volume::open(dir, &config, Some(&service_stores), options)
    }
}
