//! Warns about the paths of a run that are outside the volume, where patterns, the log and undo do not apply.

use std::path::{Path, PathBuf};

use nexus_sandbox::Sandbox;
use nexus_services::api::Scope;

use super::paths::{Pattern, classify};
use super::rules::Rules;
use crate::find;

/// The host's directories that the sandbox replaces with empty ones, besides the home directory.
const PRIVATE_DIRS: [&str; 3] = ["/tmp", "/run", "/dev"];

/// Returns the warnings. `scopes` are the run's and the one that its agent was registered with.
pub fn warnings(rules: &Rules, scopes: &[&Scope], sandbox: &Sandbox, mount_point: &Path) -> Vec<String> {
    let on_host = |paths: &[PathBuf]| -> Vec<PathBuf> {
        paths.iter().filter_map(|path| path.canonicalize().ok()).filter(|path| !path.starts_with(mount_point)).collect()
    };
    let hiding = labels("--hide", scopes.iter().flat_map(|scope| &scope.hide));
    let mut all = [hiding.clone(), labels("--read-only", scopes.iter().flat_map(|scope| &scope.read_only))].concat();
    all.extend(rules.branch.as_ref().map(|_| "--branch".to_owned()));
    all.extend(rules.quota.map(|_| "--quota".to_owned()));
    let outside = |path: &Path| format!("{} is outside the volume at {}", path.display(), mount_point.display());

    let mut lines = Vec::new();
    let writable = on_host(&sandbox.write);
    // A device or socket has no changes to undo.
    for path in writable.iter().filter(|path| path.is_dir() || path.is_file()) {
        let mut line = format!("{}: changes there are not logged and cannot be undone", outside(path));
        if !all.is_empty() {
            line += &format!(", and these have no effect there: {}", all.join(", "));
        }
        if mount_point.starts_with(path) {
            line += ". It gives no rights in the volume";
        }
        lines.push(line);
    }
    if !hiding.is_empty() {
        let mut readable = on_host(&sandbox.read);
        // The rest of the machine is readable without being named, and the command starts here if it can.
        let private = on_host(&[sandbox.homes.clone(), PRIVATE_DIRS.map(PathBuf::from).into()].concat());
        let here =
            on_host(&[".".into()]).into_iter().filter(|here| here.parent().is_some() && find::around(here).is_none());
        let is_covered = |here: &PathBuf| private.iter().chain(&readable).any(|dir| here.starts_with(dir));
        let here: Vec<_> = here.filter(|here| !is_covered(here)).collect();
        readable.extend(here);
        for path in readable.iter().filter(|path| path.is_dir() && !writable.iter().any(|dir| path.starts_with(dir))) {
            lines.push(format!(
                "{}: the command can read it, and these have no effect there: {}",
                outside(path),
                hiding.join(", ")
            ));
        }
    }
    for pattern in rules.hide.iter().chain(&rules.read_only) {
        if let Ok(Pattern::Host(path)) = classify(pattern, mount_point)
            && path.canonicalize().is_ok_and(|path| find::around(&path).is_some())
        {
            let mount_point = mount_point.display();
            lines.push(format!(
                "'{pattern}' is on another Nexus mount, and has no effect at {mount_point}: name the file there"
            ));
        }
    }
    lines
}

/// The flags of the patterns that match at every depth. The others say themselves where they apply.
fn labels<'a>(flag: &str, patterns: impl Iterator<Item = &'a String>) -> Vec<String> {
    let label = |pattern: &String| match pattern.as_str() {
        Scope::PROTECT_GIT => "--protect-git".to_owned(),
        _ => format!("{flag} '{pattern}'"),
    };
    patterns.filter(|pattern| !pattern.starts_with('/')).map(label).collect()
}
