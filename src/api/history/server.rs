//! The snapshots and branches of a server, through the JSON of its control protocol.

use std::ffi::OsString;
use std::io;
use std::ops::ControlFlow;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nexus_history::{ChangeStatus, Conflict, ConflictKind, MergeOptions, PathFilter, RestoreReport, Side};
use nexus_kernel::Timestamp;
use nexus_kernel::util::text::printable;
use nexus_remote::{ConnectOptions, Endpoint};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{Change, Changes, History, Saved};
use crate::api::Fs;
use crate::api::metadata::system_time;
use crate::error::{io_error, refusal_kind};

/// The version of the control protocol.
const VERSION: u32 = 1;
/// The least time that a reply may take. A large restore sends nothing until it is done.
const MIN_TIMEOUT: Duration = Duration::from_secs(600);
/// A merge also waits for its hooks, and for those of the merges before it.
const MERGE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// How an [`Fs`] reaches its server.
pub(in crate::api) struct Server {
    pub endpoint: Endpoint,
    pub options: ConnectOptions,
}

impl Server {
    /// Sends a request, and returns the parts of its result and the final answer.
    fn ask(&self, ask: &Value) -> io::Result<(Vec<Value>, Value)> {
        let request = json!({ "version": VERSION, "request": { "do": "snapshots", "ask": ask } }).to_string();
        let (mut parts, mut outcome) = (Vec::new(), Err(invalid("it ends early")));
        let mut on_line = |line: &[u8]| {
            outcome = match serde_json::from_slice(line) {
                Ok(Line { error: Some(error), .. }) => {
                    Err(io::Error::new(refusal_kind(&error), printable(&error).to_string()))
                }
                Ok(Line { reply: Some(reply), .. }) => Ok(reply.answer),
                Ok(Line { part: Some(part), .. }) => {
                    parts.push(part.answer);
                    return ControlFlow::Continue(());
                }
                Ok(_) => Err(invalid("it is empty")),
                Err(error) => Err(invalid(error)),
            };
            ControlFlow::Break(())
        };
        let is_merge = ask.get("op").is_some_and(|op| op == "merge" || op == "merge_with_markers");
        let timeout = self.options.timeout.max(if is_merge { MERGE_TIMEOUT } else { MIN_TIMEOUT });
        nexus_remote::control(&self.endpoint, request.as_bytes(), timeout, &mut on_line)
            .map_err(Into::<io::Error>::into)?;
        outcome.map(|answer| (parts, answer))
    }

    /// Sends a request that a read-only connection must not make.
    fn change(&self, ask: &Value) -> io::Result<(Vec<Value>, Value)> {
        if self.options.read_only { Err(io_error(nexus_kernel::Error::ReadOnly)) } else { self.ask(ask) }
    }

    /// Names a directory by its path from the volume's root.
    fn directory(&self, fs: &Fs, dir: &Path) -> io::Result<Value> {
        fs.hold_dir(dir)?;
        let path: PathBuf = Path::new("/").join(&self.options.subdir);
        let path: PathBuf = path.iter().chain(fs.canonicalize(dir)?.iter().skip(1)).collect();
        Ok(json!({ "device": [0, 0], "inode": 0, "path": encode(&path) }))
    }

    fn list(&self, ask: &Value, key: &str) -> io::Result<Vec<Saved>> {
        let save =
            |Listed { name, created: sec }| Ok(Saved { name, created: system_time(Timestamp { sec, nsec: 0 })? });
        field::<Vec<Listed>>(&self.ask(ask)?.1, key)?.into_iter().map(save).collect()
    }
}

impl History for Server {
    fn create_snapshot(&self, fs: &Fs, dir: &Path, name: &str) -> io::Result<()> {
        self.change(&json!({ "op": "create", "dir": self.directory(fs, dir)?, "name": name })).map(drop)
    }

    fn list_snapshots(&self) -> io::Result<Vec<Saved>> {
        self.list(&json!({ "op": "list", "all": false }), "snapshots")
    }

    fn restore_snapshot(&self, name: &str) -> io::Result<RestoreReport> {
        let (_, answer) = self.change(&json!({ "op": "restore", "snapshot": { "name": name } }))?;
        field(&answer, "restored").map(|Restored { undo, changed }| RestoreReport { undo, changed })
    }

    fn remove_snapshot(&self, name: &str) -> io::Result<()> {
        self.change(&json!({ "op": "remove", "snapshots": [{ "name": name }], "force": false })).map(drop)
    }

    fn create_branch(&self, fs: &Fs, dir: &Path, name: &str) -> io::Result<()> {
        self.change(&json!({ "op": "create_branch", "dir": self.directory(fs, dir)?, "name": name })).map(drop)
    }

