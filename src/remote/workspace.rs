//! [`Workspace`]: what a session shows in place of the live files.

use std::fmt;

use nexus_kernel::util::text::printable;
use serde::{Deserialize, Serialize};

/// A branch or snapshot of a server. Its top directory is the root of the session.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Workspace {
    /// The branch with this name.
    Branch(String),
    /// The snapshot with this name, which is read-only.
    Snapshot(String),
}

impl fmt::Display for Workspace {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Workspace::Branch(name) => write!(out, "branch {}", printable(name)),
            Workspace::Snapshot(name) => write!(out, "snapshot {}", printable(name)),
        }
    }
}
