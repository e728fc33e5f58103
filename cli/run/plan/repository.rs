//! What a run gets of a git repository that lies outside its project.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nexus_client::notice::shell_word;
use nexus_errors::CodedResult;
use nexus_hostfs::LINKED_GIT_DIR;
use nexus_kernel::util::text::printable;
use nexus_sandbox::{Bind, FileCopy, Sandbox};
use nexus_services::api::Scope;
use nexus_services::escape_pattern;
use nexus_services::secrets::credentials::without_credentials;

use super::Inputs;
use super::additions::{Additions, in_place};
use super::git_link::{GitLink, named_path, worktree_files};
use super::paths::{Given, Pattern, classify};
use crate::creation::Creation;
use crate::machine::Machine;
use crate::rules::covers;
use crate::saved::how_to_save;

#[derive(Default)]
pub(crate) struct Repository {
    /// Counts as given with `--read`.
    pub read: Option<PathBuf>,
    /// Counts as given with `--write`.
    pub write: Option<PathBuf>,
    pub linked: Option<LinkedRepository>,
    pub additions: Additions,
    pub warning: Option<String>,
}

/// A git directory that the daemon serves as a part of the tracked directory.
pub(crate) struct LinkedRepository {
    /// Its canonical path on the host.
    path: PathBuf,
    in_view: PathBuf,
    /// The patterns for the view that stand for the user's paths in it.
    hide: Vec<String>,
    read_only: Vec<String>,
}

impl LinkedRepository {
    pub(super) fn add_to(&self, scope: &mut Scope, sandbox: &mut Sandbox) {
        scope.hide.extend(self.hide.iter().cloned());
        scope.read_only.extend(self.read_only.iter().cloned());
        sandbox.part_of_fuse = Some(Bind { source: self.in_view.clone(), target: self.path.clone() });
    }

    /// The pattern for what a canonical path of the host covers of it.
    fn pattern(&self, path: &Path) -> Option<String> {
        if self.path.starts_with(path) {
            return Some(escape_pattern(&self.in_view));
        }
        Some(escape_pattern(&self.in_view.join(path.strip_prefix(&self.path).ok()?)))
    }
}

fn warning(text: String) -> Repository {
    Repository { warning: Some(text), ..Repository::default() }
}

/// Looks at the run's first directory. Under a preset, a linked worktree or a submodule gets its repository.
pub(super) fn plan(given: &Given, inputs: &Inputs) -> CodedResult<Repository> {
    let Inputs { policy, site, machine, .. } = inputs;
    let all = machine.all_canonical(given.write.iter().chain(&given.read));
    let is_given = |path: &Path| all.iter().any(|dir| path.starts_with(dir));
    let first = if site.is_tracked() { Some(site.top()) } else { all.first().map(PathBuf::as_path) };
    let Some(dir) = first else { return Ok(Repository::default()) };
    if site.remote().is_some() || !dir.starts_with(site.top()) {
        return Ok(Repository::default());
    }
    let link = GitLink::at(dir, machine);
    let mut repository = match &link {
        Some(link) if !is_given(&link.common) => outside(link, given, inputs)?,
        _ => Repository::default(),
    };
    if policy.preset.is_none() {
        return Ok(repository);
    }
    let shown = &mut repository.additions.read_if_present;
    let common = link.as_ref().map_or_else(|| dir.join(".git"), |link| link.common.clone());
    // `git worktree prune` and `git gc` would delete the index and the log of a worktree whose `.git` they cannot see.
    shown.extend(worktree_files(&common, machine).into_iter().filter(|file| !file.starts_with(site.top())));
    let named = named_path(dir, ".git", machine);
    if let Some(link) = &link {
        // The path may pass symbolic links, which the sandbox then needs too.
        shown.extend(named);
        if repository.linked.is_none() && !common.starts_with(site.top()) && !is_given(&common) {
            repository.additions.copies.extend(settings_without_credentials(link, machine));
        }
        let writable = machine.all_canonical(&given.write);
        let is_writable = |path: &Path| writable.iter().any(|dir| path.starts_with(dir));
        if is_given(&common) && is_writable(dir) && !is_writable(&link.own) {
            let text = format!("git cannot commit, because --read covers {}: give narrower paths", printable(&common));
            repository.warning = Some(text);
        }
        repository.warning = repository.warning.or_else(|| missing_hooks(link, dir, is_given, machine));
    } else if let Some(named) = named {
        if !is_given(&machine.canonical_or_same(&named)) {
            repository.warning = Some(format!(
                "git may not work, because .git names {}, which does not name this project in turn: if that is its \
                 repository, run `git worktree repair`, or set core.worktree",
                printable(&named)
            ));
        }
    } else if let Some(top) = dir.ancestors().find(|dir| machine.exists(&dir.join(".git")))
        && !is_given(top)
    {
        let flag = format!("--project {}", shell_word(top));
        repository.warning = Some(format!(
            "git may not work in a subfolder, and an agent may miss the instructions and manifests above it: {flag} \
             would give it the whole repository. {}",
            how_to_save(dir, &flag)
        ));
    }
    Ok(repository)
}

