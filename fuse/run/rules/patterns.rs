//! The patterns of `--hide`, `--read-only` and `--protect-git`, for all commands that take them: prepares them, and
//! has the daemon check them.

use std::path::{Component, Path, PathBuf};

use nexus::config::input;
use nexus_client::find::{self, Volume};
use nexus_client::notice::warn;
use nexus_control::calls;
use nexus_errors::{CodedResult, error};
use nexus_services::api::{RightsSpec, Scope};
use nexus_services::{escape_pattern, user_git_paths};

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
        self.0.iter().for_each(|line| warn(&format!("warning: {line}")));
    }
}

/// Expands `~`, `~USER` and `$HOME` at the start of a pattern. A name such as `~*` is left alone.
pub fn expand_home(pattern: &str) -> Option<String> {
    let (first, rest) = pattern.split_at(pattern.find('/').unwrap_or(pattern.len()));
    let is_home = matches!(first, "~" | "$HOME" | "${HOME}") || first.starts_with('~') && !rest.is_empty();
    let home = is_home.then(|| input::path(Path::new(first)).ok()).flatten().filter(|home| home.is_absolute())?;
    Some(format!("{}{rest}", home.to_str()?))
}

/// Returns the read-only patterns that `--protect-git` stands for. The daemon reads the configuration of repositories,
/// but that of the user is known only here. Of the absolute paths that this names, those beneath `writable` count.
pub fn git_patterns(writable: &[PathBuf]) -> CodedResult<Vec<String>> {
    let writable: Vec<_> = writable.iter().filter_map(|path| path.canonicalize().ok()).collect();
    let mut patterns = vec![Scope::PROTECT_GIT.to_owned()];
    for path in user_git_paths() {
        if path.is_absolute() {
            let real = [path.canonicalize().ok(), find::resolve_parents(&path)].into_iter().flatten();
            let reachable = real.filter(|real| writable.iter().any(|dir| real.starts_with(dir)));
            // Outside the volume, only what exists can be made read-only.
            patterns.extend(reachable.filter_map(|real| match find::around(&real) {
                Some(_) => Some(escape_pattern(&real)),
                None => real.to_str().filter(|_| real.exists()).map(str::to_owned),
            }));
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

/// Puts the patterns of a command that has only paths in the volume into `scope`. `dir` is where it writes by default.
pub fn add_patterns(scope: &mut Scope, protect_git: bool, dir: Option<&Path>) -> CodedResult<()> {
    for pattern in scope.hide.iter_mut().chain(&mut scope.read_only) {
        // Otherwise it stays as it is, and the daemon's check says that it matches nothing.
        let path = expand_home(pattern).and_then(|expanded| find::resolve_parents(Path::new(&expanded)));
        if let Some(path) = path.as_deref().filter(|path| find::around(path).is_some()).and_then(Path::to_str) {
            *pattern = path.to_owned();
        }
    }
    if protect_git {
        let writable: Vec<_> = scope.write.iter().map(|path| path.0.clone()).chain(dir.map(Path::to_owned)).collect();
        scope.read_only.extend(git_patterns(&writable)?);
    }
    Ok(())
}

/// Asks the daemon what will not apply as it seems to be meant. Fails only if the daemon is too old for the rules: any
/// other mistake is for the request that uses them to report.
pub fn check(volume: &Volume, rights: &RightsSpec, on_branch: bool) -> CodedResult<Warnings> {
    let has_patterns = !(rights.scope.hide.is_empty() && rights.scope.read_only.is_empty());
    Ok(Warnings(match volume.call(calls::check_rules(rights.clone(), on_branch)) {
        Ok(warnings) => warnings,
        Err(_) if on_branch && !has_patterns => Vec::new(),
        Err(error) if !find::is_unknown_request(&error) => vec![format!("cannot check the rules: {error}")],
        Err(_) if rights.scope.protects_git() => return Err(find::needs_newer_daemon("--protect-git")),
        Err(_) if has_patterns => {
            vec![
                find::needs_newer_daemon("checking patterns, hiding copies and following renamed directories")
                    .to_string(),
            ]
        }
        Err(_) => Vec::new(),
    }))
}
