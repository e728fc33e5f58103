//! The arguments and results of the commands that hooks, jobs and manifests start.

use std::collections::BTreeMap;
use std::fmt;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::{Deserialize, Serialize};

use super::{RawPath, Scope};

/// Any bytes. In JSON they are a string in Base64.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Blob(pub Vec<u8>);

impl From<Blob> for String {
    fn from(blob: Blob) -> String {
        BASE64_STANDARD.encode(blob.0)
    }
}

impl TryFrom<String> for Blob {
    type Error = base64::DecodeError;

    fn try_from(text: String) -> Result<Blob, Self::Error> {
        BASE64_STANDARD.decode(text).map(Blob)
    }
}

impl fmt::Debug for Blob {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} bytes", self.0.len())
    }
}

/// A regular file of a [`Bundle`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BundleFile {
    /// A relative path without `.` and `..`.
    pub path: RawPath,
    /// Whether it may be run.
    pub executable: bool,
    /// Its content.
    pub content: Blob,
}

/// A small tree of files, such as a script, a resolved context or a skill.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Bundle(pub Vec<BundleFile>);

/// A program and its arguments.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CommandSpec {
    /// The program and its arguments.
    pub argv: Vec<RawPath>,
    /// The position of the script in `argv`, and its content, which is run instead of whatever has that name later.
    pub script: Option<(usize, Blob)>,
    /// Further environment variables.
    pub env: BTreeMap<String, String>,
}

/// Whose rights a command has, and where it starts.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RightsSpec {
    /// One of the caller's agents, which is registered if it is unknown. Without one, the command acts as the caller.
    pub agent: Option<String>,
    /// Narrows those rights.
    pub scope: Scope,
    /// The working directory, if that is in the volume.
    pub dir: Option<RawPath>,
}

/// The Unix user that a command runs as.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HostUser {
    /// That of the daemon or worker, for the commands of admins.
    Own,
    /// The user id of the command's adder.
    Uid(u32),
    /// One that owns nothing on the machine.
    Nobody,
}

/// All that is needed to start a confined command, except for its view.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Launch {
    /// The program and its arguments.
    pub argv: Vec<RawPath>,
    /// The variables beyond those that every confined command gets.
    pub env: BTreeMap<String, RawPath>,
    /// Where the command sees its view. The directory need not exist on this machine.
    pub mount_point: RawPath,
    /// The directory of the volume that it sees there.
    pub subdir: RawPath,
    /// It starts in the first of these that it can see.
    pub working_dirs: Vec<RawPath>,
    /// What it sees, read-only, in [`Launch::FILES`].
    pub files: Bundle,
    /// Its standard input.
    pub input: Blob,
    /// Whether standard error goes to standard output, which keeps their order.
    pub joins_output: bool,
    /// Its Unix user.
    pub user: HostUser,
    /// When it is killed.
    pub timeout_ms: u64,
}

impl Launch {
    /// The directory with a command's script and context.
    pub const FILES: &str = "/run/nexus";
}

/// How a confined command has ended.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Exit {
    /// Its exit status, or 128 plus the number of the signal that killed it.
    Status(u8),
    /// It was killed at its timeout.
    TimedOut,
    /// It was killed on request, or because the daemon or worker is exiting.
    Stopped,
    /// It could not be started, or its view failed.
    Failed(String),
}

impl fmt::Display for Exit {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Exit::Status(status) => write!(out, "exited with status {status}"),
            Exit::TimedOut => out.write_str("timed out"),
            Exit::Stopped => out.write_str("was stopped"),
            Exit::Failed(why) => write!(out, "could not run: {why}"),
        }
    }
}

/// One version of a skill.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SkillRef {
    /// Its name.
    pub name: String,
    /// The digest of its files.
    pub digest: String,
}
