//! Chooses where a run works, and finds what in its project will not work as it does outside.

pub mod remote;

use std::collections::VecDeque;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use nexus_client::find::{self, Volume, private};
use nexus_client::notice::shell_word;
use nexus_control::calls;
use nexus_errors::{CodedError, CodedResult, Context, ErrorCode, error};
use nexus_kernel::util::text::read_small;
use nexus_mount::mounting::table;
use nexus_sandbox::{Bind, FileCopy, Sandbox};
use nexus_services::api::Scope;

use crate::plan::paths;
use crate::rules::Rules;
use crate::site::remote::Remote;

/// The directories that a sandbox needs as they are, or replaces.
const SYSTEM_DIRS: [&str; 14] = [
    "/", "/bin", "/boot", "/etc", "/home", "/lib", "/opt", "/run", "/sbin", "/tmp", "/usr", "/usr/bin", "/usr/lib",
    "/var",
];
const KERNEL_DIRS: [&str; 3] = ["/dev", "/proc", "/sys"];
/// The most entries that are examined, so that a large project starts as fast as a small one.
const MAX_EXAMINED: usize = 2000;
const NOT_EXAMINED: [&str; 5] = [".git", "node_modules", "target", ".venv", "__pycache__"];
/// The most special files that are named.
const MAX_NAMED: usize = 5;

/// What a run's view replaces.
pub struct Site {
    pub volume: Volume,
    /// The volume's mount point, or the tracked directory.
    pub top: PathBuf,
    /// The source for the sandbox's mount table.
    pub source: String,
    pub is_tracked: bool,
    /// The canonical project directory, if the run has one.
    pub project: Option<PathBuf>,
    /// Set if the files are those of a server. `top` and `project` then exist only in the sandbox.
    pub remote: Option<Remote>,
}

impl Site {
    /// The files of the server that the flags name, which the command sees at `top`. `options` are those of `-o`.
    pub fn on_server(rules: &mut Rules, top: &Path, options: &str) -> CodedResult<Site> {
        let top = remote::inner_path(top)?;
        if SYSTEM_DIRS.iter().any(|dir| top == Path::new(dir)) || KERNEL_DIRS.iter().any(|dir| top.starts_with(dir)) {
            return Err(error!(InvalidInput, "the sandbox needs {} as it is", top.display()).hint("give another --at"));
        }
        let remote = Remote::new(rules, options)?;
        let has_paths = rules.write.iter().chain(&rules.read).any(|path| path.starts_with(&top));
        let project = match &rules.project {
            Some(typed) if typed.starts_with(&top) => Some(remote::inner_path(typed)?),
            None if has_paths || rules.agent.is_some() => None,
            None if remote.is_workspace => Some(top.clone()),
            _ => {
                return Err(error!(InvalidInput, "the command sees the server's files below {}", top.display())
                    .hint(format!("name a directory there, as in --project {}", shell_word(top.join("app")))));
            }
        };
        if let Some(project) = project.clone().filter(|project| !rules.read.contains(project)) {
            rules.write.insert(0, project);
        }
        let volume = Volume::OF_SERVER;
        Ok(Site { source: volume.name(), volume, top, is_tracked: false, project, remote: Some(remote) })
    }

    /// Whether the command works in a server's branch or snapshot, and is no numbered run.
    pub fn is_workspace(&self) -> bool {
        self.remote.as_ref().is_some_and(|remote| remote.is_workspace)
    }

