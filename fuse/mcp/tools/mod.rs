//! Runs the tools, and gives their results and errors the form that clients know from the reference server.

mod catalog;
mod edit;
mod history;
mod list;
mod patch;
mod read;
mod write;

use std::io::{self, ErrorKind};
use std::path::Path;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

pub use catalog::describe;

use crate::control::Control;
use crate::scope::Scope;
use crate::workspace::Workspace;

/// The most content in one result. A result has it twice, and the official client takes messages of up to 10 MiB.
pub const MAX_RESULT_BYTES: usize = 3 << 20;
/// The most text in one result, once it is escaped for JSON.
const MAX_ESCAPED_BYTES: usize = 4 << 20;

/// What a tool returns.
#[derive(Debug)]
pub enum Answer {
    Text(String),
    /// A content block that is not text.
    Media(Value),
}

/// One call of a tool.
struct Call<'a> {
    scope: &'a Scope,
    control: &'a dyn Control,
    arguments: Value,
}

impl Call<'_> {
    /// Parses an argument. One that is absent is taken as null, which only an `Option` accepts.
    fn get<T: DeserializeOwned>(&self, name: &str) -> Result<T, String> {
        T::deserialize(self.arguments.get(name).unwrap_or(&Value::Null))
            .map_err(|error| format!("Invalid argument {name}: {error}"))
    }

    fn get_or_default<T: DeserializeOwned + Default>(&self, name: &str) -> Result<T, String> {
        self.get::<Option<T>>(name).map(Option::unwrap_or_default)
    }

    /// The file that the argument `path` leads to.
    fn path(&self) -> Result<std::path::PathBuf, String> {
        self.scope.resolve(&self.get::<String>("path")?)
    }
}

/// Runs a tool within `scope`.
pub fn call(workspace: &Workspace, scope: &Scope, name: &str, arguments: Value) -> Result<Answer, String> {
    let tool = catalog::TOOLS.iter().find(|tool| tool.name == name).ok_or_else(|| format!("Tool {name} not found"))?;
    let call = Call { scope, control: &*workspace.control, arguments };
    if !tool.makes_changes() {
        let _shared = workspace.lock.read();
        return (tool.run)(&call);
    }
    if workspace.read_only {
        return Err(format!("Tool {name} is not available: the server is read-only"));
    }
    let _alone = workspace.lock.write();
    (tool.run)(&call)
}

/// The `CallToolResult` of the protocol.
pub fn result(outcome: Result<Answer, String>) -> Value {
    match outcome {
        Ok(Answer::Media(block)) => json!({ "content": [block], "structuredContent": { "content": [block] } }),
        Ok(Answer::Text(text)) => {
            let text = bounded(text);
            json!({ "content": [{ "type": "text", "text": text }], "structuredContent": { "content": text } })
        }
        Err(text) => json!({ "content": [{ "type": "text", "text": bounded(text) }], "isError": true }),
    }
}

/// Cuts a text that is too long for a result, and says so at its end.
fn bounded(mut text: String) -> String {
    let mut escaped_bytes = 0;
    let excess = text.bytes().take(MAX_RESULT_BYTES).position(|byte| {
        escaped_bytes += match byte {
            b'"' | b'\\' | b'\n' | b'\r' | b'\t' => 2,
            ..b' ' => 6,
            _ => 1,
        };
        escaped_bytes > MAX_ESCAPED_BYTES
    });
    let end = excess.unwrap_or(MAX_RESULT_BYTES);
    if end < text.len() {
        text.truncate(text.floor_char_boundary(end));
        text.push_str("\n[Truncated: the result is too long. Ask for a smaller part.]");
    }
    text
}

/// Describes a failed file operation. Agents recognize the common errors by their codes.
pub fn failure(error: &io::Error, operation: &str, path: &Path) -> String {
    let cause = match error.kind() {
        ErrorKind::NotFound => "ENOENT: no such file or directory",
        ErrorKind::AlreadyExists => "EEXIST: file already exists",
        ErrorKind::NotADirectory => "ENOTDIR: not a directory",
        ErrorKind::IsADirectory => "EISDIR: illegal operation on a directory",
        ErrorKind::PermissionDenied => "EACCES: permission denied",
        ErrorKind::ReadOnlyFilesystem => "EROFS: read-only file system",
        ErrorKind::StorageFull => "ENOSPC: no space left on device",
        ErrorKind::CrossesDevices => "EXDEV: cannot move between zones or to a place with more rights",
        _ => &error.to_string(),
    };
    format!("{cause}, {operation} '{}'", path.display())
}

/// Fails unless a file is a regular one.
fn require_regular(metadata: &nexus::Metadata) -> io::Result<()> {
    match (metadata.is_file(), metadata.is_dir()) {
        (true, _) => Ok(()),
        (_, true) => Err(ErrorKind::IsADirectory.into()),
        _ => Err(io::Error::other("EINVAL: not a regular file")),
    }
}

/// A time in seconds since the Unix epoch.
fn utc(sec: i64) -> chrono::DateTime<chrono::Utc> {
    chrono::DateTime::from_timestamp(sec, 0).unwrap_or_default()
}
