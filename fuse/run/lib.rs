//! Runs a command in a sandbox in which its changes are recorded and can be undone.

#[doc(hidden)]
pub mod detached;
#[doc(hidden)]
pub mod manifest;
#[doc(hidden)]
pub mod plan;
#[doc(hidden)]
pub mod preset;
#[doc(hidden)]
pub mod rules;
#[doc(hidden)]
pub mod script;
#[doc(hidden)]
pub mod site;
#[doc(hidden)]
pub mod start;