    /// Adds the project, if there is one, to the paths of `rules`. `mount` is the value of `--mount`.
    pub fn choose(rules: &mut Rules, mount: Option<&Path>, has_preset: bool) -> CodedResult<Site> {
        let in_volume = |path: &&PathBuf| path.canonicalize().is_ok_and(|path| is_in_own_volume(&path));
        let path_in_volume = rules.write.iter().chain(&rules.read).find(in_volume).cloned();
        let is_implied = mount.is_none()
            && path_in_volume.is_none()
            && (has_preset || rules.branch.is_some() && !has_registered_paths(rules));
        let typed = rules.project.clone().or_else(|| is_implied.then(current_dir_as_typed));
        let canonical =
            |typed: &PathBuf| typed.canonicalize().with_context(|| format!("cannot access {}", typed.display()));
        let project = typed.as_ref().map(canonical).transpose()?;
        if let Some((typed, project)) = typed.zip(project.clone()) {
            if !project.is_dir() {
                return Err(error!(InvalidInput, "the project {} is not a directory", project.display()));
            }
            if !rules.read.iter().any(|path| path.canonicalize().is_ok_and(|path| path == project)) {
                rules.write.insert(0, typed);
            }
        }
        match project {
            Some(project) if !is_in_own_volume(&project) => {
                check_trackable(&project)?;
                if let Some(other) = path_in_volume.as_deref().or(mount) {
                    let other = other.display();
                    return Err(error!(
                        InvalidInput,
                        "a run has a tracked directory or a volume, and {other} names a volume"
                    ));
                }
                let volume = private::volume()?;
                Ok(Site {
                    volume,
                    top: project.clone(),
                    source: "nexus".to_owned(),
                    is_tracked: true,
                    project: Some(project),
                    remote: None,
                })
            }
            project => {
                let (volume, entry) = paths::volume(rules, mount).map_err(suggest_project)?;
                Ok(Site { volume, top: entry.target, source: entry.source, is_tracked: false, project, remote: None })
            }
        }
    }
}

fn suggest_project(error: CodedError) -> CodedError {
    match error.code() == ErrorCode::NotMounted && find::mounted().is_ok_and(|all| all.is_empty()) {
        true => {
            error.reword(|error| format!("{error}. For a directory of the host, give --project DIR or --preset NAME"))
        }
        false => error,
    }
}

/// The current directory by the shell's path to it, which may have symbolic links that scripts rely on.
fn current_dir_as_typed() -> PathBuf {
    let is_current = |path: &PathBuf| path.is_absolute() && path.canonicalize().ok() == std::env::current_dir().ok();
    std::env::var_os("PWD").map(PathBuf::from).filter(is_current).unwrap_or_else(|| ".".into())
}

/// Whether a canonical path is in a volume where this user may start runs. Another's is like any file system.
fn is_in_own_volume(path: &Path) -> bool {
    find::around(path).is_some_and(|volume| match volume.call(calls::private_paths()) {
        Err(error) => error.code() != ErrorCode::PermissionDenied,
        Ok(_) => true,
    })
}

fn has_registered_paths(rules: &Rules) -> bool {
    let scope = || registered_scope(&paths::volume(rules, None).ok()?.0, rules.agent.as_deref()?);
    scope().is_some_and(|scope| !scope.write.is_empty())
}

fn check_trackable(project: &Path) -> CodedResult<()> {
    let canonical = |path: PathBuf| path.canonicalize().ok().or_else(|| find::resolve_parents(&path)).unwrap_or(path);
    let mut of_nexus = paths::private_to_nexus()?.into_iter().map(canonical);
    let reason = if SYSTEM_DIRS.iter().any(|dir| canonical(dir.into()) == project) {
        "it is a directory of the system".to_owned()
    } else if KERNEL_DIRS.iter().any(|dir| project.starts_with(dir))
        && !project.parent().is_some_and(|dir| dir.starts_with("/dev/shm"))
    {
        "it holds no ordinary files".to_owned()
    } else if std::env::home_dir().is_some_and(|home| canonical(home).starts_with(project)) {
        "it has your home directory, with your keys and the files that your shell runs".to_owned()
    } else if let Some(path) = of_nexus.find(|path| path.starts_with(project) || project.starts_with(path)) {
        format!("Nexus keeps its own files in {}", path.display())
    } else {
        return Ok(());
    };
    Err(error!(InvalidInput, "cannot track {}: {reason}", project.display())
        .hint("change to a project's directory, or name one with --project"))
}

