//! Derives the read-only rules of `--protect-git` for what a repository keeps outside its git directory: included
//! configuration, `core.hooksPath`, the programs that settings name, and the targets of linked hooks.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nexus_kernel::model::FileKind;
use nexus_kernel::util::text::printable;

use super::Note;
use super::files::{Files, Resolved};
use super::git_config::{MAX_INCLUDE_DEPTH, Named, Role, named_paths};
use crate::agents::Rule;
use crate::api::RuleRole;
use crate::error::{Result, refused};
use crate::host::join;
use crate::namespaces::escape;
use nexus_git_syntax::Pointer;

const MAX_CONFIG_BYTES: u64 = 1 << 20;
/// The most entries of a hooks directory that are checked for links. Git knows fewer than 30 hooks.
const MAX_HOOKS: usize = 1024;
/// Beyond this many configuration files in one repository, or rules in all, the scope is refused.
const MAX_CONFIG_FILES: usize = 256;
const MAX_RULES: usize = 8192;
/// The most paths that are looked up for one repository: the words of its settings, and its hooks.
const MAX_LOOKUPS: usize = 16_384;
/// Linux's limit. The time to resolve a path grows with the square of its length.
const MAX_PATH_BYTES: usize = 4096;

/// The rules, and the warnings about what they cannot cover.
#[derive(Default)]
pub(crate) struct Protected {
    pub rules: Vec<Rule>,
    pub notes: Vec<Note>,
}

struct Protector<'a> {
    files: Files<'a>,
    /// The working tree or bare repository.
    top: &'a Path,
    paths: &'a mut BTreeSet<PathBuf>,
    notes: &'a mut Vec<Note>,
    lookups: usize,
    configs_read: usize,
}

/// Protects what these working trees and bare repositories name.
pub(super) fn protect(files: Files<'_>, repositories: &BTreeSet<PathBuf>, role: RuleRole) -> Result<Protected> {
    let mut paths = BTreeSet::new();
    let mut protected = Protected::default();
    for top in repositories {
        Protector { files, top, paths: &mut paths, notes: &mut protected.notes, lookups: 0, configs_read: 0 }
            .repository()?;
    }
    // A rule at each directory on the way keeps the command from replacing that, and follows the owner's renames.
    for path in &paths {
        for dir in path.ancestors() {
            let Some(found) = files.find(dir)?.filter(|found| found.inode.is_dir()) else { continue };
            let pattern = escape(path.strip_prefix(dir).unwrap_or(path));
            let base = Some(files.tree.key(found.node)?);
            protected.rules.push(Rule { base, pattern, hides: false, origin: Some(Rule::OF_GIT.into()), role });
        }
        if protected.rules.len() > MAX_RULES {
            return Err(refused!(LimitExceeded, "--protect-git needs more than {MAX_RULES} rules here")
                .hint("give fewer repositories"));
        }
    }
    for top in repositories {
        protected.rules.extend(other_worktrees(files, top)?);
    }
    Ok(protected)
}

/// Protects what the other working trees of a linked repository have checked out and staged. The command lacks their
/// files, and the owner's next commit there would record its changes.
fn other_worktrees(files: Files<'_>, top: &Path) -> Result<Vec<Rule>> {
    let Some(linked) = files.tree.linked_repository().filter(|linked| linked.tracked_dir == top) else {
        return Ok(Vec::new());
    };
    let own = git_directory(files, top)?.path;
    let Some(own) = own.filter(|own| own.starts_with(&linked.in_view)) else { return Ok(Vec::new()) };
    let mut git_dirs = vec![linked.in_view.clone()];
    let worktrees = linked.in_view.join("worktrees");
    if let Some(found) = files.find(&worktrees)? {
        for (_, entry) in files.entries(found.node, 0, MAX_RULES)? {
            let dir = join(&worktrees, &entry.name);
            if matches!(&*entry.name, b"." | b"..") {
                continue;
            }
            let dot_git = follow_pointer(files, &dir, files.resolve(&dir.join("gitdir"))?, b"gitdir")?;
            if !dot_git.path.is_some_and(|path| path.starts_with(top) && !path.starts_with(&linked.in_view)) {
                git_dirs.push(dir);
            }
        }
    }
    let mut rules = Vec::new();
    for dir in git_dirs.iter().filter(|dir| **dir != own) {
        if let Some(found) = files.find(dir)? {
            let base = Some(files.tree.key(found.node)?);
            rules.push(Rule {
                base,
                pattern: "{HEAD,index}".into(),
                hides: false,
                origin: Some(Rule::OF_GIT.into()),
                role: RuleRole::Firm,
            });
        }
    }
    Ok(rules)
}

/// Returns the git directory of a working tree or bare repository.
pub(super) fn git_directory(files: Files<'_>, top: &Path) -> Result<Resolved> {
    let dot_git = top.join(".git");
    if files.find(&dot_git)?.is_none() {
        return files.resolve(top);
    }
    follow_pointer(files, top, files.resolve(&dot_git)?, b".git")
}

/// If `found` is a file, follows the path that it holds, from `dir`. Git knows the file as `name`.
fn follow_pointer(files: Files<'_>, dir: &Path, found: Resolved, name: &[u8]) -> Result<Resolved> {
    let text = files.read(&found, MAX_CONFIG_BYTES)?;
    let Some(pointer) = text.as_ref().and_then(|text| Pointer::parse(name, text)) else { return Ok(found) };
    check_length(files, dir, pointer.trimmed())?;
    let mut target = files.resolve_from(dir, Path::new(OsStr::from_bytes(pointer.trimmed())))?;
    // Behind a link, the file may be anywhere.
    target.links.extend(found.path.filter(|_| !found.links.is_empty()));
    target.links.extend(found.links);
    Ok(target)
}

