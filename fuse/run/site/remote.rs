//! `run --server`: the command's view is that of a server, and this process serves it.

use std::fs::DirBuilder;
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_client::connect::server_flags;
use nexus_client::find::Volume;
use nexus_client::notice::warn;
use nexus_control::{Confinement, RawPath, calls};
use nexus_errors::{CodedResult, Context, error};
use nexus_kernel::util::text::printable;
use nexus_mount::adapter::Ownership;
use nexus_mount::mounting::{self, MountOptions};
use nexus_mount::remote::RemoteOptions;
use nexus_remote::{ConnectOptions, Endpoint, RemoteFs, Workspace};
use nexus_services::api::{Level, Scope};
use nexus_services::escape_pattern;
use nix::sys::signal::SigSet;

use crate::rules::Rules;

/// Where the command sees the files, unless `--at` says otherwise.
pub const DEFAULT_TOP: &str = "/work";
/// How long the threads of a finished request may take to exit.
const THREAD_TIMEOUT: Duration = Duration::from_secs(5);

/// How a run reaches its server.
pub struct Remote {
    endpoint: Endpoint,
    options: ConnectOptions,
    /// Whether the command works in a branch or snapshot, as the token's principal. Otherwise it is a numbered run.
    pub is_workspace: bool,
}

/// The files of a running command.
pub struct ServedFiles {
    fs: Arc<RemoteFs>,
    _session: Box<nexus_fuse_transport::Session>,
}

impl Remote {
    /// `list` has the options of `-o`.
    pub fn new(rules: &Rules, list: &str) -> CodedResult<Remote> {
        let mut given = RemoteOptions::parse(list, false)?;
        let read_only = given.workspace.as_ref().is_some_and(|it| matches!(it, Workspace::Snapshot(_))).then_some(true);
        let has_server = !given.servers.is_empty() || given.token_file.is_some() || given.tls_ca.is_some();
        if has_server || given.mount != (MountOptions { read_only, ..MountOptions::default() }) {
            return Err(error!(InvalidInput, "`run` takes no such mount option")
                .hint("-o takes delegate, cache, cache_dir=, cache_size=, snapshot= and server_timeout="));
        }
        if let Some(name) = &rules.branch
            && given.workspace.replace(Workspace::Branch(name.clone())).is_some()
        {
            return Err(error!(InvalidInput, "--branch and -o both name a branch or snapshot"));
        }
        given.token_file = server_flags().token_file.as_ref().map(std::path::absolute).transpose()?;
        let endpoint = server_flags().endpoint()?;
        let is_bound = matches!(&endpoint, Endpoint::Servers { token, .. } if nexus_services::is_branch_token(token));
        let remote =
            Remote { is_workspace: is_bound || given.workspace.is_some(), endpoint, options: given.to_connect()? };
        remote.check(rules).map(|()| remote)
    }

    fn check(&self, rules: &Rules) -> CodedResult<()> {
        let of_workspace = [("--agent", rules.agent.is_some()), ("--for", rules.owner.is_some())];
        let of_all = [("--context", rules.context.is_some()), ("--plain", !rules.plain.is_empty())];
        if let Some((flag, _)) = of_all.into_iter().find(|(_, is_given)| *is_given) {
            return Err(error!(Unsupported, "{flag} does not work with --server"));
        }
        match of_workspace.into_iter().find(|(_, is_given)| *is_given) {
            Some((flag, _)) if self.is_workspace => {
                Err(error!(InvalidInput, "in a branch or snapshot of a server, the token says who the command is")
                    .hint(format!("leave out {flag}")))
            }
            _ if self.options.delegate && !self.is_workspace => {
                Err(error!(InvalidInput, "only a branch can be delegated").hint("give --branch, or a branch's token"))
            }
            _ => Ok(()),
        }
    }

    /// Returns the directory of the disk cache, which the command must not see. A sandbox hides only what exists.
    pub fn create_cache(&self) -> CodedResult<Option<PathBuf>> {
        let Some(dir) = self.options.cache.as_ref().map(|cache| &cache.dir) else { return Ok(None) };
        let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
        created.with_context(|| format!("cannot create {}", printable(dir))).map(|()| Some(dir.clone()))
    }

