//! The parts that hold the state of one connection.
//!
//! Each part keeps its fields and its locks to itself. The modules above combine them to answer requests. Where a part
//! needs a fact of another one, or has to act while it holds a lock, its caller passes a function.

mod aliases;
mod dirty_pages;
mod helpers;
mod interrupts;
mod kind;
mod narrowing;
mod open_files;
mod removed_names;
mod sinks;
mod view_cache;

pub(super) use aliases::Aliases;
pub(super) use dirty_pages::DirtyPages;
pub(super) use helpers::{HelperFactory, Helpers};
pub(super) use interrupts::Interrupts;
pub(super) use kind::ConnectionKind;
pub(super) use narrowing::Narrowing;
pub(super) use open_files::OpenFiles;
pub(super) use removed_names::RemovedNames;
pub(super) use sinks::Sinks;
pub(super) use view_cache::ViewCache;
