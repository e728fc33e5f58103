//! The closing summary of a run, on standard error.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use nexus_client::find::Volume;
use nexus_client::notice::{shell_word, warn};
use nexus_control::format::count;
use nexus_control::{HoldReport, RawPath, RunState, RunStatus, calls};
use nexus_errors::CodedResult;
use nexus_kernel::util::text::printable;
use nexus_services::api::{Connection, Event, LogFilter};

use super::hosts::UnreachedHosts;
use crate::rules::denials::{Attempt, Liftable};

/// What a sandbox withholds without noticing.
pub(super) const IF_SOMETHING_WAS_MISSING: &str = "if the command missed a file or variable, --explain shows what it sees, and \
    --read, --write and --env give it more";
/// The most paths and rules that are named.
const MAX_NAMED: usize = 5;

/// The denied paths of a run, each with the most that the command has tried there.
type Denied = BTreeMap<PathBuf, Attempt>;

/// What decides the advice after a run.
#[derive(Clone, Copy, Default)]
pub struct Advice<'a> {
    /// Without it, there is no advice.
    pub liftable: Option<&'a Liftable>,
    /// Where the command sees its project, if that is on a server.
    pub remote_project: Option<&'a Path>,
    /// The run lacks `--plain-builds`, and could have had it.
    pub suggests_plain_builds: bool,
}

impl Advice<'_> {
    fn print(self, run: &RunStatus, denied: &Denied) {
        let Some(liftable) = self.liftable else { return };
        let mut by_rule = BTreeMap::new();
        for (path, attempt) in denied {
            if let Some(rule) = liftable.rule_for(&run.directory.0.join(path), *attempt) {
                by_rule.insert(rule, (path, *attempt));
            }
        }
        // The flags take the files of a server only by their whole paths.
        let here =
            if self.remote_project.is_some() { PathBuf::new() } else { std::env::current_dir().unwrap_or_default() };
        let project = self.remote_project.unwrap_or(&run.directory.0);
        let mut by_rule = Vec::from_iter(by_rule);
        by_rule.sort_by_key(|(_, (path, _))| !has_variables(path));
        for (rule, (path, attempt)) in by_rule.into_iter().take(MAX_NAMED) {
            let absolute = project.join(path);
            let file = shell_word(absolute.strip_prefix(&here).unwrap_or(&absolute));
            warn(&match (rule.has_exemptions, attempt) {
                (true, Attempt::FilteredRead) if is_dotenv_file(path) => format!(
                    "the command saw {file} with stand-ins for its values: --unmask NAME would show one, and --read {file} all"
                ),
                (true, Attempt::FilteredRead) => {
                    format!(
                        "the command saw {file} without the values that look like secrets: --read {file} would show them"
                    )
                }
                (true, Attempt::Lookup) => format!("{file} was hidden from the command: --read {file} would show it"),
                (true, Attempt::Change) => format!("--lift {file} would allow {}", path.display()),
                (false, _) => format!("--lift {} would allow {}", shell_word(rule.text), path.display()),
            });
        }
    }
}

fn is_dotenv_file(path: &Path) -> bool {
    path.file_name().is_some_and(|name| nexus_services::secrets::dotenv::is_file_name(name.as_encoded_bytes()))
}

/// A program that lacks its variables goes on with defaults, and nothing else shows that.
fn has_variables(path: &Path) -> bool {
    path.file_name()
        .and_then(|name| name.to_str())
        .is_some_and(|name| name.split('.').any(|part| ["env", "vars", "tfvars"].contains(&part)))
}

/// Says what has gone wrong in a run, and with `is_wanted`, what it has done.
pub fn print(volume: &Volume, run: &RunStatus, is_wanted: bool, advice: Advice<'_>) {
    if is_wanted {
        let denied = denied_paths(volume, run).inspect_err(|error| warn(&format!("cannot read the log: {error}")));
        let denied = denied.unwrap_or_default();
        eprintln!("{}", printable(&headline(volume, run, &denied)));
        advice.print(run, &denied);
        if advice.suggests_plain_builds {
            super::plain_builds::suggest(volume, run);
        }
    }
    if run.state == RunState::Interrupted {
        warn(
            "the daemon died during the run, so the command lost access to the project. Its changes until then can be undone",
        );
    }
    for notice in &run.notices {
        warn(notice);
    }
    if run.refused > 0 {
        warn(&format!(
            "{} failed, because the old version could not be saved: free some space, or raise `nexus-fuse runs --expire-above`",
            count(run.refused, "change")
        ));
    }
}

