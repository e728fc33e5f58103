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

pub(crate) use directory_leases::DirectoryLeases;
pub(crate) use in_flight::{Call, InFlight};
pub(crate) use invalidator::{Invalidator, Since};
pub(crate) use lookup_count::LookupCounts;
pub(crate) use name_cache::{CACHED_TTL, CachedName, NameCache, SavedNames};
pub(crate) use name_leases::NameLeases;
pub(crate) use pages::Pages;
pub(crate) use patches::{Outdated, PatchChanges, Patches};
pub(crate) use stale_names::StaleNames;
pub(crate) use stale_paths::StalePaths;
pub(crate) use writeback::{Writeback, WritebackSender, seek_past_dirty_pages};
