//! Chooses the site of `run --server`, and translates its paths.

use std::path::{Component, Path, PathBuf};

use nexus_client::connect::server_flags;
use nexus_client::find::Volume;
use nexus_client::notice::shell_word;
use nexus_control::{HoldReport, HoldStep, RawPath, WorkspaceOrigin, calls};
use nexus_errors::{CodedResult, error};
use nexus_kernel::util::text::printable;
use nexus_mount::mounting::MountOptions;
use nexus_mount::remote::RemoteOptions;
use nexus_remote::{ConnectOptions, Endpoint, Workspace};
use nexus_services::api::Scope;
use nexus_services::escape_pattern;

use super::{KERNEL_DIRS, Project, SYSTEM_DIRS, Site};
use crate::policy::Options;
use crate::remote_paths::DEFAULT_TOP;
use crate::rules::Rules;

/// The files of a server.
pub struct Remote {
    /// Its addresses, separated by commas.
    pub servers: String,
    pub endpoint: Endpoint,
    pub options: ConnectOptions,
    /// Where the command sees the files.
    pub top: PathBuf,
    pub project: Option<Project>,
    /// The project, or without one the first path that the command is given.
    pub(crate) directory: PathBuf,
    /// Set for a branch or snapshot.
    pub(crate) origin: Option<WorkspaceOrigin>,
}

impl Remote {
    /// The directory at `top`, from the root of the server's volume.
    fn top_on_server(&self) -> &Path {
        self.origin.as_ref().map_or(Path::new("/"), |origin| &origin.directory.0)
    }

    /// The project's path from the root of the server's volume.
    pub(crate) fn project_on_server(&self) -> PathBuf {
        self.top_on_server().iter().chain(self.directory.strip_prefix(&self.top).unwrap_or(Path::new(""))).collect()
    }

    /// Where the command sees a path from the root of the server's volume, if it is below `top`.
    pub(crate) fn seen(&self, path: &Path) -> Option<PathBuf> {
        Some(self.top.iter().chain(path.strip_prefix(self.top_on_server()).ok()?).collect())
    }

    /// Asks about the changes that a run in a branch or snapshot holds.
    pub(crate) fn hold(&self, step: HoldStep) -> CodedResult<HoldReport> {
        Volume::OF_SERVER.call(match self.options.workspace.clone() {
            Some(Workspace::Branch(name)) => calls::hold(Some(name), None, step),
            Some(Workspace::Snapshot(name)) => calls::hold(None, Some(name), step),
            None => calls::hold(None, None, step),
        })
    }
}

fn find_origin(workspace: Option<&Workspace>) -> CodedResult<WorkspaceOrigin> {
    Volume::OF_SERVER.call(match workspace {
        Some(Workspace::Branch(name)) => calls::find_workspace(Some(name.clone()), None),
        Some(Workspace::Snapshot(name)) => calls::find_workspace(None, Some(name.clone())),
        None => calls::find_workspace(None, None),
    })
}

pub(super) fn choose(rules: &Rules, options: &Options) -> CodedResult<Site> {
    let top = inner_path(options.at.as_deref().unwrap_or(DEFAULT_TOP.as_ref()))?;
    if SYSTEM_DIRS.iter().any(|dir| top == Path::new(dir)) || KERNEL_DIRS.iter().any(|dir| top.starts_with(dir)) {
        return Err(error!(InvalidInput, "the sandbox needs {} as it is", top.display()).hint("give another --at"));
    }
    let directory = options.remote_directory(rules);
    let given = mount_options(&options.mount_options.join(","), rules)?;
    let endpoint = server_flags().endpoint()?;
    let has_branch_token =
        matches!(&endpoint, Endpoint::Servers { token, .. } if nexus_services::is_branch_token(token));
    let is_workspace = has_branch_token || given.workspace.is_some();
    let options = given.to_connect()?;
    check_flags(rules, is_workspace)?;
    if options.delegate && !is_workspace {
        return Err(error!(InvalidInput, "only a branch can be delegated").hint("give --branch, or a branch's token"));
    }
    let project = project(rules, &top, is_workspace)?.map(|path| Project { typed: path.clone(), path });
    let mut origin = is_workspace.then(|| find_origin(options.workspace.as_ref())).transpose()?;
    if rules.own_home {
        let Some(WorkspaceOrigin { project_id, branch_id: Some(branch_id), .. }) = &mut origin else {
            return Err(error!(InvalidInput, "--own-home needs a branch").hint("give --branch, or a branch's token"));
        };
        // The branch then counts as a project.
        *project_id = format!("{project_id} {branch_id}");
    }
    let remote =
        Remote { servers: server_flags().server.join(","), endpoint, options, top, project, directory, origin };
    Ok(if is_workspace { Site::Workspace(remote) } else { Site::Server(remote) })
}

