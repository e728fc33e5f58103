//! `nexus-fuse runs`, and how other commands name a run.

mod allow;
mod checkpoint;
mod detached;
pub(super) mod inside;

use std::path::Path;
use std::str::FromStr;

use clap::Args;
use nexus_client::find::{self, Volume, private};
use nexus_client::{connect, lookup};
use nexus_control::{RawPath, RunKind, RunSelector, RunState, RunStatus, SavedSpace, calls};
use nexus_errors::{CodedError, CodedResult, Context, error};
use nexus_kernel::util::text::printable;
use nexus_run::Located;
use nexus_run::detached::{locate, sandbox_name};
use nexus_run::rules::limit::SizeLimit;
use nexus_run::start::summary;
use serde_json::json;

use crate::exit::CommandResult;
use crate::output::{Format, count, size, table, warn};
use crate::services::{or_dash, time};

pub(crate) use self::allow::{AllowArgs, allow};
pub(crate) use self::checkpoint::{CheckpointArgs, checkpoint};
pub(crate) use self::detached::{ExecArgs, StopArgs, exec, stop};

/// A run, by its number or by the name of its detached sandbox.
#[derive(Debug, Clone)]
pub(crate) enum RunName {
    Number(u64),
    Sandbox(String),
}

impl FromStr for RunName {
    type Err = CodedError;

    fn from_str(text: &str) -> CodedResult<RunName> {
        text.parse().map(RunName::Number).or_else(|_| sandbox_name(text).map(RunName::Sandbox))
    }
}

impl RunName {
    /// A number is one of the volume that `paths`, `--mount` or the current directory select.
    pub(super) fn locate<'a>(&self, paths: impl IntoIterator<Item = &'a Path>) -> CodedResult<Located> {
        match self {
            RunName::Number(number) => {
                Ok(Located { volume: lookup::of_runs(connect::mount_flag(), paths)?, number: *number })
            }
            RunName::Sandbox(name) => locate(name),
        }
    }
}

/// Asks a run's daemon about it.
pub(super) fn status(run: &Located) -> CodedResult<RunStatus> {
    let found = run.volume.call(calls::find_runs(RunSelector::Number(run.number)))?;
    found.into_iter().next().ok_or_else(|| error!(NotFound, "there is no run {}", run.number))
}

/// Some runs with their volume.
pub(crate) struct Selected {
    pub volume: Volume,
    pub runs: RunSelector,
}

/// The run that `--run` names, or else the last one in the current directory, or around the first of `paths`.
pub(super) fn select(run: Option<&RunName>, paths: &[RawPath]) -> CodedResult<Selected> {
    if let Some(run) = run {
        let Located { volume, number } = run.locate(paths.iter().map(|path| path.0.as_path()))?;
        return Ok(Selected { volume, runs: RunSelector::Number(number) });
    }
    let here = std::env::current_dir().context("cannot find the current directory")?;
    let dir = paths.first().filter(|path| !here.starts_with(&path.0)).map_or(here, |path| path.0.clone());
    let no_run = |problem: CodedError| match find::mounted().is_ok_and(|all| all.is_empty()) {
        true => error!(
            NotFound,
            "there has been no run in {}",
            printable(dir.ancestors().find(|dir| dir.is_dir()).unwrap_or(&dir))
        ),
        false => problem,
    };
    let volume = lookup::of_runs_in(&dir).map_err(no_run)?;
    Ok(Selected { volume, runs: RunSelector::LastIn(RawPath(dir)) })
}

/// The space of saved versions, in words.
pub(super) fn describe_space(space: &SavedSpace) -> String {
    let SavedSpace { used_bytes, limit_bytes, runs } = *space;
    format!(
        "saved versions of tracked directories: {} of {}, for {}",
        size(used_bytes),
        size(limit_bytes),
        count(runs, "run")
    )
}

const EXAMPLES: &str = "\
Examples:
  nexus-fuse runs
  nexus-fuse runs --expire-above 50G
  nexus-fuse runs --drop 7

Each volume numbers its own runs, and your tracked directories share one count. An undo or merge in a tracked
directory has a number too, so that `nexus-fuse undo --run NUMBER` takes it back.";

