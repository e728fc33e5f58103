//! What an admin grants to a run while it goes on.

use std::num::NonZeroU16;

use serde::{Deserialize, Serialize};

/// A further port.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PortGrant {
    /// As with `--allow-local`.
    Local(NonZeroU16),
    /// As with `--publish`.
    Publish(NonZeroU16),
}

/// What a run has made of a [`PortGrant`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PortOutcome {
    pub port: PortGrant,
    /// Why it is not in effect.
    pub error: Option<String>,
}

/// The grants that a daemon has for a run.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Granted {
    /// All hosts since the start.
    pub hosts: Vec<String>,
    /// The ports that have no outcome yet.
    pub ports: Vec<PortGrant>,
}
