//! `nexus-fuse mcp` inside a run. No daemon can be reached from there, so it works on the run's mount like any program,
//! with that agent's rights and in its log.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use nexus::Fs;
use nexus_errors::{CodedError, Context, ErrorCode, error};
use nexus_hostfs::{Budget, HostFs, Recorder, Tree};
use nexus_kernel::FileId;
use nexus_mcp::{Control, LogPage, Options, Refusal, Snapshot, Workspace};
use nexus_mount::mounting::table;

use super::McpArgs;
use crate::exit::CommandResult;
use crate::output::warn;

/// The path of the run's view, if this process is in a run.
pub(super) fn view() -> Option<PathBuf> {
    table::mount_at(Path::new("/dev")).ok()?.filter(|entry| entry.source == nexus_sandbox::MOUNT_SOURCE)?;
    Some(table::nexus_mounts().ok()?.pop()?.target)
}

pub(super) fn serve(args: &McpArgs, view: PathBuf) -> CommandResult {
    if args.http.is_some() {
        return Err(error!(Unsupported, "inside a run, no token can be checked").hint("leave out --http"));
    }
    if let Some(principal) = &args.principal {
        warn(&format!("inside a run, the server acts as that run's agent, and not as {principal}"));
    }
    // The host file system keeps what it replaces. This directory is private, and ends with the run.
    let record = Path::new("/tmp").join(format!(".nexus-mcp-{}", std::process::id()));
    let open = || HostFs::new(Recorder::open(Tree::open(&view, None)?, &record, Arc::new(Unlimited))?);
    let fs = Fs::new(open().with_context(|| format!("cannot open {}", view.display()))?, FileId::ROOT);
    let options = Options { dirs: args.dirs.clone(), read_only: args.read_only, mounts: vec![(view, "/".into())] };
    let workspace =
        Workspace::new(fs, Box::new(NoDaemon), &options).map_err(|text| CodedError::new(ErrorCode::InvalidInput, text));
    let served = workspace.and_then(|workspace| nexus_mcp::serve_stdio(workspace).context("cannot serve MCP"));
    let _ = std::fs::remove_dir_all(record);
    served.map(|()| ExitCode::SUCCESS)
}

struct Unlimited;

impl Budget for Unlimited {
    fn take(&self, _: u64) -> bool {
        true
    }

    fn give_back(&self, _: u64) {}
}

struct NoDaemon;

fn unavailable<T>() -> Result<T, String> {
    Err("inside a run there are no snapshots and no log: its owner has `nexus-fuse diff`, `undo` and `log`".to_owned())
}

impl Control for NoDaemon {
    fn check(&self) -> Result<(), Refusal> {
        Ok(())
    }

    /// It cannot be known, so files are changed in place and keep any that they have.
    fn has_own_grants(&self, _: &Path) -> Result<bool, String> {
        Ok(true)
    }

    fn snapshots(&self) -> Result<Vec<Snapshot>, String> {
        unavailable()
    }

    fn create_snapshot(&self, _: &Path, _: &str) -> Result<(), String> {
        unavailable()
    }

    fn remove_snapshot(&self, _: &str) -> Result<(), String> {
        unavailable()
    }

    fn diff(&self, _: &str, _: &Path, _: bool, _: usize) -> Result<String, String> {
        unavailable()
    }

    fn restore(&self, _: &str, _: &Path) -> Result<u64, String> {
        unavailable()
    }

    fn log(&self, _: Option<u64>, _: &[String]) -> Result<LogPage, String> {
        unavailable()
    }
}
