//! The closing summary of a run, on standard error.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use nexus_client::find::Volume;
use nexus_client::notice::{shell_word, warn};
use nexus_control::format::count;
use nexus_control::{ChangeCounts, RunState, RunStatus, calls};
use nexus_errors::CodedResult;
use nexus_kernel::util::text::printable;
use nexus_services::api::{Connection, Event, LogFilter};

use crate::rules::{GIT_RULE, covers};

/// What a sandbox withholds without noticing.
pub const IF_SOMETHING_WAS_MISSING: &str = "if the command missed a file or variable, --explain shows what it sees, and \
    --read, --write and --env give it more";
/// The most paths, rules and hosts that are named.
const MAX_NAMED: usize = 5;
const MAX_DENIED: usize = 100_000;

/// Says what has gone wrong in a run, and with `is_wanted`, what it has done. `liftable` are the values for `--lift`.
pub fn print(volume: &Volume, run: &RunStatus, is_wanted: bool, liftable: &[String]) {
    if is_wanted {
        let denied = denied_paths(volume, run).inspect_err(|error| warn(&format!("cannot read the log: {error}")));
        let denied = denied.unwrap_or_default();
        eprintln!("{}", printable(&headline(volume, run, &denied)));
        let mut by_rule = BTreeMap::new();
        for path in &denied {
            let absolute = run.directory.0.join(path);
            let denies = |rule: &&String| covers(if *rule == GIT_RULE { ".git" } else { rule }, &absolute);
            if let Some(rule) = liftable.iter().find(denies) {
                by_rule.insert(rule, path);
            }
        }
        for (rule, path) in by_rule.into_iter().take(MAX_NAMED) {
            warn(&format!("--lift {} would allow {}", shell_word(rule), path.display()));
        }
    }
    if run.state == RunState::Interrupted {
        warn("the daemon died during the run, and the command lost its files then. What it had changed can be undone");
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

/// The size of a diff, in words.
pub fn changes(counts: &ChangeCounts) -> String {
    let mut text = format!("{} changed", count(counts.files, "file"));
    if let Some((added, deleted)) = counts.lines
        && counts.files > 0
    {
        text += &format!(" (+{added} -{deleted})");
    }
    if counts.ignored > 0 {
        text += &format!(", and {}", count(counts.ignored, "ignored path"));
    }
    text
}

fn headline(volume: &Volume, run: &RunStatus, denied: &BTreeSet<PathBuf>) -> String {
    let mut line = format!("run {}: {}", run.number, run.changes.as_ref().map_or("ended".to_owned(), changes));
    if !denied.is_empty() {
        let named = denied.iter().take(MAX_NAMED).map(|path| path.display().to_string());
        let named: Vec<_> = named.chain((denied.len() > MAX_NAMED).then(|| "...".to_owned())).collect();
        line += &format!(", {} denied ({})", denied.len(), named.join(", "));
    }
    let is_here = std::env::current_dir().is_ok_and(|here| here.starts_with(&run.directory.0));
    let flag = if volume.is_on_server() {
        format!(" --server {} --run {}", shell_word(volume.name()), run.number)
    } else if is_here {
        String::new()
    } else {
        format!(" --run {}", run.number)
    };
    match &run.branch {
        _ if run.changes.is_some_and(|counts| counts.files + counts.ignored == 0) => line,
        Some(branch) => format!("{line}. See `nexus-fuse diff {0}`, or `nexus-fuse merge {0}`", shell_word(branch)),
        None => format!("{line}. See `nexus-fuse diff{flag}`, or `nexus-fuse undo{flag}`"),
    }
}

/// The paths that a run was denied, relative to its directory if they are in it.
fn denied_paths(volume: &Volume, run: &RunStatus) -> CodedResult<BTreeSet<PathBuf>> {
    let paths = denials(volume, run)?.into_iter().filter_map(|event| event.path);
    Ok(paths.map(|path| path.0.strip_prefix(&run.directory.0).unwrap_or(&path.0).to_owned()).collect())
}

/// Names the hosts that were denied to a run that another process has followed.
pub fn print_logged_denials(volume: &Volume, run: &RunStatus) {
    let mut denied = DeniedHosts::default();
    for event in denials(volume, run).unwrap_or_default() {
        if let Some(connection) = event.connection() {
            denied.add(&connection);
        }
    }
    denied.print(volume, &run.agent);
}

/// The events of all that a run was denied.
fn denials(volume: &Volume, run: &RunStatus) -> CodedResult<Vec<Event>> {
    let principal = Some(format!("agent:{}", run.agent));
    let filter = LogFilter { principal, ops: vec!["denied".to_owned()], ..LogFilter::default() };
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

/// One denied connection for each host, port and reason.
#[derive(Default)]
pub struct DeniedHosts(BTreeMap<String, Connection>);

impl DeniedHosts {
    /// Remembers a connection if it was denied.
    pub fn add(&mut self, connection: &Connection) {
        if connection.denied.is_some() && self.0.len() < MAX_DENIED {
            self.0.insert(connection.to_string(), connection.clone());
        }
    }

    /// Prints a line for each, with what would allow it.
    pub fn print(&self, volume: &Volume, agent: &str) {
        if self.0.is_empty() {
            return;
        }
        let inherited = volume.call(calls::inherited_limits(agent.to_owned(), None)).unwrap_or_default();
        let has_own_rules = inherited.iter().any(|one| one.network.is_some());
        for connection in self.0.values().take(2 * MAX_NAMED) {
            let target = connection.target();
            let flag = match connection.port {
                Some(port) if connection.host == "localhost" => format!("--allow-local {port}"),
                _ => format!("--allow-host {}", shell_word(&target)),
            };
            if !connection.lacks_rule() {
                warn(&format!("denied {target}: {}", connection.denied.as_deref().unwrap_or_default()));
            } else if has_own_rules {
                warn(&format!("denied {target}: both agent {agent} and its run need {flag}"));
            } else {
                warn(&format!("denied {target}: {flag} would allow it"));
            }
        }
        let rest = self.0.len().saturating_sub(2 * MAX_NAMED) as u64;
        if rest > 0 {
            warn(&format!("denied {}: `nexus-fuse log --op connect` lists all", count(rest, "more host")));
        }
    }
}
