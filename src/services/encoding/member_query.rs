//! [`MemberQuery`]: questions about the members of zones, which travel as a [`Request::Call`] to a reserved name.

use serde::{Deserialize, Serialize};

use crate::api::{LogFilter, RawPath, Request};

/// A query that any caller may send, and that changes no rights. The reply is JSON in a `Response::Text`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
#[doc(hidden)]
pub enum MemberQuery {
    /// Returns a list of notices about the members that users and grants do not reach.
    Notices { occasion: Occasion, path: RawPath },
    /// Returns a map from event to member, for the `events` that the log has returned for `filter` and `after`.
    Events { events: Vec<u64>, filter: LogFilter, after: Option<u64> },
}

/// What has just been done with a path.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
#[doc(hidden)]
pub enum Occasion {
    Share,
    Join,
    Grant,
    Revoke,
}

impl MemberQuery {
    /// The name of the service to call, with the query in JSON as the command.
    pub const SERVICE: &str = "{members";

    /// Whether a request is such a query, however malformed. It then never reaches a service.
    pub(crate) fn is_in(request: &Request) -> bool {
        matches!(request, Request::Call { name, .. } if name == MemberQuery::SERVICE)
    }
}
