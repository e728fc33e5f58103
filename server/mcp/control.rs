//! [`Control`]: what the tools need from the daemon, apart from files.

use std::path::{Path, PathBuf};

/// The daemon's commands, sent as one principal. Paths start at the root of its view, and errors are messages for the
/// agent. The daemon checks the rights.
pub trait Control: Send + Sync {
    /// Fails if the principal's credential is no longer valid.
    fn check(&self) -> Result<(), Refusal>;
    /// Whether `file` has grants that it does not inherit, and that a new file at its path would therefore lack.
    fn has_own_grants(&self, file: &Path) -> Result<bool, String>;
    /// The principal's own snapshots, oldest first. The other methods know no others.
    fn snapshots(&self) -> Result<Vec<Snapshot>, String>;
    /// Takes a snapshot of `dir`.
    fn create_snapshot(&self, dir: &Path, name: &str) -> Result<(), String>;
    /// Removes a snapshot.
    fn remove_snapshot(&self, name: &str) -> Result<(), String>;
    /// Describes the changes at or below `path` since a snapshot. It may stop once it has more than `max_bytes`.
    fn diff(&self, name: &str, path: &Path, names_only: bool, max_bytes: usize) -> Result<String, String>;
    /// Restores `path` from a snapshot, and returns the number of changes.
    fn restore(&self, name: &str, path: &Path) -> Result<u64, String>;
    /// The next events of the principal and its sub-agents after a cursor. An empty `operations` selects all.
    fn log(&self, after: Option<u64>, operations: &[String]) -> Result<LogPage, String>;

    /// Passes on what the server wants the user to know, such as that the token is about to expire.
    fn report_warning(&self, _text: &str) {}

    /// The names and descriptions of the principal's approved skills, by name.
    fn skills(&self) -> Result<Vec<(String, String)>, String> {
        Ok(Vec::new())
    }

    /// One of those skills.
    fn skill(&self, name: &str) -> Result<Skill, String> {
        Err(format!("there is no skill {name:?}"))
    }
}

/// The approved version of a skill.
#[derive(Clone, Debug)]
pub struct Skill {
    /// Its name.
    pub name: String,
    /// The fields at the top of its SKILL.md.
    pub frontmatter: serde_json::Value,
    /// Its files.
    pub files: Vec<SkillFile>,
}

/// A file of a [`Skill`].
#[derive(Clone, Debug)]
pub struct SkillFile {
    /// Its path in the skill.
    pub path: PathBuf,
    /// Its content.
    pub content: Vec<u8>,
    /// The SHA-256 of that, in hexadecimal.
    pub sha256: String,
}

/// Why a principal is not served.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Refusal {
    /// The token is wrong, expired or revoked.
    #[error("{0}")]
    Denied(String),
    /// The principal is known, but cannot be given the directories that are served.
    #[error("{0}")]
    Forbidden(String),
    /// The daemon cannot answer now.
    #[error("{0}")]
    Unavailable(String),
}

/// A snapshot.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// The name that the principal gave it.
    pub name: String,
    /// Its directory.
    pub dir: PathBuf,
    /// When it was taken, in seconds since the Unix epoch.
    pub created_sec: i64,
}

/// A part of the audit log.
#[derive(Clone, Debug)]
pub struct LogPage {
    /// The events, oldest first. There may be none even if more follow.
    pub events: Vec<LogEvent>,
    /// The cursor of the next page, unless this is the last.
    pub next: Option<u64>,
}

/// An event of the audit log.
#[derive(Clone, Debug)]
pub struct LogEvent {
    /// Its position, which is also a cursor.
    pub seq: u64,
    /// When it happened, in seconds since the Unix epoch.
    pub time_sec: i64,
    /// The principal that caused the event.
    pub principal: String,
    /// The operation.
    pub operation: String,
    /// The file.
    pub path: Option<PathBuf>,
    /// The destination of a rename.
    pub target: Option<PathBuf>,
    /// Further facts, such as a new mode.
    pub detail: String,
}