fn check_length(files: Files<'_>, dir: &Path, named: &[u8]) -> Result<()> {
    if named.len() > MAX_PATH_BYTES {
        let dir = files.mounts.text(dir);
        return Err(refused!(
            LimitExceeded,
            "the repository at {dir} names a path of more than {MAX_PATH_BYTES} bytes"
        ));
    }
    Ok(())
}

impl Protector<'_> {
    fn repository(&mut self) -> Result<()> {
        let found = git_directory(self.files, self.top)?;
        let Some(own) = self.keep_links(found, "the git directory") else { return Ok(()) };
        let pointer = self.files.resolve(&own.join("commondir"))?;
        let common = if pointer.file.is_some() {
            let found = follow_pointer(self.files, &own, pointer, b"commondir")?;
            let Some(common) = self.keep_links(found, "the common git directory") else { return Ok(()) };
            common
        } else {
            own.clone()
        };
        let before = self.paths.len();
        self.config(&common, Path::new("config"), 0)?;
        self.config(&own, Path::new("config.worktree"), 0)?;
        self.hooks(&common, Path::new("hooks"), false)?;
        // If the repository moved, its relative paths would name other files.
        if self.paths.len() > before {
            self.paths.insert(common.join("config"));
        }
        Ok(())
    }

    fn count_lookups(&mut self, count: usize) -> Result<()> {
        self.lookups += count;
        if self.lookups > MAX_LOOKUPS {
            let top = self.files.mounts.text(self.top);
            return Err(refused!(
                LimitExceeded,
                "--protect-git: the configuration of {top} names more than {MAX_LOOKUPS} paths"
            ));
        }
        Ok(())
    }

    /// Protects the links on the way, and returns the path. Warns if that is outside the volume.
    fn keep_links(&mut self, found: Resolved, what: &str) -> Option<PathBuf> {
        self.paths.extend(found.links);
        if found.path.is_none() {
            let top = self.files.mounts.text(self.top);
            let text =
                format!("--protect-git does not cover {what} of {top}, nor what that names: it is outside the volume");
            self.notes.push(Note { about: self.top.to_owned(), text });
        }
        found.path
    }

    /// Protects a configuration file and what it names. At depth 0 it is in the git directory.
    fn config(&mut self, dir: &Path, named: &Path, depth: usize) -> Result<()> {
        self.configs_read += 1;
        if self.configs_read > MAX_CONFIG_FILES {
            let top = self.files.mounts.text(self.top);
            return Err(refused!(
                LimitExceeded,
                "--protect-git: the configuration of {top} has more than {MAX_CONFIG_FILES} includes"
            ));
        }
        let found = self.files.resolve_from(dir, named)?;
        let text = self.files.read(&found, MAX_CONFIG_BYTES)?.unwrap_or_default();
        let is_elsewhere = depth > 0 || !found.links.is_empty();
        let path = self.keep_links(found, &format!("the configuration file {}", printable(named)));
        self.paths.extend(path.filter(|_| is_elsewhere));
        for Named { role, path } in named_paths(&text) {
            self.count_lookups(1)?;
            // A word of a command line may be no path at all, such as a token.
            if role == Role::Argument && path.as_os_str().len() > MAX_PATH_BYTES {
                continue;
            }
            check_length(self.files, self.top, path.as_os_str().as_bytes())?;
            match role {
                // Git starts beside the name that it has opened, also if that is a link.
                Role::Include if depth < MAX_INCLUDE_DEPTH => {
                    self.config(dir, &named.with_file_name(path), depth + 1)?
                }
                Role::Include => {}
                Role::Hooks if path == Path::new("/dev/null") => {}
                Role::Hooks => self.hooks(self.top, &path, true)?,
                Role::Program | Role::Argument => {
                    let found = self.files.resolve_from(self.top, &path)?;
                    if role == Role::Program || found.file.is_some_and(|file| file.inode.kind == FileKind::Regular) {
                        self.paths.extend(found.links.into_iter().chain(found.path));
                    }
                }
            }
        }
        Ok(())
    }

    /// Protects a directory of hooks, and the targets of the links in it.
    fn hooks(&mut self, dir: &Path, named: &Path, is_configured: bool) -> Result<()> {
        let found = self.files.resolve_from(dir, named)?;
        let is_elsewhere = is_configured || !found.links.is_empty();
        let file = found.file.filter(|file| file.inode.is_dir());
        let Some(path) = self.keep_links(found, &format!("the hooks directory {}", printable(named))) else {
            return Ok(());
        };
        let entries = file.map(|dir| self.files.entries(dir.node, 0, MAX_HOOKS)).transpose()?.unwrap_or_default();
        self.count_lookups(entries.len())?;
        for (_, entry) in entries.iter().filter(|(_, entry)| entry.kind == FileKind::Symlink) {
            let found = self.files.resolve(&join(&path, &entry.name))?;
            let target = self.keep_links(found, &format!("the hook {}", printable(OsStr::from_bytes(&entry.name))));
            self.paths.extend(target);
        }
        self.paths.extend(is_elsewhere.then_some(path));
        Ok(())
    }
}
