//! Parses git's configuration and pointer files. The rules for repositories are in `nexus-history`, under `rules/git/`.
//!
//! Nothing here reads a file or follows a path. A run may have written the text, so each caller bounds what it reads,
//! and checks where a path leads.

mod config;
mod pointer;

pub use config::{Item, ItemKind, config_items, config_value};
pub use pointer::Pointer;