/// List the runs, with their directories and changes
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RunsArgs {
    /// List those of your tracked directories, also from inside a volume
    #[arg(long)]
    tracked: bool,
    /// Print the space that the saved versions of tracked directories take
    #[arg(long)]
    space: bool,
    /// Set how much they may take, and expire undo data above that, now and later. Saved build output goes first, then the
    /// oldest runs, and then changes fail [default: 20G]
    #[arg(long, visible_alias = "limit", value_name = "SIZE")]
    expire_above: Option<SizeLimit>,
    /// Remove the saved versions of this run, such as a secret that it deleted. It can then no longer be undone
    #[arg(long, value_name = "RUN", conflicts_with_all = ["expire_above", "space"])]
    drop: Option<RunName>,
    /// Print whether this detached sandbox is running, and where it works
    #[arg(long, value_name = "NAME", value_parser = sandbox_name, conflicts_with_all = ["expire_above", "space", "drop", "tracked"])]
    sandbox: Option<String>,
    #[command(flatten)]
    format: Format,
}

/// Runs `runs`.
pub(super) fn list(args: &RunsArgs) -> CommandResult {
    if let Some(name) = &args.sandbox {
        return detached::describe(name, args.format);
    }
    if let Some(run) = &args.drop {
        let Located { volume, number } = match run {
            RunName::Number(number) if args.tracked => Located { volume: private::volume()?, number: *number },
            run => run.locate([])?,
        };
        let space = volume.call(calls::drop_versions(number))?;
        for undo in
            volume.call(calls::list_runs())?.iter().filter(|run| run.undoes == Some(number) && run.saved_bytes > 0)
        {
            warn(&format!("its undo has copies too, which `nexus-fuse runs --drop {}` removes", undo.number));
        }
        return args
            .format
            .print(&[format!("dropped the saved versions of run {number}"), describe_space(&space)], &space);
    }
    if args.space || args.expire_above.is_some() {
        let volume = private::volume()?;
        let space = match args.expire_above {
            Some(limit) => set_limit(&volume, limit.bytes)?,
            None => volume.call(calls::limit_saved_versions(None))?,
        };
        return args.format.print(&[describe_space(&space)], &space);
    }
    let is_bare = || {
        connect::mount_flag().is_none()
            && find::nearest_quietly().is_err()
            && find::mounted().is_ok_and(|all| all.is_empty())
    };
    let volume =
        if args.tracked || is_bare() { private::volume()? } else { lookup::of_runs(connect::mount_flag(), [])? };
    let runs = volume.call(calls::list_runs())?;
    let header = ["RUN", "STARTED", "STATE", "AGENT", "DIRECTORY", "CHANGES", "COMMAND"];
    args.format.print(&table(header, runs.iter().map(row)), &runs)
}

/// Sets the space for saved versions, and says what has gone to fit it.
fn set_limit(volume: &Volume, limit_bytes: u64) -> CodedResult<SavedSpace> {
    let before = volume.call(calls::list_runs())?;
    let space = volume.call(calls::limit_saved_versions(Some(limit_bytes)))?;
    for run in volume.call(calls::list_runs())? {
        if before.iter().any(|old| old.number == run.number && old.saved_bytes > run.saved_bytes) {
            let what = match run.state {
                RunState::Expired => "has expired early, and can no longer be undone",
                _ => "no longer has its saved build output",
            };
            warn(&format!("run {} in {} {what}", run.number, printable(&run.directory.0)));
        }
    }
    Ok(space)
}

fn row(run: &RunStatus) -> [String; 7] {
    let word = |value: serde_json::Value| value.as_str().unwrap_or_default().to_owned();
    let command = match (&run.name, run.kind) {
        (Some(name), _) => format!("(sandbox {name})"),
        (None, RunKind::Run) => run.command.clone(),
        (None, kind) if run.command.is_empty() => word(json!(kind)),
        (None, _) => format!("({})", run.command),
    };
    let branch = run.branch.as_ref().map(|branch| format!(" (branch {branch})")).unwrap_or_default();
    [
        run.number.to_string(),
        or_dash((run.started > 0).then(|| time(run.started))),
        word(json!(run.state)),
        or_dash(Some(&run.agent)),
        format!("{}{branch}", printable(&run.directory.0)),
        or_dash(summary::changes(run)),
        printable(&command).to_string(),
    ]
}