/// Decides about a repository that the user has not given.
fn outside(link: &GitLink, given: &Given, inputs: &Inputs) -> CodedResult<Repository> {
    let Inputs { policy, site, machine, .. } = inputs;
    let common = &link.common;
    let noun = link.noun();
    if policy.preset.is_none() {
        return Ok(warning(format!("this is a {noun}, where git needs --write {}, or a preset", shell_word(common))));
    }
    if policy.rules.branch.is_some() {
        let text = format!("git cannot commit on a branch of a {noun}: {} is read-only", printable(common));
        return Ok(Repository { read: Some(common.clone()), ..warning(text) });
    }
    if common.starts_with(site.top()) {
        return Ok(Repository { write: Some(common.clone()), ..Repository::default() });
    }
    let is_part = |path: &PathBuf| path.starts_with(common) && !path.starts_with(site.top());
    let cause = if !site.is_tracked() {
        "that is outside the volume"
    } else if machine.all_canonical(&given.write).iter().any(is_part) {
        "--write names a part of it"
    } else {
        return Ok(Repository { linked: Some(linked(common, given, inputs)?), ..Repository::default() });
    };
    if !link.is_worktree() {
        let text = format!("git cannot commit in this {noun}: {} is read-only, because {cause}", printable(common));
        return Ok(Repository { read: Some(common.clone()), ..warning(text) });
    }
    let text = format!(
        "this is a {noun}: git cannot delete or pack refs, and commits are not logged or undone in {}, because {cause}",
        printable(common)
    );
    Ok(Repository { additions: for_commits(link, machine), ..warning(text) })
}

/// The view covers the sandbox's own mounts in the repository, so it takes over the user's rules for it.
fn linked(common: &Path, given: &Given, inputs: &Inputs) -> CodedResult<LinkedRepository> {
    let Inputs { policy, site, machine, .. } = inputs;
    let on_host = |patterns: &[String]| -> CodedResult<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for pattern in patterns {
            if let Pattern::Host(path) = classify(pattern, site.top(), machine)? {
                paths.push(machine.canonical_or_same(&path));
            }
        }
        Ok(paths)
    };
    let in_view = site.top().join(OsStr::from_bytes(LINKED_GIT_DIR));
    let mut linked = LinkedRepository { path: common.to_owned(), in_view, hide: Vec::new(), read_only: Vec::new() };
    let mut read_only = on_host(&policy.rules.read_only)?;
    read_only.extend(machine.all_canonical(&given.read).into_iter().filter(|path| !path.starts_with(site.top())));
    linked.hide = on_host(&policy.rules.hide)?.iter().filter_map(|path| linked.pattern(path)).collect();
    linked.read_only = read_only.iter().filter_map(|path| linked.pattern(path)).collect();
    Ok(linked)
}

/// Git says nothing about a hook that it cannot find, as in a main worktree that is hidden with the home directory.
fn missing_hooks(link: &GitLink, dir: &Path, is_given: impl Fn(&Path) -> bool, machine: &Machine) -> Option<String> {
    let main = link.main()?;
    if !main.starts_with(machine.canonical(machine.home.as_ref()?)?) {
        return None;
    }
    let is_missing = |hook: &PathBuf| hook.starts_with(main) && !hook.starts_with(&link.common) && !is_given(hook);
    let hook = link.hooks(dir, machine).into_iter().find(is_missing)?;
    let needed = hook.parent().filter(|dir| *dir != main).unwrap_or(&hook);
    Some(format!("git skips the hooks that are outside the project: --read {} would show them", shell_word(needed)))
}

/// Returns what `patterns` match among the dotfiles of the repository around a project: in the directories from its top
/// down to the project, and at the top of its main worktree or superproject. The command could read those.
pub(super) fn secrets_around(project: &Path, patterns: &[String], machine: &Machine) -> Vec<PathBuf> {
    let depth = project.ancestors().position(|dir| machine.exists(&dir.join(".git"))).unwrap_or(0);
    let link = GitLink::at(project, machine);
    let main = link.as_ref().and_then(GitLink::main);
    let mut secrets = Vec::new();
    for dir in project.ancestors().skip(1).take(depth).chain(main) {
        for entry in machine.host.list(dir, usize::MAX) {
            let path = entry.path;
            let is_dotfile = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
            if is_dotfile && !project.starts_with(&path) && patterns.iter().any(|pattern| covers(pattern, &path)) {
                secrets.push(path);
            }
        }
    }
    secrets
}

/// Outside the view, only copies can keep the tokens in a repository's configuration from the command.
fn settings_without_credentials(link: &GitLink, machine: &Machine) -> Vec<FileCopy> {
    let mut copies = Vec::new();
    for path in link.settings() {
        let text = machine.host.read(&path).unwrap_or_default();
        if let Some(filtered) = without_credentials("config", &String::from_utf8_lossy(&text)) {
            copies.push(FileCopy { path, content: filtered.into_bytes() });
        }
    }
    copies
}

/// Gives a linked worktree what a commit needs, directly on the host.
fn for_commits(GitLink { own, common }: &GitLink, machine: &Machine) -> Additions {
    let mut additions = Additions { read_if_present: vec![common.clone()], ..Additions::default() };
    for dir in [common.join("objects"), common.join("refs"), common.join("logs"), own.clone()] {
        if machine.is_dir(&dir) {
            additions.binds.push(in_place(dir));
        }
    }
    // These decide which configuration the owner's git reads, so read-only copies cover them.
    for path in ["commondir", "gitdir", "config.worktree"].map(|name| own.join(name)) {
        additions.creations.push(Creation::file(path.clone()).exclusive().optional());
        additions.copies.push(FileCopy { content: machine.host.read(&path).unwrap_or_default(), path });
    }
    additions
}
