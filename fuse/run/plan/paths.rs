//! Finds the volume of a run, and sorts the paths of its rules into those of the volume and those of the host.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use nexus::config::{Environment, input};
use nexus_client::find::{self, Volume};
use nexus_client::lookup;
use nexus_errors::{CodedError, CodedResult, ErrorCode, OrCode, error};
use nexus_mount::mounting::Entry;
use nexus_sandbox::{Resolved, Sandbox};
use nexus_services::api::{RawPath, Scope};
use nexus_services::escape_pattern;

use crate::rules::{Rules, expand_home, git_patterns};

const PACKAGE_DIRS: [&str; 2] = ["node_modules", "site-packages"];

/// The volume and the mount that the view replaces: that of the first path in a volume, else the one called `name`,
/// else that of the current directory, else the only one.
pub fn volume(rules: &Rules, name: Option<&Path>) -> CodedResult<(Volume, Entry)> {
    let paths = rules.write.iter().chain(&rules.read).map(|path| path.canonicalize().unwrap_or_else(|_| path.clone()));
    // Where the choice is obvious, it is not announced: standard error belongs to the command.
    let defaults = std::env::current_dir().into_iter().chain(only_mount_point()?).filter(|_| name.is_none());
    let candidates: Vec<_> = paths.chain(defaults).collect();
    let volume = lookup::by_paths(name, candidates.iter().map(PathBuf::as_path))?;
    let mut mounts = find::with_bind_mounts()?.into_iter().filter_map(|mounted| mounted.mount);
    match volume.mount.clone().or_else(|| mounts.find(|entry| find::is_mount_of(&volume, entry))) {
        Some(entry) => Ok((volume, entry)),
        None => Err(error!(NotMounted, "{} is not mounted", volume.name()).hint("mount it first")),
    }
}

fn only_mount_point() -> CodedResult<Option<PathBuf>> {
    let only = <[Volume; 1]>::try_from(find::mounted()?).ok();
    Ok(only.and_then(|[volume]| volume.mount).map(|mount| mount.target))
}

/// Adds the host's paths to `sandbox`, and returns the rules for the volume at `mount_point`. If that `is_remote`, it
/// exists only in the sandbox.
pub fn divide(rules: &Rules, mount_point: &Path, is_remote: bool, sandbox: &mut Sandbox) -> CodedResult<Scope> {
    let mut scope = Scope::default();
    for (paths, in_volume, on_host) in
        [(&rules.read, &mut scope.read, &mut sandbox.read), (&rules.write, &mut scope.write, &mut sandbox.write)]
    {
        for typed in paths {
            if is_remote && typed.starts_with(mount_point) {
                in_volume.push(RawPath(crate::site::remote::inner_path(typed)?));
                continue;
            }
            match resolve(typed, mount_point)? {
                path if is_remote && path.starts_with(mount_point) => {
                    return Err(error!(InvalidInput, "the server's files would cover {}", path.display())
                        .hint("show them elsewhere with --at"));
                }
                path if path.starts_with(mount_point) => {
                    // For the links on the way.
                    sandbox.read_if_present.extend(std::path::absolute(typed).ok().filter(|typed| *typed != path));
                    in_volume.push(RawPath(path));
                }
                // As typed, so that the sandbox has the links on the way too.
                _ => on_host.push(std::path::absolute(typed).map_err(|error| inaccessible(typed, error))?),
            }
        }
    }
    for pattern in &rules.hide {
        match classify(pattern, mount_point)? {
            Pattern::Volume(pattern) => scope.hide.push(pattern),
            Pattern::Host(path) => sandbox.hide.push(path),
        }
    }
    let of_git = if rules.protect_git { git_patterns(&rules.write)? } else { Vec::new() };
    for pattern in rules.read_only.iter().chain(&of_git) {
        match classify(pattern, mount_point)? {
            Pattern::Volume(pattern) => scope.read_only.push(pattern),
            Pattern::Host(path) => make_read_only(&resolve(&path, mount_point)?, sandbox),
        }
    }
    Ok(scope)
}

/// Whether a pattern matches an absolute path, or a directory above it. It is for advice: the daemon decides access.
pub fn covers(pattern: &str, path: &Path) -> bool {
    let pattern = pattern.trim_end_matches("/**").trim_end_matches('/');
    let pattern = if pattern.starts_with('/') { pattern.to_owned() } else { format!("**/{pattern}") };
    let glob = globset::GlobBuilder::new(&pattern).literal_separator(true).build().map(|glob| glob.compile_matcher());
    glob.is_ok_and(|glob| path.ancestors().any(|part| glob.is_match(part)))
}

/// Keeps patterns from matching the path to a project: `src/**` does not mean all of `~/src/app`.
pub fn keep_within(project: &Path, scope: &mut Scope) {
    let project_text = project.to_string_lossy();
    // Most patterns have a word that the path lacks, and need not be compiled.
    let may_match = |pattern: &str| {
        let mut words = pattern.split('/').filter(|word| !word.contains(['*', '?', '[', ']', '{', '}', ',', '\\']));
        words.all(|word| project_text.contains(word))
    };
    let is_general = |entry: &&mut String| Scope::is_pattern(entry) && !entry.starts_with('/');
    for pattern in scope.hide.iter_mut().chain(&mut scope.read_only).filter(is_general) {
        if may_match(pattern) && covers(pattern, project) {
            *pattern = format!("{}/**/{}", escape_pattern(project), pattern.trim_start_matches("**/"));
        }
    }
}

