//! What a run's owner is told about held changes, at its start, at its prompts and at its end.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use nexus_history::rules::path::{ancestors, file_name};
use nexus_kernel::Result;
use nexus_kernel::util::text::printable;

use super::{Origin, Position, Store};
use crate::change::Paths;
use crate::change::{Change, ChangeSet, State};
use crate::shell::shell_word;

const MAX_NAMED: usize = 8;

/// What a run has left held.
#[derive(Default)]
pub struct Report {
    /// The number of paths. A directory counts once.
    pub held_count: u64,
    /// Sentences for its summary.
    pub notices: Vec<String>,
    /// The secrets that it has looked for, from its project.
    pub withheld: Vec<PathBuf>,
}

/// What a run has begun to hold since its last prompt.
#[derive(Default)]
pub struct News {
    /// From its project.
    pub paths: Vec<PathBuf>,
    /// Sentences for its owner.
    pub notices: Vec<String>,
}

impl News {
    pub(super) fn about(origin: &Origin, held: &[&Change], flagged: Paths) -> News {
        let files = held.iter().filter(|change| !change.adds_directory());
        let paths: BTreeSet<_> = files.map(|change| origin.shown(change.path())).collect();
        let notices = about_held(origin, names(origin, held.iter().copied())).into_iter();
        News { paths: Vec::from_iter(paths), notices: notices.chain(about_flags(origin, Ok(flagged))).collect() }
    }
}

fn about_held(origin: &Origin, names: Vec<String>) -> Option<String> {
    let place = if origin.client.is_some() { " on the server, or with --server" } else { "" };
    (!names.is_empty()).then(|| format!(
        "held, and not in your project yet: {}. Review with `nexus-fuse diff --held --run {1}`, and apply with `nexus-fuse accept --run {1}`{place}",
        first(names), origin.run
    ))
}

/// The changes of one earlier run that a run does not see.
#[derive(Default)]
pub(crate) struct LeftOut {
    pub inactive: Vec<Change>,
    pub displaced: Vec<Change>,
    pub masked: Vec<Change>,
}

impl LeftOut {
    pub(super) fn notices(&self, origin: &Origin, run: u64) -> Vec<String> {
        let flag = format!(" --run {run}");
        let mut notices = Vec::from_iter(about_masked(origin, &self.masked, &flag));
        if !self.inactive.is_empty() {
            notices.push(format!(
                "held from run {run}, and inactive until you accept them: {}. The command sees your versions. To keep the held ones: `nexus-fuse accept{flag} {}`",
                first(names(origin, &self.inactive)), arguments(origin, &self.inactive)
            ));
        }
        if !self.displaced.is_empty() {
            notices.push(format!(
                "you have changed what run {run} holds, and yours wins: {}. `nexus-fuse diff --held{flag}` shows the run's, and `nexus-fuse accept{flag} --discard PATH` drops it",
                first(names(origin, &self.displaced))
            ));
        }
        notices
    }
}

fn about_masked(origin: &Origin, changes: &[Change], flag: &str) -> Option<String> {
    let masked = names(origin, changes.iter().filter(|change| change.is_pending() && origin.is_masked(change.path())));
    (!masked.is_empty()).then(|| format!(
        "a run has changed its masked {}, which reaches neither your file nor later runs. `nexus-fuse diff --held{flag}` shows the change, and `nexus-fuse accept{flag} --discard PATH` drops it",
        first(masked)
    ))
}

/// Names the command that keeps skills, answers to requests for permission, and an agent's other settings.
pub(super) fn about_settings<'a>(origin: &Origin, changes: impl IntoIterator<Item = &'a Change>) -> Option<String> {
    let paths = arguments(origin, changes);
    (!paths.is_empty()).then(|| format!(
        "the next run will not have these settings, skills or permission answers. To keep them: `nexus-fuse accept --run {} {paths}`",
        origin.run
    ))
}

pub(super) fn about_flags(origin: &Origin, flagged: Result<Paths>) -> Option<String> {
    match flagged {
        Ok(paths) if paths.is_empty() => None,
        Ok(paths) => Some(format!(
            "committed, but still held: {}. Until you accept or discard that, git overlooks your version and any edit of it (skip-worktree), so that `git commit -a` reverts nothing. Git will refuse a switch or pull that changes it, until `nexus-fuse accept` or `nexus-fuse accept --discard`",
            first(paths.iter().map(|path| printable(&origin.shown(path)).to_string()).collect())
        )),
        Err(error) => Some(format!(
            "cannot update git's index ({error}), so `git commit -a` may revert held files that are committed: accept them first"
        )),
    }
}

