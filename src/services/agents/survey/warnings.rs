//! Puts into words what a [`Survey`] has found: the rules that will not apply as they seem to be meant.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nexus_kernel::model::FileKind;

use super::{MAX_DERIVED, MAX_TRACKED_DIRECTORIES, Match, Survey, git};
use crate::error::Result;
use crate::host::Host;
use crate::namespaces::Viewpoint;

/// Enough for two million files.
const MAX_INDEX_BYTES: u64 = 256 << 20;
/// The most links that are reported for one pattern.
const MAX_LINKS: usize = 3;

struct Writer<'a> {
    survey: &'a Survey<'a>,
    caller: &'a Viewpoint,
    lines: Vec<String>,
}

/// A pattern as the user gave it.
struct Given<'a> {
    text: &'a str,
    hides: bool,
    /// The flag with its value, for messages.
    label: String,
    /// What it matches that the caller may read.
    matches: Vec<&'a Match>,
}

pub(super) fn collect(
    survey: &Survey<'_>,
    caller: &Viewpoint,
    host: &dyn Host,
    on_branch: bool,
) -> Result<Vec<String>> {
    let mut writer = Writer { survey, caller, lines: Vec::new() };
    let mut hidden = Vec::new();
    for (index, (text, rule)) in survey.limits.given_patterns.iter().zip(&survey.limits.rules).enumerate() {
        let hides = rule.hides;
        let matches = survey.matches.get(&index).into_iter().flatten().filter(|found| writer.may_name(&found.path));
        let label = format!("{} '{text}'", if hides { "--hide" } else { "--read-only" });
        let given = Given { text, hides, label, matches: matches.collect() };
        writer.check_spelling(&given);
        writer.check_links(&given)?;
        hidden.extend(given.matches.iter().filter(|found| hides && found.is_complete).map(|found| &*found.path));
    }
    match survey.files.tree.tracked() {
        // Reading a large index takes time, and a preset's patterns need no warning: they show git's version of a file.
        Some(tracked) if survey.rules.hides_without_substitute() => {
            writer.check_index(&survey.files.tree.path(tracked.root)?, host)?
        }
        _ => writer.check_tracked(&hidden, host)?,
    }
    if !on_branch {
        writer.check_buckets(host)?;
    }
    let notes: Vec<_> = survey.notes.iter().filter(|note| writer.may_name(&note.about)).collect();
    writer.lines.extend(notes.into_iter().map(|note| note.text.clone()));
    writer.check_bounds();
    Ok(writer.lines)
}