/// Makes those of the scope's patterns that are among `patterns` spare installed packages. Many of these have files with
/// the names of secrets or of an agent's settings, and could not be installed otherwise.
pub fn spare_packages(project: &Path, patterns: &[String], scope: &mut Scope) {
    if project.iter().any(|name| PACKAGE_DIRS.iter().any(|dir| name == *dir)) {
        return;
    }
    for pattern in scope.hide.iter_mut().chain(&mut scope.read_only).filter(|pattern| patterns.contains(pattern)) {
        if let Some(rest) = pattern.strip_prefix("**/") {
            *pattern = format!("**!{}/{rest}", PACKAGE_DIRS.join("!"));
        }
    }
}

/// Takes write access to a canonical host path away, without showing anything more.
fn make_read_only(path: &Path, sandbox: &mut Sandbox) {
    let canonical = |path: &PathBuf| path.canonicalize().unwrap_or_else(|_| path.clone());
    if sandbox.write.iter().any(|writable| path.starts_with(canonical(writable))) {
        sandbox.read.push(path.to_owned());
    }
    sandbox.read.extend(sandbox.write.extract_if(.., |writable| canonical(writable).starts_with(path)));
}

fn inaccessible(path: &Path, error: std::io::Error) -> CodedError {
    CodedError::from(error).context(format!("cannot access {}", path.display()))
}

/// The canonical path. An earlier command may have planted links in the volume, so none may lead to the host.
fn resolve(typed: &Path, mount_point: &Path) -> CodedResult<PathBuf> {
    let Resolved { path, links } = nexus_sandbox::resolve(typed).map_err(|error| inaccessible(typed, error))?;
    match links.iter().find(|(link, _)| link.starts_with(mount_point)) {
        Some((link, _)) if !path.starts_with(mount_point) => {
            Err(error!(InvalidInput, "the link {} leads out of the volume", link.display())
                .hint(format!("name {} itself if the command should have it", path.display())))
        }
        _ => Ok(path),
    }
}

/// An argument of `--hide` or `--read-only`.
pub enum Pattern {
    Volume(String),
    Host(PathBuf),
}

/// Tells whether a pattern is for the volume at `mount_point`, or is a path of the host.
pub fn classify(pattern: &str, mount_point: &Path) -> CodedResult<Pattern> {
    let expanded = expand_home(pattern);
    if !pattern.starts_with('/') && !pattern.starts_with("~/") && expanded.is_none() {
        return Ok(Pattern::Volume(pattern.to_owned()));
    }
    let typed = input::path(Path::new(expanded.as_deref().unwrap_or(pattern))).or_code(ErrorCode::InvalidInput)?;
    let resolved = typed.ancestors().find_map(|dir| Some((dir.canonicalize().ok()?, typed.strip_prefix(dir).ok()?)));
    let (existing, rest) = resolved.ok_or_else(|| error!(NotFound, "cannot access {pattern}"))?;
    let path: PathBuf = existing.components().chain(rest.components()).collect();
    match (typed.starts_with(mount_point), path.starts_with(mount_point), path.to_str()) {
        // It is the name that is meant, also if that is a link today.
        (true, ..) => Ok(Pattern::Volume(typed.display().to_string())),
        (_, true, Some(path)) => Ok(Pattern::Volume(path.to_owned())),
        (_, false, _) if rest.as_os_str().is_empty() => Ok(Pattern::Host(typed)),
        _ => Err(error!(InvalidInput, "{pattern} is outside the volume at {}", mount_point.display())
            .hint("name a path that exists, without wildcards")),
    }
}

/// The data directories, with their control sockets, and the configuration of all volumes that can be found from here.
pub fn private_to_nexus() -> CodedResult<Vec<PathBuf>> {
    let mut paths: Vec<_> = find::with_bind_mounts()?.into_iter().filter_map(|volume| volume.data).collect();
    let named = ["NEXUS_SOCKET", "NEXUS_TOKEN_FILE"].into_iter().filter_map(std::env::var_os);
    let named = named.map(PathBuf::from).chain(nexus_client::connect::server_flags().token_file.clone());
    paths.extend(named.filter_map(|path| std::path::absolute(path).ok()));
    paths.push(nexus_mount::remote::ROOT_SOCKETS.into());
    if let Ok(cache) = nexus_mount::remote::default_cache_dir() {
        // A mount may start to use it while the command runs, and a sandbox hides only what exists.
        if rustix::process::geteuid().is_root() {
            let _ = std::fs::DirBuilder::new().mode(0o700).create(&cache);
        }
        paths.push(cache);
    }
    for root in [true, false] {
        let environment = Environment { root, ..Environment::of_process() };
        paths.extend(environment.volumes());
        paths.extend(environment.config_file().as_deref().and_then(Path::parent).map(Path::to_owned));
    }
    Ok(paths)
}