/// The paths of some changes as words of a command. If there are many, directories stand for the deepest.
fn arguments<'a>(origin: &Origin, changes: impl IntoIterator<Item = &'a Change>) -> String {
    let files = changes.into_iter().filter(|change| !change.adds_directory());
    let mut paths: BTreeSet<_> = files.map(|change| origin.shown(change.path())).collect();
    let mut depth = paths.iter().map(|path| path.iter().count()).max().unwrap_or(0);
    while paths.len() > MAX_NAMED && depth > 1 {
        depth -= 1;
        paths = paths.iter().map(|path| path.iter().take(depth).collect()).collect();
    }
    let mut words = Vec::new();
    for path in paths {
        let looks_like_flag = path.as_os_str().as_encoded_bytes().starts_with(b"-");
        words.push(shell_word(if looks_like_flag { PathBuf::from(".").join(path) } else { path }));
    }
    words.join(" ")
}

fn first(mut names: Vec<String>) -> String {
    if names.len() > MAX_NAMED {
        let more = format!("and {} more", names.len() - MAX_NAMED);
        names.splice(MAX_NAMED.., [more]);
    }
    names.join(", ")
}

/// Names the paths of some changes, with their keys. A directory with many of them stands for all.
fn names<'a>(origin: &Origin, changes: impl IntoIterator<Item = &'a Change>) -> Vec<String> {
    let mut keys = BTreeMap::<&[u8], Vec<String>>::new();
    for change in changes {
        keys.entry(change.path()).or_default().extend(change.key().map(|key| printable(&key.to_string()).to_string()));
    }
    let mut counts = BTreeMap::<&[u8], usize>::new();
    for (dir, _) in keys.keys().flat_map(|path| ancestors(path)).filter(|(dir, _)| keys.contains_key(dir)) {
        *counts.entry(dir).or_default() += 1;
    }
    let is_large = |dir: &[u8]| counts.get(dir).is_some_and(|count| *count > MAX_NAMED / 2);
    let mut names = Vec::new();
    for (path, keys) in keys {
        if ancestors(path).any(|(dir, _)| is_large(dir)) || counts.contains_key(path) && !is_large(path) {
            continue;
        }
        let name = printable(&origin.shown(path)).to_string();
        names.push(if keys.is_empty() { name } else { format!("{name} ({})", first(keys)) });
    }
    names
}

pub(super) fn describe<'a>(origin: &Origin, changes: impl IntoIterator<Item = &'a Change>) -> String {
    first(names(origin, changes))
}

/// The operation of git whose state begins with a file of this name.
fn operation(name: &[u8]) -> Option<&'static str> {
    match name {
        b"rebase-merge" => Some("rebase"),
        b"rebase-apply" => Some("rebase or am"),
        b"sequencer" => Some("cherry-pick or revert"),
        b"BISECT_START" => Some("bisect"),
        _ => None,
    }
}

impl Store {
    /// `earlier` are the changes of other runs that were pending before this one ended.
    pub(super) fn report(
        &self,
        origin: &Origin,
        earlier: &[Position],
        committed: &BTreeSet<Vec<u8>>,
    ) -> Result<Report> {
        let changes = self.records.get(&origin.run).map_or(&[][..], |record| &record.changes);
        let held =
            names(origin, changes.iter().filter(|change| change.is_pending() && !origin.is_masked(change.path())));
        let mut report = Report { held_count: held.len() as u64, ..Report::default() };
        let flag = format!(" --run {}", origin.run);
        report.notices.extend(about_held(origin, held));
        report.notices.extend(about_masked(origin, changes, &flag));
        let pending = self.pending(origin);
        for position in &pending {
            let change = self.change(*position)?;
            if let Some(operation) = operation(file_name(change.path()))
                && !change.is_removal()
            {
                // It may be spread over several runs, all of which a plain `accept` takes.
                let flag = if origin.branch.is_some() || origin.client.is_some() { flag.as_str() } else { "" };
                report.notices.push(format!("an unfinished {operation} is held: the next run can go on with it, and your own git after `nexus-fuse accept{flag}`"));
            }
        }
        let is_pointer =
            |change: &Change| change.is_pending() && !change.is_removal() && file_name(change.path()) == b"gitdir";
        if origin.client.is_some() && changes.iter().any(is_pointer) {
            report.notices.push(
                "a new worktree is held, because git has recorded the sandbox's paths in it. Later runs can use it, and your own git after `accept` and `git worktree repair PATH`".to_owned(),
            );
        }
        // A run that has seen the earlier version, or has repeated it, has lost nothing of it.
        let continued = ChangeSet::new(changes.iter().filter(|change| change.state != State::Undone));
        let mut replaced = BTreeMap::<u64, Vec<&Change>>::new();
        for position in earlier.iter().filter(|position| !pending.contains(position)) {
            let change = self.change(*position)?;
            if !continued.has(change) {
                replaced.entry(position.run).or_default().push(change);
            }
        }
        for (run, changes) in replaced {
            report.notices.push(format!(
                "this replaces what run {run} held at {}. While that run is kept, `nexus-fuse accept --run {run}` applies its version",
                describe(origin, changes)
            ));
        }
        if !committed.is_empty() {
            let paths = committed.iter().map(|path| printable(&origin.shown(path)).to_string());
            report.notices.push(format!(
                "new commits or stashes change {}: your checkout of them installs that without `accept`",
                first(paths.collect())
            ));
        }
        Ok(report)
    }
}
