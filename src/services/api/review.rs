//! [`ReviewQuery`]: questions about which rules and credentials are in force.

use serde::{Deserialize, Serialize};

use super::Request;

/// A query that any caller may send. It changes nothing, and below admin it shows only what is the caller's or its
/// agents'. The reply is JSON in a `Response::Text`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReviewQuery {
    /// Returns a [`Review`] of the hooks and triggers.
    Rules,
    /// Returns a [`Review`] of the tokens.
    Tokens,
    /// Returns a list of notices about all else that a request would end or leave behind.
    Consequences { change: Box<Request> },
    /// Returns a list of notices about the access that remains, or will come back, after a request has taken some away.
    RemainingAccess { change: Box<Request> },
    /// Returns a list of notices about the grants that restores have brought back after a [`Review::revision`].
    RestoredGrants { after_revision: u64 },
}

/// The states of rules or credentials at one time.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Review {
    /// The stored number of the last change of rights.
    pub revision: u64,
    pub items: Vec<ReviewItem>,
}

/// The state of one rule or credential.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReviewItem {
    /// `hook`, `trigger` or `token`.
    pub kind: String,
    /// Its name or id.
    pub name: String,
    pub state: ItemState,
    /// A sentence that names it, and says why it is in this state. Empty while it is in force.
    pub message: String,
}

/// Whether a rule or credential does what it was made for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ItemState {
    InForce,
    /// It is in force, and about to lapse.
    Expiring,
    Lapsed,
}
