//! The patterns of `--hide`, `--read-only` and `--protect-git`, for all commands that take them: prepares them, and
//! has the daemon check them.

use std::path::{Component, Path, PathBuf};

use nexus_client::find::{self, Volume};
use nexus_client::notice::warn;
use nexus_control::calls;
use nexus_errors::{CodedResult, error};
use nexus_services::api::{RightsSpec, Scope};
use nexus_services::escape_pattern;

use crate::machine::Machine;

/// The help of `--protect-git`.
pub const PROTECT_GIT_HELP: &str =
    "In git repositories, allow only what a commit needs: no change to hooks or configuration, and no new repository";

/// What is to be said about rules once they have been accepted.
#[must_use]
#[derive(Default)]
pub struct Warnings(pub Vec<String>);

impl Warnings {
    /// Prints them on standard error.
    pub fn print(&self) {
        for line in &self.0 {
            warn(&format!("warning: {line}"));
        }
    }
}

/// Returns the read-only patterns that `--protect-git` adds. The daemon reads the configuration of repositories,
/// but that of the user is known only here. Of the absolute paths that this names, those beneath `writable` count.
pub(crate) fn git_patterns(writable: &[PathBuf], machine: &Machine) -> CodedResult<Vec<String>> {
    let writable = machine.all_canonical(writable);
    let mut patterns = Vec::new();
    for path in machine.host.git_paths() {
        if path.is_absolute() {
            // If it is a link, both that and its target must stay.
            let link = machine.resolve_parents(&path).map(|resolved| resolved.path);
            for real in [machine.canonical(&path), link].into_iter().flatten() {
                if !writable.iter().any(|dir| real.starts_with(dir)) {
                    continue;
                }
                if machine.host.is_in_volume(&real) {
                    patterns.push(escape_pattern(&real));
                } else if machine.exists(&real) {
                    // Outside the volume, only what exists can be made read-only.
                    patterns.extend(real.to_str().map(str::to_owned));
                }
            }
        } else if path.components().any(|part| part == Component::ParentDir) {
            return Err(error!(
                Unsupported,
                "--protect-git cannot cover {}, which your git configuration names above each working tree",
                path.display()
            )
            .hint("make that path absolute"));
        } else if !path.starts_with(".git") {
            patterns.push(format!("**/{}", escape_pattern(&path)));
        }
    }
    patterns.dedup();
    Ok(patterns)
}

/// Completes the patterns of a command that has only paths in the volume. `dir` is where it writes by default.
pub fn add_patterns(scope: &mut Scope, dir: Option<&Path>) -> CodedResult<()> {
    let machine = Machine::of_process();
    for pattern in scope.hide.iter_mut().chain(&mut scope.read_only) {
        // Otherwise it stays as it is, and the daemon's check says that it matches nothing.
        let path = machine.expand_pattern(pattern).and_then(|expanded| find::resolve_parents(Path::new(&expanded)));
        if let Some(path) = path.as_deref().filter(|path| find::around(path).is_some()).and_then(Path::to_str) {
            *pattern = path.to_owned();
        }
    }
    if scope.protects_git {
        let writable: Vec<_> = scope.write.iter().map(|path| path.0.clone()).chain(dir.map(Path::to_owned)).collect();
        scope.read_only.extend(git_patterns(&writable, &machine)?);
    }
    Ok(())
}

/// Asks the daemon what will not apply as it seems to be meant. Any other mistake is for the request that uses the rules
/// to report.
pub fn check(volume: &Volume, rights: &RightsSpec, on_branch: bool) -> Warnings {
    let has_patterns = rights.scope.protects_git || !rights.scope.hide.is_empty() || !rights.scope.read_only.is_empty();
    Warnings(match volume.call(calls::check_rules(rights.clone(), on_branch)) {
        Ok(warnings) => warnings,
        Err(_) if on_branch && !has_patterns => Vec::new(),
        Err(error) => vec![format!("cannot check the rules: {error}")],
    })
}

/// Whether a pattern matches an absolute path, or a directory above it. It is for advice: the daemon decides access.
pub(crate) fn covers(pattern: &str, path: &Path) -> bool {
    let pattern = pattern.trim_end_matches("/**").trim_end_matches('/');
    let pattern = if pattern.starts_with('/') { pattern.to_owned() } else { format!("**/{pattern}") };
    let glob = globset::GlobBuilder::new(&pattern).literal_separator(true).build().map(|glob| glob.compile_matcher());
    glob.is_ok_and(|glob| path.ancestors().any(|part| glob.is_match(part)))
}
