//! Warns about the paths of a run that are outside its volume or tracked directory, where patterns, the log and undo do not apply.

use std::path::{Path, PathBuf};

use nexus_client::find;
use nexus_client::notice::shell_word;
use nexus_sandbox::Sandbox;
use nexus_services::api::Scope;

use crate::plan::paths::{Pattern, classify};
use crate::rules::Rules;
use crate::site::Site;

/// The host's directories that the sandbox replaces with empty ones, besides the home directory.
const PRIVATE_DIRS: [&str; 3] = ["/tmp", "/run", "/dev"];

/// The most patterns of a kind that a warning names.
const MAX_LABELS: usize = 4;

/// Returns the warnings. `scopes` are the run's and the one that its agent was registered with.
pub fn warnings(rules: &Rules, scopes: &[&Scope], sandbox: &Sandbox, site: &Site) -> Vec<String> {
    let mount_point = site.top.as_path();
    let on_host = |paths: &[PathBuf]| -> Vec<PathBuf> {
        paths.iter().filter_map(|path| path.canonicalize().ok()).filter(|path| !path.starts_with(mount_point)).collect()
    };
    let hiding = labels("--hide", scopes.iter().flat_map(|scope| &scope.hide));
    let mut all = [hiding.clone(), labels("--read-only", scopes.iter().flat_map(|scope| &scope.read_only))].concat();
    all.extend(rules.branch.as_ref().map(|_| "--branch".to_owned()));
    all.extend(rules.quota.map(|_| "--quota".to_owned()));
    let kind = if site.is_tracked { "tracked directory" } else { "volume at" };
    let outside = |path: &Path| format!("{} is outside the {kind} {}", path.display(), mount_point.display());
    let advice = |path: &Path| match path.is_dir() && !site.is_tracked && !mount_point.starts_with(path) {
        true => format!(". --project {} would track it", shell_word(path)),
        false => String::new(),
    };

    let mut lines = Vec::new();
    let writable = on_host(&sandbox.write);
    // A device or socket has no changes to undo.
    for path in writable.iter().filter(|path| path.is_dir() || path.is_file()) {
        let mut line = format!("{}: changes there are not logged and cannot be undone", outside(path));
        if !all.is_empty() {
            line += &format!(", and these have no effect there: {}", all.join(", "));
        }
        if mount_point.starts_with(path) && !site.is_tracked {
            line += ". It gives no rights in the volume";
        }
        lines.push(line + &advice(path));
    }
    if !hiding.is_empty() {
        let mut readable = on_host(&sandbox.read);
        // The rest of the machine is readable without being named, and the command starts here if it can.
        let private = on_host(&[sandbox.homes.clone(), PRIVATE_DIRS.map(PathBuf::from).into()].concat());
        let here =
            on_host(&[".".into()]).into_iter().filter(|here| here.parent().is_some() && find::around(here).is_none());
        let is_covered = |here: &PathBuf| private.iter().chain(&readable).any(|dir| here.starts_with(dir));
        let here: Vec<_> = here.filter(|here| !is_covered(here)).collect();
        readable.extend(here.into_iter().filter(|_| site.project.is_none()));
        for path in readable.iter().filter(|path| path.is_dir() && !writable.iter().any(|dir| path.starts_with(dir))) {
            lines.push(format!(
                "{}: the command can read it, and these have no effect there: {}{}",
                outside(path),
                hiding.join(", "),
                advice(path)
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

/// Warns about the host's Unix sockets in the paths of a sandbox with network rules. All others are hidden.
pub fn of_sockets(sandbox: &Sandbox) -> Vec<String> {
    let given = sandbox.read.iter().chain(&sandbox.write).filter(|_| !sandbox.network.is_empty());
    let dirs: Vec<_> = given.filter_map(|path| path.canonicalize().ok()).filter(|path| path.is_dir()).collect();
    let sockets = if dirs.is_empty() { Vec::new() } else { nexus_sandbox::host_sockets() };
    let reachable = sockets.into_iter().filter(|socket| dirs.iter().any(|dir| socket.starts_with(dir)));
    reachable.map(|socket| format!("the network rules do not apply to the socket {}", socket.display())).collect()
}

/// The flags of the patterns that match at every depth. The others say themselves where they apply.
fn labels<'a>(flag: &str, patterns: impl Iterator<Item = &'a String>) -> Vec<String> {
    let label = |pattern: &String| match pattern.as_str() {
        Scope::PROTECT_GIT => "--protect-git".to_owned(),
        _ => format!("{flag} '{pattern}'"),
    };
    let is_general =
        |entry: &&String| !entry.starts_with('/') && (Scope::is_pattern(entry) || *entry == Scope::PROTECT_GIT);
    let mut labels: Vec<_> = patterns.filter(is_general).map(label).collect();
    if labels.len() > MAX_LABELS {
        labels.splice(MAX_LABELS.., ["...".to_owned()]);
    }
    labels
}