    /// Stands for the project where a preset keeps its caches apart. It is no path of this machine.
    pub fn project_key(&self, project: &Path) -> PathBuf {
        let servers = server_flags().server.join(",");
        Path::new("/nonexistent").join(servers).iter().chain(project.iter().skip(1)).collect()
    }

    /// Opens the command's session, and serves it on `device`.
    pub fn serve(&self, confinement: &Confinement, device: OwnedFd) -> CodedResult<ServedFiles> {
        let confinement = serde_json::to_vec(confinement).map_err(std::io::Error::from)?;
        let options = ConnectOptions { confinement, ..self.options.clone() };
        let start = || -> CodedResult<ServedFiles> {
            // The threads that start here must leave the signals to the one that passes them to the command.
            SigSet::all().thread_block().map_err(std::io::Error::from)?;
            let fs = Arc::new(RemoteFs::connect(&self.endpoint, &options)?);
            // The user's id on this machine says nothing about who owns files on the server.
            let uid = Some(rustix::process::geteuid().as_raw());
            let owner = Ownership { uid, gid: Some(rustix::process::getegid().as_raw()) };
            Ok(ServedFiles { _session: mounting::serve_remote_on(device, owner, fs.clone())?, fs })
        };
        let joined = std::thread::scope(|scope| scope.spawn(start).join());
        let served = joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        if let Some(refusal) = served.fs.delegation().filter(|it| !it.is_held).and_then(|it| it.refusal) {
            warn(&format!("the run has no delegation for now, and waits for the server: {refusal}"));
        }
        Ok(served)
    }
}

impl ServedFiles {
    /// Ends the session. Fails unless the server has all the command's changes.
    pub fn finish(&self) -> CodedResult<()> {
        let problem = self.fs.state().problem;
        self.fs.finish().context("some of the command's changes are lost")?;
        problem.map_or(Ok(()), |problem| Err(error!(Unavailable, "the command had lost its files: {problem}")))
    }

    /// The branch or snapshot, as in `branch NAME`.
    pub fn workspace(&self) -> Option<String> {
        self.fs.workspace()
    }
}

/// Adds the caller's name to the default name of an agent, since all users of a server share those names.
pub fn own_agent(volume: &Volume, name: String) -> CodedResult<String> {
    let caller = volume.call(calls::who_am_i())?;
    Ok(if caller.level == Level::Admin { name } else { format!("{name}.{}", caller.principal.replace(':', ".")) })
}

/// Checks the value of `--at`, or a path below it, which does not exist on this machine.
pub fn inner_path(typed: &Path) -> CodedResult<PathBuf> {
    match typed.is_absolute() && !typed.components().any(|part| part == Component::ParentDir) {
        true => Ok(typed.components().collect()),
        false => Err(error!(InvalidInput, "{} must be an absolute path without \"..\"", printable(typed))),
    }
}

/// Turns the paths that the command sees below `top` into those of the server.
pub fn for_server(mut scope: Scope, top: &Path) -> Scope {
    for RawPath(path) in scope.read.iter_mut().chain(&mut scope.write) {
        *path = Path::new("/").iter().chain(path.strip_prefix(top).unwrap_or(path)).collect();
    }
    let prefixes = [escape_pattern(top), top.to_string_lossy().into_owned()];
    for pattern in scope.hide.iter_mut().chain(&mut scope.read_only).filter(|entry| Scope::is_pattern(entry)) {
        match prefixes.iter().find_map(|prefix| pattern.strip_prefix(prefix)) {
            Some("") => "/".clone_into(pattern),
            Some(rest) if rest.starts_with('/') => *pattern = rest.to_owned(),
            _ => {}
        }
    }
    scope
}

/// Waits for the threads of the requests that were sent, since a sandbox can only be started without any.
pub fn await_single_thread() -> CodedResult<()> {
    let deadline = Instant::now() + THREAD_TIMEOUT;
    while std::fs::read_dir("/proc/self/task")?.count() > 1 && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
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
