//! [`Machine`]: all that a plan may know about where it runs. Nothing here changes anything.

mod real;
#[cfg(test)]
pub(crate) mod testing;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use nexus_errors::{CodedResult, Context};
use nexus_sandbox::Resolved;
use rustix::fs::FileType;

/// The questions whose answers cannot be collected in advance. Paths are absolute, except for `expand`.
pub(crate) trait Host {
    /// Follows the links of a path that exists.
    fn resolve(&self, path: &Path) -> io::Result<Resolved>;
    /// Follows links.
    fn stat(&self, path: &Path) -> Option<Stat>;
    fn read(&self, path: &Path) -> Option<Vec<u8>>;
    /// Returns at most `max` entries, and none if the directory cannot be read.
    fn list(&self, dir: &Path, max: usize) -> Vec<Entry>;
    fn may_write(&self, path: &Path) -> bool;
    /// Expands `~`, `~USER` and `$HOME` at the start of a path.
    fn expand(&self, typed: &Path) -> CodedResult<PathBuf>;
    /// Whether a canonical path is on a Nexus mount.
    fn is_in_volume(&self, path: &Path) -> bool;
    /// Whether a directory finds its entries under other spellings.
    fn ignores_case(&self, dir: &Path) -> bool;
    /// The Unix sockets on which programs listen.
    fn sockets(&self) -> Vec<PathBuf>;
    /// The user's git configuration files, and the hooks and programs that they name.
    fn git_paths(&self) -> Vec<PathBuf>;
    /// All settings that the program `git` finds in `dir`, with includes resolved. Later ones take precedence.
    fn git_settings(&self, git: &Path, dir: &Path) -> Option<Vec<GitSetting>>;
}

#[derive(Clone, Copy)]
pub(crate) struct Stat {
    pub kind: FileType,
    pub uid: u32,
    pub mode: u32,
    pub device: u64,
    pub size_bytes: u64,
}

pub(crate) struct Entry {
    pub path: PathBuf,
    /// A link is not followed.
    pub kind: FileType,
}

#[derive(Clone)]
pub(crate) struct GitSetting {
    /// Whether it is the user's, and not the system's or a repository's.
    pub is_global: bool,
    pub file: PathBuf,
    pub key: String,
    pub value: String,
}

pub(crate) struct Machine {
    pub host: Box<dyn Host>,
    pub env: BTreeMap<OsString, OsString>,
    /// Canonical. It is missing if the directory has been removed.
    pub current_dir: Option<PathBuf>,
    pub home: Option<PathBuf>,
    /// The running program.
    pub program: Option<PathBuf>,
    pub is_root: bool,
    pub has_landlock: bool,
    pub mount_points: Vec<PathBuf>,
    /// Directories that count as existing, because the start of the run will create them.
    pub planned_dirs: Vec<PathBuf>,
}

impl Machine {
    /// Makes a path absolute, and follows no link.
    pub(crate) fn absolute(&self, typed: &Path) -> io::Result<PathBuf> {
        match &self.current_dir {
            _ if typed.is_absolute() => Ok(typed.components().collect()),
            Some(dir) if !typed.as_os_str().is_empty() => Ok(dir.join(typed).components().collect()),
            _ => Err(rustix::io::Errno::NOENT.into()),
        }
    }

    /// Follows the links of a path that exists or is planned.
    pub(crate) fn resolve(&self, typed: &Path) -> CodedResult<Resolved> {
        let resolved = self.absolute(typed).and_then(|path| self.host.resolve(&path));
        let resolved = resolved.or_else(|error| self.resolve_planned(typed).ok_or(error));
        resolved.with_context(|| format!("cannot access {}", typed.display()))
    }

    fn resolve_planned(&self, typed: &Path) -> Option<Resolved> {
        if self.planned_dirs.is_empty() {
            return None;
        }
        self.resolve_parents(typed).filter(|found| self.planned_dirs.iter().any(|dir| dir.starts_with(&found.path)))
    }

