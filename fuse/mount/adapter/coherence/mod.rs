//! What Linux has cached for one mount, and the means to invalidate it.

mod directory_leases;
mod in_flight;
mod invalidator;
mod lookup_count;
mod name_cache;
mod name_leases;
mod pages;
mod patches;
mod stale_names;
mod stale_paths;
mod writeback;

pub use directory_leases::DirectoryLeases;
pub use in_flight::{Call, InFlight};
pub use invalidator::{Invalidator, Since};
pub use lookup_count::LookupCounts;
pub use name_cache::{CACHED_TTL, CachedName, NameCache, SavedNames};
pub use name_leases::NameLeases;
pub use pages::Pages;
pub use patches::{Outdated, PatchChanges, Patches};
pub use stale_names::StaleNames;
pub use stale_paths::StalePaths;
pub use writeback::{Writeback, WritebackSender, seek_past_dirty_pages};