/// Says what a run in a workspace holds, and with `is_wanted`, which secrets it has missed.
pub(super) fn print_held(report: HoldReport, is_wanted: bool, advice: Advice<'_>) {
    if is_wanted && let Some(project) = advice.remote_project {
        let run = RunStatus { directory: RawPath(project.to_owned()), ..RunStatus::default() };
        advice.print(&run, &report.withheld.into_iter().map(|path| (path.0, Attempt::Lookup)).collect());
    }
    for notice in &report.notices {
        warn(notice);
    }
}

/// The size of a run's diff in words, once that has been counted.
pub fn changes(run: &RunStatus) -> Option<String> {
    let counts = run.changes?;
    let mut text = format!("{} changed", count(counts.files, "file"));
    if let Some((added, deleted)) = counts.lines
        && counts.files > 0
    {
        text += &format!(" (+{added} -{deleted})");
    }
    for part in run.git.unwrap_or_default().describe(counts.ignored) {
        text += &format!(", {part}");
    }
    Some(text)
}

fn headline(volume: &Volume, run: &RunStatus, denied: &Denied) -> String {
    let mut line = format!("run {}: {}", run.number, changes(run).as_deref().unwrap_or("ended"));
    if let Some(held) = run.held {
        line += &format!(", {held} held");
    }
    if !denied.is_empty() {
        let named = denied.keys().take(MAX_NAMED).map(|path| path.display().to_string());
        let named: Vec<_> = named.chain((denied.len() > MAX_NAMED).then(|| "...".to_owned())).collect();
        line += &format!(", {} denied ({})", denied.len(), named.join(", "));
    }
    let is_here = std::env::current_dir().is_ok_and(|here| here.starts_with(&run.directory.0));
    let flag = if volume.is_on_server() {
        format!(" --server {} --run {}", shell_word(volume.name()), run.number)
    } else {
        format!(" --run {}", run.number)
    };
    // Each volume numbers its own runs, and the current directory chooses the volume.
    let place =
        if is_here || volume.is_on_server() { String::new() } else { format!(", in {}", run.directory.0.display()) };
    match &run.branch {
        _ if run.held.is_none() && run.changes.is_some_and(|counts| counts.files + counts.ignored == 0) => line,
        Some(branch) => format!("{line}. See `nexus-fuse diff {0}`, or `nexus-fuse merge {0}`", shell_word(branch)),
        None => format!("{line}. See `nexus-fuse diff{flag}`, or `nexus-fuse undo{flag} --atomic`{place}"),
    }
}

/// The paths that a run was denied, relative to its directory if they are in it.
fn denied_paths(volume: &Volume, run: &RunStatus) -> CodedResult<Denied> {
    let mut denied = Denied::new();
    for event in events(volume, run, "denied")? {
        let (Some(RawPath(path)), attempt) = (event.path, Attempt::of(&event.detail)) else { continue };
        let most = denied.entry(path.strip_prefix(&run.directory.0).unwrap_or(&path).to_owned()).or_insert(attempt);
        *most = attempt.max(*most);
    }
    Ok(denied)
}

/// Names the hosts that a run did not reach, if another process has followed it.
pub fn print_logged_denials(volume: &Volume, run: &RunStatus) {
    let mut denied = UnreachedHosts::default();
    for event in events(volume, run, Connection::OP).unwrap_or_default() {
        if let Some(connection) = event.connection() {
            denied.add(&connection);
        }
    }
    denied.print(volume, &run.agent);
}

/// The events of one kind that a run has caused.
fn events(volume: &Volume, run: &RunStatus, op: &str) -> CodedResult<Vec<Event>> {
    let principal = Some(format!("agent:{}", run.agent));
    let filter = LogFilter { principal, ops: vec![op.to_owned()], ..LogFilter::default() };
    let mut after = run.points.first().map(|start| start.after_event);
    let mut events = Vec::new();
    loop {
        let page = volume.call(calls::read_log(filter.clone(), after, 0))?;
        events.extend(page.events.into_iter().filter(|event| event.generation == run.generation));
        after = Some(page.next);
        if !page.more {
            return Ok(events);
        }
    }
}
