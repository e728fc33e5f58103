//! [`MemberQuery`]: questions about the members of zones.

use serde::{Deserialize, Serialize};

use super::{LogFilter, RawPath};

/// A query that any caller may send, and that changes no rights. The reply is JSON in a `Response::Text`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberQuery {
    /// Returns a list of notices about the members that users and grants do not reach.
    Notices { occasion: Occasion, path: RawPath },
    /// Returns a list of notices about a user's grants that may still give access to a path, here or on other members.
    OtherGrants { user: String, path: RawPath },
    /// Returns a map from event to member, for the `events` that the log has returned for `filter` and `after`.
    Events { events: Vec<u64>, filter: LogFilter, after: Option<u64> },
}

/// What has just been done with a path.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Occasion {
    Share,
    Join,
    Grant,
    Revoke,
    Guard,
}