/// Adds the paths of `--plain`, and returns the warnings about them.
pub fn add_plain(site: &Site, rules: &Rules, sandbox: &mut Sandbox) -> CodedResult<Vec<String>> {
    let mut warnings = Vec::new();
    for typed in &rules.plain {
        let path = typed.canonicalize().with_context(|| format!("cannot access {}", typed.display()))?;
        if !site.is_tracked || !path.starts_with(&site.top) || path == site.top {
            return Err(error!(
                InvalidInput,
                "--plain takes a path below a tracked directory, and {} is none",
                path.display()
            )
            .hint("--write gives a path outside"));
        }
        let branch = if rules.branch.is_some() { ", not even the branch" } else { "" };
        warnings.push(format!("no pattern, log or undo applies in {}{branch}", path.display()));
        sandbox.binds.push(Bind { source: path.clone(), target: path });
    }
    Ok(warnings)
}

/// Finds the git repository of the run's first directory if that lies outside it. Under a preset, a linked worktree gets
/// what a commit needs there. Returns the warnings.
pub fn add_repository(site: &Site, rules: &mut Rules, has_preset: bool, sandbox: &mut Sandbox) -> Vec<String> {
    let given: Vec<_> = rules.write.iter().chain(&rules.read).filter_map(|path| path.canonicalize().ok()).collect();
    let is_given = |path: &Path| given.iter().any(|dir| path.starts_with(dir));
    let Some(dir) = given.first().filter(|dir| dir.starts_with(&site.top) && site.remote.is_none()) else {
        return Vec::new();
    };
    let Some(Worktree { own, common }) = Worktree::at(dir).filter(|worktree| !is_given(&worktree.common)) else {
        let top = dir.ancestors().find(|dir| dir.join(".git").exists()).filter(|top| has_preset && !is_given(top));
        let warning = |top| {
            format!(
                "git may not work, because its repository is outside the project: --project {} has it",
                shell_word(top)
            )
        };
        return top.map(warning).into_iter().collect();
    };
    if !has_preset {
        return vec![format!(
            "this is a linked worktree, where git needs --write {}, or a preset",
            shell_word(&common)
        )];
    }
    if rules.branch.is_some() {
        rules.read.push(common.clone());
        return vec![format!("git cannot commit on a branch of a linked worktree: {} is read-only", common.display())];
    }
    if common.starts_with(&site.top) {
        rules.write.push(common);
        return Vec::new();
    }
    sandbox.read_if_present.push(common.clone());
    let writable = ["objects", "refs", "logs"].map(|name| common.join(name)).into_iter().chain([own.clone()]);
    sandbox.binds.extend(writable.filter(|path| path.is_dir()).map(|path| Bind { source: path.clone(), target: path }));
    // These decide which configuration the owner's git reads. Only a file that exists can be made read-only.
    let _ = std::fs::File::create_new(own.join("config.worktree"));
    let fixed = ["commondir", "gitdir", "config.worktree"].map(|name| own.join(name));
    sandbox
        .copies
        .extend(fixed.into_iter().filter_map(|path| Some(FileCopy { content: std::fs::read(&path).ok()?, path })));
    vec![format!(
        "this is a linked worktree: commits go to {}, where they are not logged or undone, and git cannot delete or pack refs",
        common.display()
    )]
}

/// Returns what `patterns` match among the dotfiles of the repository around a project: in the directories from its top
/// down to the project, and at the top of a linked worktree's main one. The command could read those.
pub fn secrets_around(project: &Path, patterns: &[String]) -> Vec<PathBuf> {
    let depth = project.ancestors().position(|dir| dir.join(".git").exists()).unwrap_or(0);
    let main = Worktree::at(project).and_then(|worktree| Some(worktree.common.parent()?.to_owned()));
    let dirs = project.ancestors().skip(1).take(depth).chain(main.as_deref());
    let entries = dirs.filter_map(|dir| dir.read_dir().ok()).flatten().flatten();
    let dotfiles =
        entries.filter(|entry| entry.file_name().as_encoded_bytes().starts_with(b".")).map(|entry| entry.path());
    dotfiles
        .filter(|path| !project.starts_with(path) && patterns.iter().any(|pattern| paths::covers(pattern, path)))
        .collect()
}

