//! What a run gets of a git repository that lies outside its project.

use std::path::{Path, PathBuf};

use nexus_client::notice::shell_word;
use nexus_sandbox::FileCopy;
use rustix::fs::FileType;

use super::additions::{Additions, in_place};
use super::paths::Given;
use crate::creation::Creation;
use crate::machine::Machine;
use crate::policy::Policy;
use crate::rules::covers;
use crate::site::Site;

/// The longest file that is taken to hold a path.
const MAX_LINK_BYTES: u64 = 8192;

#[derive(Default)]
pub struct Repository {
    /// Counts as given with `--read`.
    pub read: Option<PathBuf>,
    /// Counts as given with `--write`.
    pub write: Option<PathBuf>,
    pub additions: Additions,
    pub warning: Option<String>,
}

/// Looks at the run's first directory. Under a preset, a linked worktree gets what a commit needs.
pub fn plan(given: &Given, policy: &Policy, site: &Site, machine: &Machine) -> Repository {
    let warning = |text: String| Repository { warning: Some(text), ..Repository::default() };
    let given = machine.all_canonical(given.write.iter().chain(&given.read));
    let is_given = |path: &Path| given.iter().any(|dir| path.starts_with(dir));
    let Some(dir) = given.first() else { return Repository::default() };
    if site.remote().is_some() || !dir.starts_with(site.top()) {
        return Repository::default();
    }
    let Some(worktree) = Worktree::at(dir, machine).filter(|worktree| !is_given(&worktree.common)) else {
        return match dir.ancestors().find(|dir| machine.exists(&dir.join(".git"))) {
            Some(top) if policy.preset.is_some() && !is_given(top) => warning(format!(
                "git may not work, because its repository is outside the project: --project {} has it",
                shell_word(top)
            )),
            _ => Repository::default(),
        };
    };
    let common = &worktree.common;
    if policy.preset.is_none() {
        warning(format!("this is a linked worktree, where git needs --write {}, or a preset", shell_word(common)))
    } else if policy.rules.branch.is_some() {
        let text = format!("git cannot commit on a branch of a linked worktree: {} is read-only", common.display());
        Repository { read: Some(worktree.common), ..warning(text) }
    } else if common.starts_with(site.top()) {
        Repository { write: Some(worktree.common), ..Repository::default() }
    } else {
        let text = format!(
            "this is a linked worktree: commits go to {}, where they are not logged or undone, and git cannot delete or pack refs",
            common.display()
        );
        Repository { additions: worktree.for_commits(machine), ..warning(text) }
    }
}

/// Returns what `patterns` match among the dotfiles of the repository around a project: in the directories from its top
/// down to the project, and at the top of a linked worktree's main one. The command could read those.
pub fn secrets_around(project: &Path, patterns: &[String], machine: &Machine) -> Vec<PathBuf> {
    let depth = project.ancestors().position(|dir| machine.exists(&dir.join(".git"))).unwrap_or(0);
    let worktree = Worktree::at(project, machine);
    let main = worktree.as_ref().and_then(|worktree| worktree.common.parent());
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

/// The directories of a linked worktree in its repository.
struct Worktree {
    own: PathBuf,
    common: PathBuf,
}

impl Worktree {
    fn at(dir: &Path, machine: &Machine) -> Option<Worktree> {
        let own = follow(dir, ".git", machine)?;
        let common = follow(&own, "commondir", machine)?;
        // An earlier command may have written the link, so the repository must link back.
        let links_back = follow(&own, "gitdir", machine)? == dir.join(".git");
        (links_back && own.parent()? == common.join("worktrees")).then_some(Worktree { own, common })
    }

    fn for_commits(&self, machine: &Machine) -> Additions {
        let mut additions = Additions { read_if_present: vec![self.common.clone()], ..Additions::default() };
        for dir in [self.common.join("objects"), self.common.join("refs"), self.common.join("logs"), self.own.clone()] {
            if machine.is_dir(&dir) {
                additions.binds.push(in_place(dir));
            }
        }
        // These decide which configuration the owner's git reads, so read-only copies cover them.
        for path in ["commondir", "gitdir", "config.worktree"].map(|name| self.own.join(name)) {
            additions.creations.push(Creation::file(path.clone()).exclusive().optional());
            additions.copies.push(FileCopy { content: machine.host.read(&path).unwrap_or_default(), path });
        }
        additions
    }
}

/// Returns the canonical path that one of git's files in `dir` holds.
fn follow(dir: &Path, name: &str, machine: &Machine) -> Option<PathBuf> {
    let path = dir.join(name);
    let stat = machine.host.stat(&path)?;
    if stat.kind != FileType::RegularFile || stat.size_bytes > MAX_LINK_BYTES {
        return None;
    }
    let text = String::from_utf8(machine.host.read(&path)?).ok()?;
    machine.canonical(&dir.join(text.trim_start_matches("gitdir: ").trim_end()))
}
