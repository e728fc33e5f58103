//! [`GitLink`]: where the `.git` file of a linked worktree or a submodule leads.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nexus_git_syntax::{Pointer, config_value};
use rustix::fs::FileType;

use crate::machine::Machine;

/// The longest of git's files that is read.
const MAX_FILE_BYTES: u64 = 1 << 20;
/// The most worktrees and hooks that are looked at.
const MAX_ENTRIES: usize = 256;

/// The git directories of a working tree, by their canonical paths. For a submodule, both are the same.
pub(crate) struct GitLink {
    /// Has its `HEAD` and index.
    pub own: PathBuf,
    /// Has the objects, the branches and the configuration.
    pub common: PathBuf,
}

impl GitLink {
    /// An earlier command may have written anything in `dir`, so a repository outside it must link back.
    pub(super) fn at(dir: &Path, machine: &Machine) -> Option<GitLink> {
        let own = follow(dir, ".git", machine)?;
        let common = follow(&own, "commondir", machine).unwrap_or_else(|| own.clone());
        let link = GitLink { own, common };
        let links_back = if link.is_worktree() {
            link.own.parent()? == link.common.join("worktrees")
                && follow(&link.own, "gitdir", machine)? == dir.join(".git")
        } else {
            machine.canonical(&link.own.join(link.core_setting("worktree", machine)?))? == dir
        };
        let is_repository = machine.exists(&link.common.join("HEAD")) && machine.is_dir(&link.common.join("objects"));
        (links_back && is_repository && !link.own.starts_with(dir)).then_some(link)
    }

    pub(super) fn is_worktree(&self) -> bool {
        self.own != self.common
    }

    /// What users call the working tree.
    pub(super) fn noun(&self) -> &'static str {
        if self.is_worktree() { "linked worktree" } else { "submodule" }
    }

    /// The main worktree or the superproject. For a bare repository, the directory around that.
    pub(super) fn main(&self) -> Option<&Path> {
        self.common.ancestors().find(|dir| dir.ends_with(".git")).unwrap_or(&self.common).parent()
    }

    /// The canonical paths of the hooks that git runs in the working tree `dir`.
    pub(super) fn hooks(&self, dir: &Path, machine: &Machine) -> Vec<PathBuf> {
        let configured = self.core_setting("hooksPath", machine).map(|path| dir.join(path));
        let entries = machine.host.list(&configured.unwrap_or_else(|| self.common.join("hooks")), MAX_ENTRIES);
        machine.all_canonical(entries.iter().map(|entry| &entry.path))
    }

    /// The configuration files, in ascending precedence.
    pub(super) fn settings(&self) -> [PathBuf; 2] {
        [self.common.join("config"), self.own.join("config.worktree")]
    }

    /// Reads a path from the section `core`.
    fn core_setting(&self, key: &str, machine: &Machine) -> Option<PathBuf> {
        let value = self.settings().iter().rev().find_map(|file| config_value(&read(file, machine)?, "core", key))?;
        Some(OsStr::from_bytes(value.strip_prefix(b":(optional)").unwrap_or(&value)).into())
    }
}

/// Returns the `.git` files of a repository's linked worktrees.
pub(super) fn worktree_files(common: &Path, machine: &Machine) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in machine.host.list(&common.join("worktrees"), MAX_ENTRIES) {
        if let Some(file) = follow(&entry.path, "gitdir", machine)
            && let Some(dir) = file.parent()
            && GitLink::at(dir, machine).is_some_and(|link| link.is_worktree() && link.own == entry.path)
        {
            files.push(file);
        }
    }
    files
}

/// Returns the path that one of git's files in `dir` holds.
pub(super) fn named_path(dir: &Path, name: &str, machine: &Machine) -> Option<PathBuf> {
    let text = read(&dir.join(name), machine)?;
    Some(dir.join(OsStr::from_bytes(Pointer::parse(name.as_bytes(), &text)?.exact()?)))
}

fn follow(dir: &Path, name: &str, machine: &Machine) -> Option<PathBuf> {
    machine.canonical(&named_path(dir, name, machine)?)
}

fn read(path: &Path, machine: &Machine) -> Option<Vec<u8>> {
    let stat = machine.host.stat(path)?;
    if stat.kind != FileType::RegularFile || stat.size_bytes > MAX_FILE_BYTES {
        return None;
    }
    machine.host.read(path)
}