    /// Follows the links of a path that need not exist, except in its last component.
    pub(crate) fn resolve_parents(&self, typed: &Path) -> Option<Resolved> {
        let path = self.absolute(typed).ok()?;
        for dir in path.ancestors().skip(usize::from(path.file_name().is_some())) {
            let Ok(mut resolved) = self.host.resolve(dir) else { continue };
            for part in path.strip_prefix(dir).ok()?.components() {
                if part == Component::ParentDir {
                    resolved.path.pop();
                } else {
                    resolved.path.push(part);
                }
            }
            return Some(resolved);
        }
        None
    }

    pub(crate) fn canonical(&self, typed: &Path) -> Option<PathBuf> {
        Some(self.resolve(typed).ok()?.path)
    }

    /// The canonical path, or the given one if it does not exist.
    pub(crate) fn canonical_or_same(&self, typed: &Path) -> PathBuf {
        self.canonical(typed).unwrap_or_else(|| typed.to_owned())
    }

    /// The canonical forms of those of `paths` that exist.
    pub(crate) fn all_canonical<'a>(&self, paths: impl IntoIterator<Item = &'a PathBuf>) -> Vec<PathBuf> {
        paths.into_iter().filter_map(|path| self.canonical(path)).collect()
    }

    fn kind(&self, typed: &Path) -> Option<FileType> {
        if let Some(stat) = self.host.stat(&self.absolute(typed).ok()?) {
            return Some(stat.kind);
        }
        self.resolve_planned(typed).and(Some(FileType::Directory))
    }

    pub(crate) fn exists(&self, typed: &Path) -> bool {
        self.kind(typed).is_some()
    }

    pub(crate) fn is_dir(&self, typed: &Path) -> bool {
        self.kind(typed) == Some(FileType::Directory)
    }

    pub(crate) fn is_file(&self, typed: &Path) -> bool {
        self.kind(typed) == Some(FileType::RegularFile)
    }

    pub(crate) fn variable(&self, name: &str) -> Option<&OsString> {
        self.env.get(OsStr::new(name))
    }

    /// The value of a variable, if that is an absolute path.
    pub(crate) fn path_variable(&self, name: &str) -> Option<PathBuf> {
        self.variable(name).map(PathBuf::from).filter(|path| path.is_absolute())
    }

    /// The directories of `PATH`.
    pub(crate) fn search_path(&self) -> Vec<PathBuf> {
        std::env::split_paths(&self.variable("PATH").cloned().unwrap_or_default()).collect()
    }

    /// Expands `~`, `~USER` and `$HOME` at the start of a pattern. A name such as `~*` is left alone.
    pub(crate) fn expand_pattern(&self, pattern: &str) -> Option<String> {
        let (first, rest) = pattern.split_at(pattern.find('/').unwrap_or(pattern.len()));
        let is_home = matches!(first, "~" | "$HOME" | "${HOME}") || first.starts_with('~') && !rest.is_empty();
        if !is_home {
            return None;
        }
        let home = self.host.expand(Path::new(first)).ok().filter(|home| home.is_absolute())?;
        Some(format!("{}{rest}", home.to_str()?))
    }

    /// Finds a program as a shell would. A relative result does not count, so that a project cannot supply the program.
    pub(crate) fn find_program(&self, program: &OsStr) -> Option<PathBuf> {
        let path = if program.as_bytes().contains(&b'/') {
            PathBuf::from(program)
        } else {
            self.search_path().iter().map(|dir| dir.join(program)).find(|path| self.is_file(path))?
        };
        (path.is_absolute() && self.is_file(&path)).then_some(path)
    }

    /// What a sandbox needs of a program: its npm tree or Python environment, if it has one, and its file.
    pub(crate) fn installation(&self, program: &OsStr) -> Vec<PathBuf> {
        let Some(path) = self.find_program(program) else { return Vec::new() };
        let real = self.canonical_or_same(&path);
        let is_package = |dir: &&Path| dir.ends_with("node_modules") || self.exists(&dir.join("pyvenv.cfg"));
        match real.ancestors().filter(is_package).last() {
            Some(package) => vec![package.to_owned(), path],
            None => vec![path],
        }
    }
}