/// The directories of a linked worktree in its repository.
struct Worktree {
    own: PathBuf,
    common: PathBuf,
}

impl Worktree {
    /// An earlier command may have written the link, so the repository must link back.
    fn at(dir: &Path) -> Option<Worktree> {
        let follow = |base: &Path, name: &str| {
            let text = read_small(&base.join(name)).ok()?;
            base.join(text.trim_start_matches("gitdir: ").trim_end()).canonicalize().ok()
        };
        let own = follow(dir, ".git").filter(|own| follow(own, "gitdir") == Some(dir.join(".git")))?;
        let common = follow(&own, "commondir").filter(|common| own.parent() == Some(&common.join("worktrees")))?;
        Some(Worktree { own, common })
    }
}

/// The warnings about what the run cannot change or use in its own directories.
pub fn warnings(site: &Site, scope: &Scope, sandbox: &Sandbox) -> Vec<String> {
    let mut lines = Vec::new();
    for dir in
        scope.write.iter().map(|path| &path.0).filter(|_| site.remote.is_none() && rustix::process::geteuid().is_root())
    {
        if let Some(owner) = dir.metadata().ok().filter(|it| it.uid() != 0 && it.mode() & 0o022 == 0).map(|it| it.uid())
        {
            lines.push(format!(
                "{} belongs to user {owner}, and root's command has no right to change it: start `run` as that user",
                dir.display()
            ));
        }
    }
    if !site.is_tracked {
        return lines;
    }
    let is_plain = |path: &Path| sandbox.binds.iter().any(|bind| path.starts_with(&bind.target));
    let mount_points: Vec<_> = table::mounts().unwrap_or_default().into_iter().map(|entry| entry.target).collect();
    let inside =
        mount_points.iter().filter(|path| path.starts_with(&site.top) && **path != site.top && !is_plain(path));
    lines.extend(inside.take(MAX_NAMED).map(|path| {
        format!(
            "{} is a mount point, which the command cannot enter: --plain {} allows it",
            path.display(),
            shell_word(path)
        )
    }));
    let special = special_files(&site.top, &mount_points).into_iter().filter(|file| !is_plain(&file.path));
    lines.extend(special.take(MAX_NAMED).map(|SpecialFile { path, kind }| {
        // A database has several files, and a server may replace its socket.
        let plain = path.parent().filter(|dir| *dir != site.top).unwrap_or(&path);
        format!(
            "{} is {kind}, which the command cannot share with programs outside: --plain {} allows it",
            path.display(),
            shell_word(plain)
        )
    }));
    lines
}

struct SpecialFile {
    path: PathBuf,
    kind: &'static str,
}

/// Searches the top levels of a project.
fn special_files(top: &Path, mount_points: &[PathBuf]) -> Vec<SpecialFile> {
    let mut found = Vec::new();
    let mut dirs = VecDeque::from([top.to_owned()]);
    let mut budget = MAX_EXAMINED;
    while let Some(dir) = dirs.pop_front().filter(|_| budget > 0) {
        for entry in dir.read_dir().into_iter().flatten().flatten().take(budget) {
            budget -= 1;
            let Ok(file_type) = entry.file_type() else { continue };
            let path = entry.path();
            if file_type.is_dir()
                && !NOT_EXAMINED.iter().any(|name| path.ends_with(name))
                && !mount_points.contains(&path)
            {
                dirs.push_back(path);
            } else if file_type.is_socket() || file_type.is_fifo() {
                found.push(SpecialFile { path, kind: "a socket or named pipe" });
            } else if file_type.is_file() && path.as_os_str().as_encoded_bytes().ends_with(b"-shm") {
                found.push(SpecialFile { path, kind: "the shared memory of an open SQLite database" });
            }
        }
    }
    found
}

/// The scope that the agent has from `agent add`, if any.
pub fn registered_scope(volume: &Volume, agent: &str) -> Option<Scope> {
    volume.call(calls::list_agents(Some(agent.to_owned()))).ok()?.into_iter().next()?.scope
}