/// Parses the value of `-o`, and adds what other flags say.
fn mount_options(list: &str, rules: &Rules) -> CodedResult<RemoteOptions> {
    let mut given = RemoteOptions::parse(list, false)?;
    let read_only = matches!(given.workspace, Some(Workspace::Snapshot(_))).then_some(true);
    let has_server = !given.servers.is_empty() || given.token_file.is_some() || given.tls_ca.is_some();
    if has_server || given.mount != (MountOptions { read_only, ..MountOptions::default() }) {
        return Err(error!(InvalidInput, "`run` takes no such mount option")
            .hint("-o takes delegate, cache, cache_dir=, cache_size=, snapshot= and server_timeout="));
    }
    if let Some(name) = &rules.branch {
        if given.workspace.is_some() {
            return Err(error!(InvalidInput, "--branch and -o both name a branch or snapshot"));
        }
        given.workspace = Some(Workspace::Branch(name.clone()));
    }
    given.token_file = nexus_control::Token::file();
    Ok(given)
}

fn check_flags(rules: &Rules, is_workspace: bool) -> CodedResult<()> {
    for (flag, is_given) in [("--context", rules.context.is_some()), ("--plain", !rules.plain.is_empty())] {
        if is_given {
            return Err(error!(Unsupported, "{flag} does not work with --server"));
        }
    }
    for (flag, is_given) in [("--agent", rules.agent.is_some()), ("--for", rules.owner.is_some())] {
        if is_given && is_workspace {
            return Err(error!(InvalidInput, "in a branch or snapshot of a server, the token says who the command is")
                .hint(format!("leave out {flag}")));
        }
    }
    Ok(())
}

fn project(rules: &Rules, top: &Path, is_workspace: bool) -> CodedResult<Option<PathBuf>> {
    let has_paths = rules.write.iter().chain(&rules.read).any(|path| path.starts_with(top));
    match &rules.project {
        Some(typed) if typed.starts_with(top) => Ok(Some(inner_path(typed)?)),
        None if has_paths || rules.agent.is_some() => Ok(None),
        None if is_workspace => Ok(Some(top.to_owned())),
        _ => Err(error!(InvalidInput, "the command sees the server's files below {}", top.display())
            .hint(format!("name a directory there, as in --project {}", shell_word(top.join("app"))))),
    }
}

/// Checks the value of `--at`, or a path below it, which does not exist on this machine.
pub(crate) fn inner_path(typed: &Path) -> CodedResult<PathBuf> {
    if !typed.is_absolute() || typed.components().any(|part| part == Component::ParentDir) {
        return Err(error!(InvalidInput, "{} must be an absolute path without \"..\"", printable(typed)));
    }
    Ok(typed.components().collect())
}

/// Turns the paths that the command sees below `top` into those of the server.
pub(crate) fn for_server(mut scope: Scope, top: &Path) -> Scope {
    let of_secrets = scope.holding.masked.iter_mut().chain(&mut scope.holding.unliftable);
    for RawPath(path) in scope.read.iter_mut().chain(&mut scope.write).chain(of_secrets) {
        *path = Path::new("/").iter().chain(path.strip_prefix(top).unwrap_or(path)).collect();
    }
    let prefixes = [escape_pattern(top), top.to_string_lossy().into_owned()];
    let from_top = |pattern: &str| match prefixes.iter().find_map(|prefix| pattern.strip_prefix(prefix)) {
        Some("") => "/".to_owned(),
        Some(rest) if rest.starts_with('/') => rest.to_owned(),
        _ => pattern.to_owned(),
    };
    for pattern in scope.hide.iter_mut().chain(&mut scope.read_only) {
        *pattern = from_top(pattern);
    }
    scope.holding.roles = scope.holding.roles.iter().map(|(pattern, role)| (from_top(pattern), *role)).collect();
    scope
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn the_server_gets_paths_from_its_own_top() {
        let scope = |write: &[&str], hide: &[&str]| Scope {
            write: write.iter().map(|path| RawPath(path.into())).collect(),
            hide: hide.iter().map(ToString::to_string).collect(),
            ..Scope::default()
        };
        let seen = scope(&["/work", "/work/app"], &["/work/app/*.key", "**/.env", "work/x"]);
        assert_eq!(for_server(seen, "/work".as_ref()), scope(&["/", "/app"], &["/app/*.key", "**/.env", "work/x"]));
    }
}
