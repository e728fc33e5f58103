//! The requests about triggers, and their replies.

use serde::{Deserialize, Serialize};

use super::Level;

/// A request about triggers.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
#[allow(missing_docs, reason = "the fields are the arguments of the commands")]
pub enum TriggerRequest {
    List,
}

impl TriggerRequest {
    /// The lowest level that may send it.
    pub fn level(&self) -> Level {
        Level::Operator
    }

    /// Describes it for the audit log, without secrets or content, and says whether it changes anything.
    pub(crate) fn describe(&self) -> (String, bool) {
        (String::new(), false)
    }
}

/// The reply to a [`TriggerRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs, reason = "each request names its reply")]
pub enum TriggerResponse {
    Done,
}
