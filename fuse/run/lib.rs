//! Runs a command in a sandbox in which its changes are recorded and can be undone.

mod baseline;
mod creation;
mod located;
mod machine;
mod plan;
mod policy;
mod prepare;
mod site;

// The rest is for the command line, and has no stable API.
#[doc(hidden)]
pub mod detached;
#[doc(hidden)]
pub mod manifest;
#[doc(hidden)]
pub mod preset;
#[doc(hidden)]
pub mod rules;
#[doc(hidden)]
pub mod script;
#[doc(hidden)]
pub mod start;

#[doc(hidden)]
pub use crate::{
    baseline::sandbox as baseline_sandbox,
    located::Located,
    plan::Plan,
    policy::Options,
    prepare::{Explanation, explain},
    site::Site,
};
