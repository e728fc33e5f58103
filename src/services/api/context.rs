//! The requests about context, and their replies.

use serde::{Deserialize, Serialize};

use super::Level;

/// A request about context.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
#[allow(missing_docs, reason = "the fields are the arguments of the commands")]
pub enum ContextRequest {
    List,
}

impl ContextRequest {
    /// The lowest level that may send it.
    pub fn level(&self) -> Level {
        Level::Operator
    }

    /// Describes it for the audit log, without secrets or content, and says whether it changes anything.
    pub(crate) fn describe(&self) -> (String, bool) {
        (String::new(), false)
    }
}

/// The reply to a [`ContextRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs, reason = "each request names its reply")]
pub enum ContextResponse {
    Done,
}

/// A manifest as its file has it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ManifestSource {
    /// The file's name, for messages.
    pub name: String,
    /// Its content.
    pub content: super::Blob,
}