    fn list_branches(&self) -> io::Result<Vec<Saved>> {
        self.list(&json!({ "op": "branches" }), "branches")
    }

    fn remove_branch(&self, name: &str) -> io::Result<()> {
        self.change(&json!({ "op": "remove_branches", "names": [name] })).map(drop)
    }

    fn diff(&self, name: &str, filter: &PathFilter) -> io::Result<Changes> {
        let ask = json!({ "op": "diff", "from": { "name": name }, "selection": selection(filter), "detail": "names" });
        collect(&self.ask(&ask)?.0)
    }

    fn merge(&self, branch: &str, options: &MergeOptions) -> io::Result<Changes> {
        let ask = json!({
            "op": if options.markers { "merge_with_markers" } else { "merge" },
            "name": branch,
            "selection": selection(&options.filter),
            "prefer": options.prefer.map(|side| if side == Side::Ours { "ours" } else { "theirs" }),
            "dry_run": options.dry_run,
            "again": options.again,
        });
        collect(&if options.dry_run { self.ask(&ask) } else { self.change(&ask) }?.0)
    }
}

fn selection(filter: &PathFilter) -> Value {
    let paths: Vec<_> = filter.paths.iter().map(|path| json!({ "typed": encode(path) })).collect();
    json!({ "paths": paths, "exclude": filter.exclude, "all": filter.all, "excludes_file": filter.excludes_file })
}

/// Joins the parts of a diff or merge.
fn collect(parts: &[Value]) -> io::Result<Changes> {
    let mut all = Changes::default();
    for part in parts {
        let Report { changes, conflicts, left_out, marked, undo } = field(part, "report")?;
        all.changes.extend(changes.into_iter().map(|ChangedPath { status, path, old_path }| Change {
            status,
            path: path.into(),
            old_path: old_path.map(Into::into),
        }));
        all.conflicts.extend(conflicts.into_iter().map(|one| Conflict { path: one.path.into(), kind: one.kind }));
        all.marked.extend(marked.into_iter().map(PathBuf::from));
        all.undo = all.undo.or(undo);
        all.left_out.extend(left_out.into_iter().map(PathBuf::from));
    }
    Ok(all)
}

fn field<T: DeserializeOwned>(answer: &Value, key: &str) -> io::Result<T> {
    T::deserialize(answer.get(key).ok_or_else(|| invalid(format!("it has no {key}")))?).map_err(invalid)
}

fn invalid(problem: impl ToString) -> io::Error {
    let message = format!("the server's reply is invalid: {}", printable(&problem.to_string()));
    io::Error::new(io::ErrorKind::InvalidData, message)
}

fn encode(path: &Path) -> Value {
    path.to_str().map_or_else(|| json!(path.as_os_str().as_bytes()), Value::from)
}

/// A path is a string if it is UTF-8, and an array of bytes otherwise.
#[derive(Deserialize)]
#[serde(untagged)]
enum RawPath {
    Text(String),
    Bytes(Vec<u8>),
}

impl From<RawPath> for PathBuf {
    fn from(path: RawPath) -> PathBuf {
        match path {
            RawPath::Text(text) => text.into(),
            RawPath::Bytes(bytes) => OsString::from_vec(bytes).into(),
        }
    }
}

#[derive(Deserialize)]
struct Line {
    part: Option<Reply>,
    reply: Option<Reply>,
    error: Option<String>,
}

#[derive(Deserialize)]
struct Reply {
    answer: Value,
}

#[derive(Deserialize)]
struct Listed {
    name: String,
    created: i64,
}

#[derive(Deserialize)]
struct Restored {
    undo: Option<String>,
    changed: u64,
}

#[derive(Deserialize)]
struct Report {
    changes: Vec<ChangedPath>,
    conflicts: Vec<ConflictAt>,
    left_out: Vec<RawPath>,
    #[serde(default)]
    marked: Vec<RawPath>,
    undo: Option<String>,
}

#[derive(Deserialize)]
struct ChangedPath {
    #[serde(with = "StatusName")]
    status: ChangeStatus,
    path: RawPath,
    old_path: Option<RawPath>,
}

#[derive(Deserialize)]
struct ConflictAt {
    path: RawPath,
    #[serde(with = "ConflictName")]
    kind: ConflictKind,
}

#[derive(Deserialize)]
#[serde(remote = "ChangeStatus", rename_all = "snake_case")]
enum StatusName {
    Added,
    Deleted,
    Modified,
    Renamed,
    TypeChanged,
}

#[derive(Deserialize)]
#[serde(remote = "ConflictKind", rename_all = "snake_case")]
enum ConflictName {
    BothChanged,
    ChangedAndDeleted,
    TwoRenames,
    RenameCycle,
    FileAndDirectory,
}
