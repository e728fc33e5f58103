//! A volume's object stores: the default store that it was created with, and those that were added later.

#[cfg_attr(not(feature = "cloud"), path = "cloud/disabled.rs")]
pub(crate) mod cloud;
mod list;
pub(crate) mod opened;
mod opener;
mod path;
pub(crate) mod staging;
pub(super) mod unclaimed;

pub(crate) use list::NamedStore;
pub use list::{DEFAULT_STORE, StoreList};
pub(super) use opener::StoreOpener;
pub use path::resolve_symlinks;

#[cfg(test)]
#[cfg(all(feature = "cloud", feature = "cluster"))]
mod tests;
