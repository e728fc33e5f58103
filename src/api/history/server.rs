//! The snapshots and branches of a server, through its control protocol.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nexus_errors::error;
use nexus_kernel::Timestamp;
use nexus_kernel::util::text::printable;
use nexus_remote::lines::{CallError, Receiver};
use nexus_remote::{ConnectOptions, Endpoint, RemoteFs};
use serde::{Deserialize, Serialize};

use super::messages::{
    ChangeReport, DiffDetail, FileRef, MergeSide, NameRef, PathArgument, PathSelection, RawPath, SnapshotReply,
    SnapshotRequest, conflict_name, status_name,
};
use super::{Change, Changes, History, Saved};
use crate::api::Fs;
use crate::api::metadata::system_time;
use crate::error::io_error;
use nexus_history::{ChangeStatus, Conflict, ConflictKind, MergeOptions, PathFilter, RestoreReport, Side};

/// The least time that a reply may take. A large restore sends nothing until it is done.
const MIN_TIMEOUT: Duration = Duration::from_secs(600);
/// A merge also waits for its hooks, and for those of the merges before it.
const MERGE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// The one kind of control request that the library sends.
#[derive(Serialize)]
#[serde(tag = "do", rename = "snapshots")]
struct Request {
    ask: SnapshotRequest,
}

#[derive(Deserialize)]
struct Reply {
    answer: SnapshotReply,
}

/// The result of a request, and the report that was streamed before it.
struct Answer {
    reply: SnapshotReply,
    report: ChangeReport,
}

/// How an [`Fs`] reaches its server.
pub(in crate::api) struct ServerHistory {
    pub endpoint: Endpoint,
    pub options: ConnectOptions,
    pub session: Arc<RemoteFs>,
}

impl ServerHistory {
    fn ask(&self, ask: SnapshotRequest) -> io::Result<Answer> {
        let is_merge = matches!(ask, SnapshotRequest::Merge { .. } | SnapshotRequest::MergeWithMarkers { .. });
        let timeout = self.options.timeout.max(if is_merge { MERGE_TIMEOUT } else { MIN_TIMEOUT });
        let mut report = ChangeReport::default();
        let mut parts = |part: Reply| {
            let SnapshotReply::Report(part) = part.answer else {
                return Err(error!(Protocol, "the server's reply is invalid: it has no report"));
            };
            report.extend(part);
            Ok(())
        };
        let result = Receiver { parts: &mut parts, progress: None }.call(&self.endpoint, &Request { ask }, timeout);
        match result {
            Ok(reply) => Ok(Answer { reply: reply.answer, report }),
            Err(CallError::Connect(error)) => Err(error.into()),
            Err(CallError::Malformed(error)) => Err(invalid(&error.to_string())),
            Err(CallError::Refused(error)) => {
                Err(error.reword(|error| printable(&error.to_string()).to_string()).into())
            }
        }
    }

    /// Sends a request that a read-only connection must not make.
    fn change(&self, ask: SnapshotRequest) -> io::Result<Answer> {
        if self.options.read_only { Err(io_error(nexus_kernel::Error::ReadOnly)) } else { self.ask(ask) }
    }

    /// Names a directory by its path from the volume's root.
    fn directory(&self, fs: &Fs, dir: &Path) -> io::Result<FileRef> {
        fs.hold_dir(dir)?;
        if let Some(workspace) = self.session.workspace() {
            return Err(error!(Unsupported, "a client cannot take a snapshot or branch inside {workspace}").into());
        }
        let top: PathBuf = Path::new("/").join(&self.options.subdir);
        Ok(FileRef::by_path(&top.iter().chain(fs.canonicalize(dir)?.iter().skip(1)).collect::<PathBuf>()))
    }
}

impl History for ServerHistory {
    fn create_snapshot(&self, fs: &Fs, dir: &Path, name: &str) -> io::Result<()> {
        self.change(SnapshotRequest::Create { dir: self.directory(fs, dir)?, name: Some(name.to_owned()) }).map(drop)
    }

    fn list_snapshots(&self) -> io::Result<Vec<Saved>> {
        match self.ask(SnapshotRequest::List { dir: None, all: false })?.reply {
            SnapshotReply::Snapshots(all) => all.into_iter().map(|one| saved(one.name, one.created)).collect(),
            _ => Err(invalid("it has no snapshots")),
        }
    }

