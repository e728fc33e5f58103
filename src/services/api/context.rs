//! The requests about context manifests, and their replies.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Blob, Bundle, Level, RawPath, Scope};

/// A request about a manifest.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
#[allow(missing_docs, reason = "the fields are the arguments of the commands")]
#[expect(clippy::large_enum_variant, reason = "there is one for each command")]
pub enum ContextRequest {
    /// Checks a manifest that will get these variables. Returns `Valid`.
    Check { manifest: ManifestSource, variables: Vec<String> },
    /// Resolves it against a snapshot, or else against the current files. Returns `Resolved`.
    Resolve { manifest: ManifestSource, reader: Reader, snapshot: Option<String>, variables: BTreeMap<String, RawPath> },
}

/// Whose rights a manifest is resolved with.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[allow(missing_docs, reason = "the fields are those of the request that starts a run")]
pub enum Reader {
    /// The caller's.
    Caller,
    /// Those of one of the caller's agents.
    Agent(String),
    /// Those that a run with these arguments would have.
    Run { agent: String, owner: Option<String>, scope: Scope },
}

impl ContextRequest {
    /// The lowest level that may send it.
    pub(super) fn level(&self) -> Level {
        match self {
            ContextRequest::Resolve { reader: Reader::Run { .. }, .. } => Level::Admin,
            ContextRequest::Check { .. } | ContextRequest::Resolve { .. } => Level::Operator,
        }
    }

    /// Describes it for the audit log, without secrets or content, and says whether the log should have it.
    pub(crate) fn describe(&self) -> (String, bool) {
        match self {
            ContextRequest::Check { manifest, .. } => (format!("context check {:?}", manifest.name), false),
            ContextRequest::Resolve { manifest, reader, snapshot, .. } => {
                let agent = match reader {
                    Reader::Caller => String::new(),
                    Reader::Agent(agent) | Reader::Run { agent, .. } => format!(" agent={agent:?}"),
                };
                let snapshot = snapshot.as_ref().map(|name| format!(" snapshot={name:?}")).unwrap_or_default();
                (format!("context resolve {:?}{agent}{snapshot}", manifest.name), true)
            }
        }
    }
}

/// The reply to a [`ContextRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs, reason = "each request names its reply")]
pub enum ContextResponse {
    Valid,
    Resolved(Bundle),
}

/// A manifest as its file has it, with its scripts.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ManifestSource {
    /// The file's name, for messages.
    pub name: String,
    /// The directory that relative paths start from, if there is one in the volume.
    pub base: Option<RawPath>,
    /// In the order of the file.
    pub sources: Vec<SourceSpec>,
}

/// A string of a manifest, with its position for messages.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Text {
    /// The string.
    pub value: String,
    /// Its line and column, from 1.
    pub at: (usize, usize),
}

/// One input of a context.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SourceSpec {
    /// What its files are named after.
    pub name: Text,
    /// Whether its failure fails the whole context.
    pub required: bool,
    /// When it fails.
    pub timeout_ms: u64,
    /// Where it is truncated. By default that is an equal share of what the other sources leave of the total.
    pub max_bytes: Option<u64>,
    /// The paths and globs of files, or the one directory of any other kind.
    pub paths: Vec<Text>,
    /// What it yields.
    pub kind: SourceKind,
}

/// What a source yields.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[allow(missing_docs, reason = "the fields are the keys of a manifest")]
pub enum SourceKind {
    /// Copies of files.
    Files { exclude: Vec<Text> },
    /// The patch since a snapshot.
    Diff { since: Text },
    /// The last changes in the audit log.
    Events { limit: usize },
    /// The standard output of a command. `script` and `env` are as in [`CommandSpec`](super::CommandSpec).
    Command { argv: Vec<Text>, script: Option<(usize, Blob)>, env: BTreeMap<String, String> },
    /// The best hits of a search.
    Search { query: Text, limit: usize, semantic: bool },
}

impl SourceKind {
    /// Its key in a manifest.
    pub fn name(&self) -> &'static str {
        match self {
            SourceKind::Files { .. } => "files",
            SourceKind::Diff { .. } => "diff",
            SourceKind::Events { .. } => "events",
            SourceKind::Command { .. } => "command",
            SourceKind::Search { .. } => "search",
        }
    }
}

/// The lock file of a context, which is stored as JSON.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Lock {
    /// The format, which is 1.
    pub version: u32,
    /// In the order of the manifest.
    pub sources: Vec<LockedSource>,
}

impl Lock {
    /// Its name in a context. No source can have it.
    pub const FILE: &str = "context.lock";
}

/// The outcome of a source.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LockedSource {
    /// Its name.
    pub name: String,
    /// See [`SourceKind::name`].
    pub kind: String,
    /// Whether its size limit has cut anything off.
    pub truncated: bool,
    /// Why it has failed, and so has no files.
    pub error: Option<String>,
    /// What it has put into the context.
    pub files: Vec<LockedFile>,
    /// The symbolic links and special files that it has left out.
    pub skipped: Vec<RawPath>,
}

/// A file of a context.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LockedFile {
    /// From the context's directory.
    pub path: RawPath,
    /// Its size.
    pub bytes: u64,
    /// The hash of its content, in hexadecimal.
    pub sha256: String,
    /// Whether it ends in a marker instead of the rest of its content.
    pub truncated: bool,
}
