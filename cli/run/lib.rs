//! Runs a command in a sandbox in which its changes are recorded and can be undone.
//!
//! ```no_run
#![doc = include_str!("examples/undo_on_failure.rs")]
//! ```
//!
//! Inside, flags, a profile and a preset make a `policy`. With the `site` where it works and a read-only `machine`, that
//! gives a `plan`, which `start` carries out. Hooks and jobs get only the `baseline` of every plan.

mod api;
mod baseline;
mod creation;
mod located;
mod machine;
mod plan;
mod policy;
mod prepare;
mod remote_paths;
mod secrets;
mod site;
mod status;
mod steps;

pub use nexus_errors::{CodedError as Error, ErrorCode};
pub use nexus_services::api::UndoInfo;

pub use crate::api::{Finished, Run, init};

// The rest is for the command line.
pub mod detached;
pub mod home;
pub mod manifest;
pub mod preset;
pub mod rules;
pub mod saved;
pub mod script;
pub mod start;

pub use self::policy::resolve_lift;
pub use crate::{
    api::run_if_helper,
    baseline::sandbox as baseline_sandbox,
    located::Located,
    plan::{Plan, PromptSource},
    policy::Options,
    prepare::{Explanation, explain},
    secrets::add_to_job as add_secrets_to_job,
    site::Site,
    status::{SANDBOX_VARIABLE, is_inside},
    steps::acp::with_filter as with_acp_filter,
    steps::add_labelled_checkpoint,
    steps::socket::{AddedCheckpoint, add_own_checkpoint},
};
