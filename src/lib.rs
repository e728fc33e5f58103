//! Composition root: settings, the data folder, and the only place that names concrete
//! drivers. Everything above it sees [`Volume`] and the kernel tier's traits.

#[path = "volume/backup/remote/mod.rs"]
pub mod backup;
#[path = "volume/mod.rs"]
pub mod boot;
#[path = "volume/repair/check.rs"]
pub mod check;
#[path = "volume/stores/cloud/mod.rs"]
pub mod cloud;
#[path = "config/codec.rs"]
pub mod coding;
#[path = "config/settings.rs"]
pub mod config;
pub mod error;
#[path = "volume/data_dir/mod.rs"]
pub mod folder;
#[path = "volume/stores/cloud/dir_store.rs"]
pub mod folders;
#[path = "config/input/mod.rs"]
pub mod input;
#[path = "volume/data_dir/layout.rs"]
mod layout;
#[path = "config/limits.rs"]
pub mod limits;
#[path = "config/memory.rs"]
pub mod memory;
#[path = "volume/stores/manager.rs"]
pub mod place;
#[path = "volume/repair/mod.rs"]
pub mod repair;
#[path = "volume/backup/local/mod.rs"]
mod rescue;
#[path = "volume/cache.rs"]
pub mod residency;
#[path = "volume/root_zone.rs"]
mod root_zone;
#[path = "volume/state.rs"]
pub mod state;
#[path = "volume/stores/list.rs"]
pub mod stores;
#[path = "config/environment.rs"]
mod surroundings;
#[cfg(test)]
mod testing;
#[path = "config/units.rs"]
mod units;
#[path = "volume/zones/mod.rs"]
pub mod zones;

pub use boot::Volume;
pub use config::{Config, Settings};
pub use error::{Error, Result};
pub use nexus_content::{RoomPolicy, WhenFull};
