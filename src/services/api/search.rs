//! The requests about search, and their replies.

use std::fmt;

use nexus_kernel::util::text::printable;
use serde::{Deserialize, Serialize};

use super::{Level, RawPath};

/// A request about search.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
#[allow(missing_docs, reason = "the fields are the arguments of the commands")]
pub enum SearchRequest {
    /// Searches the indexed files below `dir`, or all. Returns `Hits`.
    Find { query: String, is_semantic: bool, dir: Option<RawPath>, limit: u64 },
    /// Starts to index a directory, or scans it again. Returns its index in `Indexes`.
    Add { dir: RawPath },
    /// Returns `Indexes`.
    List,
    /// Starts to compare the indexes that overlap `dir`, or all, with their files. Returns them as `Indexes`.
    Scan { dir: Option<RawPath> },
    /// Returns `Done`.
    Remove { dir: RawPath },
    /// Returns `Endpoint`.
    GetEndpoint,
    /// Tests and sets the endpoint, or removes it together with all vectors. Returns `Endpoint`.
    SetEndpoint { endpoint: Option<Endpoint> },
}

impl SearchRequest {
    /// The lowest level that may send it.
    pub(super) fn level(&self) -> Level {
        use SearchRequest::*;
        match self {
            Find { .. } => Level::Agent,
            Add { .. } | List | Scan { .. } | Remove { .. } => Level::Operator,
            GetEndpoint | SetEndpoint { .. } => Level::Admin,
        }
    }

    /// Whether it names a credential on the daemon's machine.
    pub fn is_local_only(&self) -> bool {
        matches!(self, SearchRequest::SetEndpoint { endpoint: Some(Endpoint { key: Some(_), .. }) })
    }

    /// Describes it for the audit log, without secrets or content, and says whether it changes anything.
    pub(crate) fn describe(&self) -> (String, bool) {
        use SearchRequest::*;
        match self {
            Find { .. } => ("search".into(), false),
            Add { dir } => (format!("index add {}", printable(&dir.0)), true),
            List => ("index ls".into(), false),
            Scan { .. } => ("index wait".into(), false),
            Remove { dir } => (format!("index rm {}", printable(&dir.0)), true),
            GetEndpoint => ("index embeddings".into(), false),
            SetEndpoint { endpoint: Some(endpoint) } => (format!("index embeddings model={:?}", endpoint.model), true),
            SetEndpoint { endpoint: None } => ("index embeddings off".into(), true),
        }
    }
}

/// The reply to a [`SearchRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs, reason = "each request names its reply")]
pub enum SearchResponse {
    Done,
    Hits(Vec<HitInfo>),
    Indexes(Vec<IndexInfo>),
    Endpoint(Option<Endpoint>),
}

/// A file that a search has found.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HitInfo {
    /// The file.
    pub path: RawPath,
    /// The first line of the excerpt, from 1.
    pub line: u64,
    /// The text that matches best.
    pub excerpt: String,
}

/// An indexed directory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct IndexInfo {
    /// The directory.
    pub path: RawPath,
    /// Who added it.
    pub added_by: String,
    /// The number of files that can be found.
    pub files: u64,
    /// Their total size.
    pub bytes: u64,
    /// The number of files that are binary, too large, unreadable or without words.
    pub skipped: u64,
    /// Whether a scan of the whole directory is due or running.
    pub is_scanning: bool,
    /// Whether files were left out because the index has reached a limit.
    pub is_full: bool,
    /// The number of files that semantic search cannot find yet, if there is an endpoint.
    pub files_to_embed: Option<u64>,
    /// Why the last update failed.
    pub error: Option<String>,
    /// Why the last attempt to embed files failed.
    pub embedding_error: Option<String>,
}

/// A server with OpenAI's embeddings API.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Endpoint {
    /// Such as `http://localhost:11434/v1/embeddings`.
    pub url: String,
    /// The model's name.
    pub model: String,
    /// Where each daemon finds the API key, if one is needed.
    pub key: Option<KeySource>,
    /// How long one request may take.
    pub timeout_sec: u64,
}

/// Where an API key is. The key itself is never stored.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeySource {
    /// A file on the daemon's machine.
    File(RawPath),
    /// An environment variable of the daemon.
    Variable(String),
}

impl fmt::Display for KeySource {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KeySource::File(path) => write!(out, "the file {}", printable(&path.0)),
            KeySource::Variable(name) => write!(out, "the daemon's variable {}", printable(name)),
        }
    }
}
