//! Sorts the paths and patterns of a run into those of its view and those of the host.

use std::path::{Path, PathBuf};

use nexus_errors::{CodedResult, error};
use nexus_sandbox::Resolved;
use nexus_services::api::{RawPath, Scope};
use nexus_services::escape_pattern;

use crate::machine::Machine;
use crate::rules::{Rules, covers, git_patterns};
use crate::site::{Site, remote};

const PACKAGE_DIRS: [&str; 2] = ["node_modules", "site-packages"];

/// The paths that a command is given, as the user has typed them.
pub(crate) struct Given {
    pub read: Vec<PathBuf>,
    pub write: Vec<PathBuf>,
}

impl Given {
    /// The paths of the rules, and the project. That is writable, unless `--read` names it.
    pub(super) fn new(rules: &Rules, site: &Site, machine: &Machine) -> Given {
        let mut given = Given { read: rules.read.clone(), write: rules.write.clone() };
        let readable = if site.remote().is_some() { rules.read.clone() } else { machine.all_canonical(&rules.read) };
        if let Some(project) = site.project()
            && !readable.contains(&project.path)
        {
            // The daemon lists a run under its first path.
            given.write.insert(0, project.typed.clone());
        }
        given
    }
}

/// The rules that the daemon applies, and those that the sandbox does.
pub(crate) struct Divided {
    pub scope: Scope,
    pub host: HostPaths,
}

/// Absolute paths that keep their links, so that the sandbox has those too.
#[derive(Default)]
pub(crate) struct HostPaths {
    pub read: Vec<PathBuf>,
    pub write: Vec<PathBuf>,
    pub hide: Vec<PathBuf>,
    /// Paths that lead into the view through links.
    pub links: Vec<PathBuf>,
}

pub(super) fn divide(given: &Given, rules: &Rules, site: &Site, machine: &Machine) -> CodedResult<Divided> {
    let top = site.top();
    let mut scope = Scope { protects_git: rules.protect_git, ..Scope::default() };
    let mut host = HostPaths::default();
    for (paths, in_view, on_host) in
        [(&given.read, &mut scope.read, &mut host.read), (&given.write, &mut scope.write, &mut host.write)]
    {
        for typed in paths {
            if site.remote().is_some() && typed.starts_with(top) {
                in_view.push(RawPath(remote::inner_path(typed)?));
                continue;
            }
            let path = resolve(typed, top, machine)?;
            let typed = machine.absolute(typed)?;
            if !path.starts_with(top) {
                on_host.push(typed);
                continue;
            }
            if site.remote().is_some() {
                return Err(error!(InvalidInput, "the server's files would cover {}", path.display())
                    .hint("show them elsewhere with --at"));
            }
            if typed != path {
                host.links.push(typed);
            }
            in_view.push(RawPath(path));
        }
    }
    for pattern in &rules.hide {
        match classify(pattern, top, machine)? {
            Pattern::View(pattern) => scope.hide.push(pattern),
            Pattern::Host(path) => host.hide.push(path),
        }
    }
    // These come last, because on the host they take away from the writable paths.
    let of_git = if rules.protect_git { git_patterns(&given.write, machine)? } else { Vec::new() };
    for pattern in rules.read_only.iter().chain(&of_git) {
        match classify(pattern, top, machine)? {
            Pattern::View(pattern) => scope.read_only.push(pattern),
            Pattern::Host(path) => host.make_read_only(&resolve(&path, top, machine)?, machine),
        }
    }
    Ok(Divided { scope, host })
}

impl HostPaths {
    /// Takes write access to a canonical path away, without showing anything more.
    fn make_read_only(&mut self, path: &Path, machine: &Machine) {
        if self.write.iter().any(|writable| path.starts_with(machine.canonical_or_same(writable))) {
            self.read.push(path.to_owned());
        }
        self.read.extend(self.write.extract_if(.., |writable| machine.canonical_or_same(writable).starts_with(path)));
    }
}

/// The canonical path. An earlier command may have planted links in the view at `top`, so none may lead to the host.
fn resolve(typed: &Path, top: &Path, machine: &Machine) -> CodedResult<PathBuf> {
    let Resolved { path, links } = machine.resolve(typed)?;
    if !path.starts_with(top)
        && let Some((link, _)) = links.iter().find(|(link, _)| link.starts_with(top))
    {
        return Err(error!(InvalidInput, "the link {} leads out of the volume", link.display())
            .hint(format!("name {} itself if the command should have it", path.display())));
    }
    Ok(path)
}

/// An argument of `--hide` or `--read-only`.
pub(crate) enum Pattern {
    View(String),
    Host(PathBuf),
}

/// Tells whether a pattern is for the view at `top`, or is a path of the host.
pub(super) fn classify(pattern: &str, top: &Path, machine: &Machine) -> CodedResult<Pattern> {
    let expanded = machine.expand_pattern(pattern);
    if !pattern.starts_with('/') && !pattern.starts_with("~/") && expanded.is_none() {
        return Ok(Pattern::View(pattern.to_owned()));
    }
    let typed = machine.host.expand(Path::new(expanded.as_deref().unwrap_or(pattern)))?;
    if typed.starts_with(top) {
        // It is the name that is meant, also if that is a link today.
        return Ok(Pattern::View(typed.display().to_string()));
    }
    let resolved = typed.ancestors().find_map(|dir| Some((machine.canonical(dir)?, typed.strip_prefix(dir).ok()?)));
    let (existing, missing) = resolved.ok_or_else(|| error!(NotFound, "cannot access {pattern}"))?;
    let path: PathBuf = existing.components().chain(missing.components()).collect();
    match path.to_str() {
        Some(text) if path.starts_with(top) => Ok(Pattern::View(text.to_owned())),
        _ if !path.starts_with(top) && missing.as_os_str().is_empty() => Ok(Pattern::Host(typed)),
        _ => Err(error!(InvalidInput, "{pattern} is outside the volume at {}", top.display())
            .hint("name a path that exists, without wildcards")),
    }
}

/// Rewrites the patterns that would match more than is meant. `of_preset` are those that the user has not asked for.
pub(super) fn narrow(mut scope: Scope, site: &Site, of_preset: &[String]) -> Scope {
    let is_in_package = site.project_or_top().iter().any(|name| PACKAGE_DIRS.iter().any(|dir| name == *dir));
    for pattern in scope.hide.iter_mut().chain(&mut scope.read_only) {
        if let Some(project) = site.project()
            && matches_way_to(pattern, &project.path)
        {
            // `src/**` does not mean all of `~/src/app`.
            *pattern = format!("{}/**/{}", escape_pattern(&project.path), pattern.trim_start_matches("**/"));
        } else if let Some(rest) = pattern.strip_prefix("**/")
            && of_preset.contains(pattern)
            && !is_in_package
        {
            // Many packages have files with the names of secrets or of an agent's settings, and could not be installed.
            *pattern = format!("**!{}/{rest}", PACKAGE_DIRS.join("!"));
        }
    }
    scope
}

/// Whether a pattern for any depth matches a directory or one above it.
fn matches_way_to(pattern: &str, dir: &Path) -> bool {
    if pattern.starts_with('/') {
        return false;
    }
    // Most patterns have a word that the path lacks, and need not be compiled.
    let text = dir.to_string_lossy();
    let mut words = pattern.split('/').filter(|word| !word.contains(['*', '?', '[', ']', '{', '}', ',', '\\']));
    words.all(|word| text.contains(word)) && covers(pattern, dir)
}