    fn restore_snapshot(&self, name: &str) -> io::Result<RestoreReport> {
        match self.change(SnapshotRequest::Restore { snapshot: named(name), path: None })?.reply {
            SnapshotReply::Restored { undo, changed } => Ok(RestoreReport { undo, changed }),
            _ => Err(invalid("it reports no restore")),
        }
    }

    fn remove_snapshot(&self, name: &str) -> io::Result<()> {
        self.change(SnapshotRequest::Remove { snapshots: vec![named(name)], force: false }).map(drop)
    }

    fn create_branch(&self, fs: &Fs, dir: &Path, name: &str) -> io::Result<()> {
        let dir = Some(self.directory(fs, dir)?);
        let name = name.to_owned();
        self.change(SnapshotRequest::CreateBranch { dir, name, from: None, at: None, quota_bytes: None }).map(drop)
    }

    fn list_branches(&self) -> io::Result<Vec<Saved>> {
        match self.ask(SnapshotRequest::Branches)?.reply {
            SnapshotReply::Branches(all) => all.into_iter().map(|one| saved(one.name, one.created)).collect(),
            _ => Err(invalid("it has no branches")),
        }
    }

    fn remove_branch(&self, name: &str) -> io::Result<()> {
        self.change(SnapshotRequest::RemoveBranches { names: vec![name.to_owned()] }).map(drop)
    }

    fn diff(&self, name: &str, filter: &PathFilter) -> io::Result<Changes> {
        let selection = selection(filter);
        let ask = SnapshotRequest::Diff { from: named(name), to: None, selection, detail: DiffDetail::Names };
        changes(self.ask(ask)?.report)
    }

    fn merge(&self, branch: &str, options: &MergeOptions) -> io::Result<Changes> {
        let MergeOptions { dry_run, again, .. } = *options;
        let name = branch.to_owned();
        let selection = selection(&options.filter);
        let prefer = options.prefer.map(|side| if side == Side::Ours { MergeSide::Ours } else { MergeSide::Theirs });
        let ask = if options.markers {
            SnapshotRequest::MergeWithMarkers { name, selection, prefer, dry_run, again }
        } else {
            SnapshotRequest::Merge { name, selection, prefer, dry_run, again }
        };
        changes(if dry_run { self.ask(ask) } else { self.change(ask) }?.report)
    }
}

fn named(name: &str) -> NameRef {
    NameRef { name: name.to_owned(), dir: None }
}

fn saved(name: String, created_sec: i64) -> io::Result<Saved> {
    Ok(Saved { name, created: system_time(Timestamp { sec: created_sec, nsec: 0 })? })
}

fn selection(filter: &PathFilter) -> PathSelection {
    PathSelection {
        paths: filter.paths.iter().map(|path| PathArgument { typed: RawPath(path.clone()), absolute: None }).collect(),
        exclude: filter.exclude.clone(),
        all: filter.all,
        excludes_file: filter.excludes_file.clone(),
    }
}

fn changes(report: ChangeReport) -> io::Result<Changes> {
    use ChangeStatus::*;
    use ConflictKind::*;
    let paths = |paths: Vec<RawPath>| paths.into_iter().map(|path| path.0).collect();
    let mut all = Changes {
        left_out: paths(report.left_out),
        marked: paths(report.marked),
        undo: report.undo,
        notes: report.notes,
        typed_notes: report.typed_notes,
        ..Changes::default()
    };
    for change in report.changes {
        let status = find(&change.status, &[Added, Deleted, Modified, Renamed, TypeChanged], status_name)?;
        all.changes.push(Change { status, path: change.path.0, old_path: change.old_path.map(|path| path.0) });
    }
    for conflict in report.conflicts {
        let kinds = [BothChanged, ChangedAndDeleted, TwoRenames, RenameCycle, FileAndDirectory];
        all.conflicts.push(Conflict { path: conflict.path.0, kind: find(&conflict.kind, &kinds, conflict_name)? });
    }
    Ok(all)
}

/// Returns the one of `values` that has this name in the protocol.
fn find<T: Copy>(name: &str, values: &[T], name_of: fn(T) -> &'static str) -> io::Result<T> {
    values.iter().copied().find(|value| name_of(*value) == name).ok_or_else(|| invalid(&format!("{name} is unknown")))
}

fn invalid(problem: &str) -> io::Error {
    error!(Protocol, "the server's reply is invalid: {}", printable(problem)).into()
}
