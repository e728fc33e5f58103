//! Services: optional components that are loaded and unloaded while a volume is open. They depend only on the kernel
//! crate, never on a particular driver or kind of zone. docs/internals/services.md explains the built-in ones.
#![cfg_attr(not(feature = "builtin"), allow(dead_code, reason = "the optional features use more of the crate"))]

mod grant_keeper;
mod merge_guard;
mod raw_path;
mod registry;
mod stack;
mod undo_types;
mod usage_log;

pub use grant_keeper::{GrantKeeper, Replacement, ZoneOrigin};
pub use merge_guard::{Approval, ChangedPath, MergeGuard, PendingMerge};
pub use raw_path::RawPath;
pub use registry::{Context, Metric, Service, ServiceRegistry, Trouble, TroubleKind};
pub use stack::Stack;
pub use undo_types::{LoggedChange, Party, UndoAction, UndoChange, UndoNote};
pub use usage_log::UsageLog;

#[cfg(feature = "builtin")]
mod agents;
#[cfg(feature = "builtin")]
pub mod api;
#[cfg(feature = "builtin")]
mod auth;
#[cfg(feature = "builtin")]
mod clock;
#[cfg(feature = "builtin")]
mod context;
#[cfg(feature = "builtin")]
mod db;
#[cfg(feature = "builtin")]
mod encoding;
#[cfg(feature = "builtin")]
mod error;
#[cfg(feature = "builtin")]
mod event_bus;
#[cfg(feature = "builtin")]
mod event_log;
#[cfg(feature = "builtin")]
mod front_end;
#[cfg(feature = "builtin")]
mod hooks;
#[cfg(feature = "builtin")]
mod host;
#[cfg(feature = "builtin")]
mod manager;
#[cfg(feature = "builtin")]
mod namespaces;
#[cfg(feature = "builtin")]
mod parts;
#[cfg(feature = "builtin")]
mod pattern;
#[cfg(feature = "builtin")]
mod principal;
#[cfg(feature = "builtin")]
mod rebac;
#[cfg(feature = "builtin")]
mod review;
#[cfg(feature = "builtin")]
mod scheduler;
#[cfg(feature = "builtin")]
mod search;
#[cfg(feature = "builtin")]
pub mod secrets;
#[cfg(feature = "builtin")]
mod skills;
#[allow(missing_docs, reason = "shared only within the workspace")]
pub mod steps;
#[cfg(feature = "builtin")]
mod tasks;
#[cfg(feature = "builtin")]
mod tracked;
#[cfg(feature = "builtin")]
mod tree;
#[cfg(feature = "builtin")]
mod triggers;
#[cfg(feature = "builtin")]
mod util;

/// What the layer for held changes needs.
#[cfg(feature = "builtin")]
pub mod holding {
    pub use crate::agents::git_config;
    pub use crate::namespaces::git_guard::GitPlace;
    pub use crate::namespaces::guard::{Effect, Holder, PathRules, Room, ViewGuard};
}

/// Internals for the fuzz targets. Not a stable API.
#[cfg(feature = "builtin")]
#[doc(hidden)]
pub mod fuzz {
    pub use crate::agents::named_paths;
}

#[cfg(feature = "builtin")]
pub use {
    agents::{RunPoint, undo_summary, user_git_paths},
    auth::{Credential, Login, is_branch_token},
    error::{Error, Result},
    event_log::closes::WriterProbe,
    front_end::{DelegatedRights, UndoExtent, WorkspaceSource, WorkspaceView, WriteRights},
    hooks::Restored,
    host::{Host, Merged, MountMap, OpenedBranch, PatchRequest, RunUndoRequest, Undone},
    manager::Services,
    namespaces::{
        Edit, EditKind, EntryName, RunStart, SavedView, ShownName, StartedRun, View, ViewNames, ViewRights, ViewState,
        escape as escape_pattern,
    },
    principal::Caller,
    tasks::{Runner, Stream, Watcher, is_temporary_branch},
    tracked::{HostEntry, HostFile, Tracked, TrackedFiles},
};
#[cfg(feature = "builtin")]
pub use {clock::time_text, host::ZoneMember};