impl Writer<'_> {
    fn may_name(&self, path: &Path) -> bool {
        self.caller.resolve(path, self.survey.files.mounts).is_ok()
    }

    fn show(&self, path: &Path) -> String {
        self.survey.files.mounts.text(path)
    }

    /// `None` if the command cannot see a path, and otherwise whether it can change it.
    fn access(&self, path: &Path) -> Result<Option<bool>> {
        let in_scope = path.ancestors().find_map(|above| self.survey.scope.get(above));
        let state = self.survey.state_at(path)?;
        Ok(in_scope
            .filter(|_| state.hidden_by.is_none())
            .map(|is_writable| *is_writable && state.read_only_by.is_none()))
    }

    fn check_spelling(&mut self, given: &Given<'_>) {
        let Given { text, label, matches, .. } = given;
        let complete = || matches.iter().filter(|found| found.is_complete);
        if text.starts_with("./") {
            self.lines.push(format!(
                "{label} does not start at the current directory, but matches at every depth of the volume: give an \
                 absolute path for one file"
            ));
        }
        let is_file =
            |found: &&&Match| !matches!(found.kind, FileKind::Directory | FileKind::Mount | FileKind::Symlink);
        if let Some(file) = complete().find(is_file).filter(|_| text.ends_with('/')) {
            let file = self.show(&file.path);
            self.lines.push(format!("{label} also matches the file {file}: a trailing slash has no effect"));
        }
        if let Some(path) = self.survey.scope.keys().find(|path| complete().any(|found| path.starts_with(&found.path)))
            && (given.hides || self.survey.scope.get(path) == Some(&true))
            && self
                .survey
                .state_at(path)
                .is_ok_and(|state| state.hidden_by.or(state.read_only_by).is_some() && !state.marks.is_lifted)
        {
            self.lines.push(format!("{label} covers all of {}, which --read or --write names", self.show(path)));
        }
        // A tracked directory is not listed, so only plain names are found in it.
        let is_unknown = self.survey.files.tree.tracked().is_some() && text.contains(['*', '?', '[']);
        if matches.is_empty()
            && self.survey.stopped_after.is_none()
            && !is_unknown
            && let Some(hint) = hint_if_unmatched(text)
        {
            self.lines.push(if self.survey.has_unsearched_directories && !text.starts_with('/') {
                format!(
                    "{label} matches nothing in the first {MAX_TRACKED_DIRECTORIES} directories. Beyond them, it holds \
                     but does not follow renames: give an absolute path"
                )
            } else {
                format!("{label} matches nothing in the paths of the volume that the command has: {hint}")
            });
        }
    }

    /// A rule on a symbolic link does not cover its target.
    fn check_links(&mut self, given: &Given<'_>) -> Result<()> {
        let label = &given.label;
        let mut lines = Vec::new();
        for link in given.matches.iter().filter(|found| found.kind == FileKind::Symlink) {
            let name = self.show(&link.path);
            match self.survey.files.resolve(&link.path)?.path {
                None => lines
                    .push(format!("{label} does not cover the target of the link {name}: it is outside the volume")),
                Some(target)
                    if self.survey.limits.holding.role(given.text).holds() && !link.path.starts_with(&target) => {}
                Some(target) if link.is_complete && self.may_name(&target) => {
                    if self.access(&target)?.is_some_and(|is_writable| given.hides || is_writable) {
                        let stays = if given.hides { "visible" } else { "writable" };
                        let target = self.show(&target);
                        lines.push(format!(
                            "{label} covers the link {name}, but its target {target} stays {stays}: name that too"
                        ));
                    }
                }
                Some(_) => {}
            }
        }
        if lines.len() > MAX_LINKS {
            let more = lines.split_off(MAX_LINKS).len();
            lines.push(format!("{label} leaves the targets of {more} more links uncovered"));
        }
        self.lines.extend(lines);
        Ok(())
    }

    /// A hidden file that git tracks is still in the history, and looks deleted.
    fn check_tracked(&mut self, hidden: &[&Path], host: &dyn Host) -> Result<()> {
        let files = self.survey.files;
        let mut by_work_tree = BTreeMap::<&Path, Vec<&Path>>::new();
        for path in hidden {
            if !self.survey.state_at(path)?.marks.has_no_substitute {
                continue;
            }
            for top in path.ancestors().skip(1) {
                if files.find(&top.join(".git"))?.is_some() {
                    by_work_tree.entry(top).or_default().push(path);
                    break;
                }
            }
        }
        for (top, hidden) in by_work_tree {
            let hidden: std::collections::HashSet<_> =
                hidden.iter().filter_map(|path| path.strip_prefix(top).ok()).collect();
            self.check_repository(top, host, |path| path.ancestors().any(|above| hidden.contains(above)))?;
        }
        Ok(())
    }

    /// Checks the repository at the top of a tracked directory, whose hidden files have not been listed.
    fn check_index(&mut self, top: &Path, host: &dyn Host) -> Result<()> {
        let rules = &self.survey.rules;
        let mut above = vec![(PathBuf::new(), self.survey.state_at(top)?)];
        // The index is sorted, so the states of the last path's directories mostly hold for the next.
        let is_hidden = |path: &Path| {
            above.retain(|(dir, _)| path.starts_with(dir));
            for name in path.iter().skip(above.len() - 1) {
                let next =
                    above.last().map(|(dir, state)| (dir.join(name), rules.descend(state, name.as_bytes(), None)));
                above.extend(next);
            }
            above.last().is_some_and(|(_, state)| state.hidden_by.is_some() && state.marks.has_no_substitute)
        };
        self.check_repository(top, host, is_hidden)
    }

    fn check_repository(
        &mut self,
        top: &Path,
        host: &dyn Host,
        mut is_hidden: impl FnMut(&Path) -> bool,
    ) -> Result<()> {
        let files = self.survey.files;
        let Some(index) = git::git_directory(files, top)?.path.map(|dir| dir.join("index")) else { return Ok(()) };
        if self.access(&index)?.is_none() || !self.may_name(&index) || files.find(&top.join(".git"))?.is_none() {
            return Ok(());
        }
        // A new repository has none yet.
        if files.find(&index)?.is_none() {
            return Ok(());
        }
        let content = files.read(&files.resolve(&index)?, MAX_INDEX_BYTES).ok().flatten();
        let Some(tracked) = content.and_then(|bytes| host.tracked_paths(&bytes)) else {
            self.lines.push(format!(
                "cannot tell whether git tracks hidden files in {}: its index is split, sparse, damaged or too large",
                self.show(top)
            ));
            return Ok(());
        };
        let mut both = tracked.iter().map(|path| Path::new(OsStr::from_bytes(path))).filter(|path| is_hidden(path));
        if let Some(first) = both.next() {
            let more = match both.count() {
                0 => String::new(),
                count => format!(" and {count} more"),
            };
            self.lines.push(format!(
                "git tracks the hidden file {}{more}: the command can read it from the history, and its `git commit \
                 -a` would record a deletion. Untrack it, or hide .git too",
                self.show(&top.join(first))
            ));
        }
        Ok(())
    }

    fn check_buckets(&mut self, host: &dyn Host) -> Result<()> {
        for path in host.writable_buckets().into_iter().filter_map(|dir| self.survey.files.tree.path(dir).ok()) {
            if self.access(&path)? == Some(true) && self.may_name(&path) {
                let path = self.show(&path);
                self.lines.push(format!(
                    "{path} is an attached bucket, where undo cannot take changes back: `--read {path}` makes it read-only"
                ));
            }
        }
        Ok(())
    }

    fn check_bounds(&mut self) {
        if let Some(names) = self.survey.stopped_after {
            let git = if self.survey.protects_git() { ", and --protect-git covers only git directories" } else { "" };
            self.lines.push(format!(
                "only the first {names} names were checked. Beyond them, patterns hold but do not follow links or \
                 renamed directories{git}"
            ));
        }
        if self.survey.has_too_many_directories {
            self.lines.push(format!(
                "the patterns match more than {MAX_DERIVED} directories. They hold for all, but follow only that many \
                 through a link or a rename"
            ));
        }
    }
}

/// Returns the likely mistake in a pattern that matches nothing. One such as `**/.env` is meant for later files too.
fn hint_if_unmatched(text: &str) -> Option<&'static str> {
    if text.starts_with('!') {
        Some("a pattern cannot be negated")
    } else if text.starts_with(['~', '$']) && (text.contains('/') || text == "~") {
        Some("it names no path in the volume")
    } else if text.trim() != text || text.contains(['"', '\'']) {
        Some("white space and quotes are part of a name")
    } else if text.contains([',', ' ']) && !text.contains('{') {
        Some("give the flag once for each pattern")
    } else if text.starts_with('/') || text.trim_end_matches('/').contains('/') && !text.starts_with("**") {
        Some("check its path, unless that is yet to be created")
    } else {
        None
    }
}
