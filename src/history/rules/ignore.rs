//! [`IgnoreRules`]: decides what git would ignore.
//!
//! As in git, the nearest `.gitignore` with a matching rule decides, then the repository's `info/exclude`, then the user's
//! excludes file, and nothing in the index is ignored. One set of rules applies to all sides, so that a new rule does not
//! make a file look deleted. It does not depend on the merge base, so that repeating a merge leaves out the same files.
//!
//! No file that a repository's configuration names is read, since whoever can write to it could name any.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};

use gix_ignore::glob::Pattern;
use nexus_git_syntax::{Pointer, config_value};
use nexus_kernel::Result;
use parking_lot::Mutex;

use super::filter::matches;
use super::git::index::INDEX;
use super::git::index_cache::{self, IndexPaths};
use super::units::GIT;
use super::{Files, MAX_TEXT_BYTES, Subtree, path};
use crate::ExcludesFile;

/// Linux's limit. Each end of the path in a `.git` file is copied and looked up, so a longer one is not followed.
const MAX_PATH_BYTES: usize = 4096;
/// The directories that build tools and package managers fill, and can fill again.
const BUILD_DIRECTORIES: [&str; 16] = [
    "target",
    "node_modules",
    "__pycache__",
    ".venv",
    ".tox",
    ".mypy_cache",
    ".pytest_cache",
    ".ruff_cache",
    ".gradle",
    ".next",
    ".nuxt",
    ".svelte-kit",
    ".turbo",
    ".parcel-cache",
    ".zig-cache",
    "CMakeFiles",
];

pub type SharedFiles = Arc<dyn Files + Send + Sync>;

/// The live files in and above a directory. Paths start at the root of its zone or file system, where git too stops
/// looking for a repository. The default has no files.
#[derive(Default)]
pub struct Environment {
    /// The path of the directory.
    pub top: Vec<u8>,
    /// The state that a branch started from, if it is the branch that is compared.
    pub start: Option<SharedFiles>,
    /// Innermost first.
    pub layers: Vec<Layer>,
}

/// The part of the [`Environment`] at and below `dir`.
pub struct Layer {
    pub dir: Vec<u8>,
    pub files: SharedFiles,
}

impl Environment {
    /// Returns the files that have a path, and the rest of the path.
    fn locate<'a>(&self, path: &'a [u8]) -> Option<(&SharedFiles, &'a [u8])> {
        self.layers.iter().find_map(|layer| Some((&layer.files, path::below(path, &layer.dir)?)))
    }
}

/// Returns the outermost directory above `path` that has the name of a build directory. It is one only if git ignores it.
pub fn build_directory_above(path: &[u8]) -> Option<&[u8]> {
    let has_name = |dir: &&[u8]| {
        let own = path::file_name(dir);
        BUILD_DIRECTORIES.iter().any(|name| name.as_bytes() == own)
    };
    path::ancestors(path).map(|(dir, _)| dir).filter(has_name).last()
}

/// Whether `run --plain-builds` gives a command the directories of this name directly. Those that stand beside each source
/// directory are left out, since each would cost a mount and save little.
pub fn is_plain_build_name(name: &[u8]) -> bool {
    !matches!(name, b"__pycache__" | b"CMakeFiles") && BUILD_DIRECTORIES.iter().any(|known| known.as_bytes() == name)
}

/// Returns the paths that one of git's pointers in `dir` may mean, the likeliest last. Where the files are mounted is not
/// known here, so that can be any end of an absolute path.
pub(super) fn pointer_targets(dir: &[u8], target: &[u8]) -> Vec<Vec<u8>> {
    match target.starts_with(b"/") {
        _ if target.len() > MAX_PATH_BYTES => Vec::new(),
        true => path::ancestors(target).map(|(_, rest)| rest.to_vec()).collect(),
        false => Vec::from_iter(follow(dir, target)),
    }
}

/// The rules for a tree, read on demand. Private methods take the paths of [`Environment`].
pub struct IgnoreRules {
    old: SharedFiles,
    new: SharedFiles,
    live: Environment,
    /// The outermost directory whose rules apply: the top of the repository, or without one, that of the tree.
    outermost: Vec<u8>,
    excludes_file: ExcludesFile,
    /// By the path of the directory.
    levels: Mutex<HashMap<Vec<u8>, Arc<Level>>>,
    notes: Mutex<BTreeSet<String>>,
    /// No further file is read.
    is_frozen: bool,
}

/// What one directory contributes.
struct Level {
    /// In ascending precedence.
    rules: Vec<Pattern>,
    /// Its repository, if it is the top of one.
    git_dir: Option<Vec<u8>>,
    /// The paths in the index of that repository, on each side.
    tracked: OnceLock<Result<Vec<IndexPaths>>>,
}

impl IgnoreRules {
    pub fn new(old: SharedFiles, new: SharedFiles, excludes_file: Option<&ExcludesFile>) -> IgnoreRules {
        IgnoreRules {
            old,
            new,
            live: Environment::default(),
            outermost: Vec::new(),
            excludes_file: excludes_file.cloned().unwrap_or_default(),
            levels: Mutex::default(),
            notes: Mutex::default(),
            is_frozen: false,
        }
    }

    /// Adds the rules from the directory up to the top of its repository.
    pub fn within(self, mut live: Environment) -> Result<IgnoreRules> {
        let mut outermost = live.top.clone();
        for dir in [&live.top[..]].into_iter().chain(path::ancestors(&live.top).map(|(dir, _)| dir)) {
            if let Some((side, git)) = live.locate(&path::join(dir, GIT))
                && side.exists(git)?
            {
                outermost = dir.to_vec();
                break;
            }
        }
        Ok(IgnoreRules { old: live.start.take().unwrap_or(self.old), live, outermost, ..self })
    }

    /// Returns whether a rule ignores a path of the tree itself, whatever holds for the directories above it.
    pub fn ignores(&self, path: &[u8], is_dir: bool) -> Result<bool> {
        if path::names(path).last() == Some(GIT) {
            return Ok(true);
        }
        for (dir, rest) in self.ancestors(&path::join(&self.live.top, path)) {
            if let Some(rule) = self.level(dir)?.rules.iter().rev().find(|rule| matches(rule, rest, is_dir)) {
                return Ok(!rule.is_negative());
            }
        }
        Ok(false)
    }

    /// Returns whether an index has a path of the tree, or one below it.
    pub fn tracks(&self, path: &[u8]) -> Result<bool> {
        if path::names(path).any(|name| name == GIT) {
            return Ok(false);
        }
        for (dir, rest) in self.ancestors(&path::join(&self.live.top, path)) {
            let level = self.level(dir)?;
            let Some(git_dir) = &level.git_dir else { continue };
            let tracked = level.tracked.get_or_init(|| self.read_indexes(git_dir)).as_ref().map_err(Clone::clone)?;
            let inside = [rest, b"/"].concat();
            for paths in tracked {
                let first_from = |start: &[u8]| paths.get(paths.partition_point(|path| path.as_slice() < start));
                if first_from(rest).is_some_and(|next| next == rest)
                    || first_from(&inside).is_some_and(|next| next.starts_with(&inside))
                {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Reads the rules and indexes that apply in a directory of the tree, for [`IgnoreRules::freeze`].
    pub fn load(&self, dir: &[u8]) -> Result<()> {
        // No index has this name, so the search visits every directory above it.
        self.tracks(&path::join(dir, b"\0")).map(drop)
    }

    /// Keeps what has been loaded so far, and takes all other directories to have no rules and no repository.
    pub fn freeze(self) -> IgnoreRules {
        IgnoreRules { is_frozen: true, ..self }
    }

    pub fn notes(&self) -> Vec<String> {
        self.notes.lock().iter().cloned().collect()
    }

    fn ancestors<'a>(&self, path: &'a [u8]) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        let shortest = self.outermost.len();
        path::ancestors(path).take_while(move |(dir, _)| dir.len() >= shortest)
    }

    fn level(&self, dir: &[u8]) -> Result<Arc<Level>> {
        if let Some(level) = self.levels.lock().get(dir) {
            return Ok(level.clone());
        }
        if self.is_frozen {
            return Ok(Arc::new(Level { rules: Vec::new(), git_dir: None, tracked: OnceLock::new() }));
        }
        let git_dir = self.git_dir(dir)?;
        let mut texts = git_dir.as_ref().map_or(Ok(Vec::new()), |git_dir| self.repository_rules(git_dir))?;
        // Within the tree the live file does not count, since a merge changes it.
        let gitignore = path::join(dir, b".gitignore");
        texts.extend(read_texts(self.versions(&gitignore).into_iter().take(2))?.into_iter().next());
        let rules = texts.iter().flat_map(|text| gix_ignore::parse(text, false)).map(|(pattern, ..)| pattern).collect();
        let level = Arc::new(Level { rules, git_dir, tracked: OnceLock::new() });
        self.levels.lock().insert(dir.to_vec(), level.clone());
        Ok(level)
    }

    /// Returns the repository of which `dir` is the top. In a submodule or a linked work tree, `.git` is a file that names it.
    fn git_dir(&self, dir: &[u8]) -> Result<Option<Vec<u8>>> {
        let git = path::join(dir, GIT);
        if !self.exists(&git)? {
            return Ok(None);
        }
        let Some(link) = self.texts(&git)?.pop() else { return Ok(Some(git)) };
        let target = Pointer::parse(GIT, &link).map(Pointer::trimmed).unwrap_or_default();
        let mut candidates = pointer_targets(dir, target);
        while let Some(candidate) = candidates.pop() {
            if self.exists(&path::join(&candidate, b"HEAD"))? {
                return Ok(Some(candidate));
            }
        }
        self.note(&git, "names a repository elsewhere, whose index and info/exclude were not read");
        Ok(Some(git))
    }

    /// Returns the user's excludes file and each version of a repository's `info/exclude`, the live one last.
    fn repository_rules(&self, git_dir: &[u8]) -> Result<Vec<Vec<u8>>> {
        let common = self.texts(&path::join(git_dir, b"commondir"))?.pop();
        let common =
            common.and_then(|link| follow(git_dir, Pointer::bare(&link).trimmed())).unwrap_or_else(|| git_dir.to_vec());
        let config = path::join(&common, b"config");
        if !self.excludes_file.is_of_repository
            && self.texts(&config)?.pop().is_some_and(|text| config_value(&text, "core", "excludesFile").is_some())
        {
            self.note(&config, "sets core.excludesFile, which was not read: give its rules with --exclude");
        }
        let mut texts = vec![self.excludes_file.rules.clone().into_bytes()];
        texts.extend(self.texts(&path::join(&common, b"info/exclude"))?);
        Ok(texts)
    }

    fn read_indexes(&self, git_dir: &[u8]) -> Result<Vec<IndexPaths>> {
        let mut tracked = Vec::new();
        let mut seen = BTreeSet::new();
        for (side, rest) in self.versions(git_dir) {
            let dir = Subtree { files: &**side, dir: rest };
            if let Some(file) = dir.stat(INDEX)?
                && seen.insert((file.size_bytes, file.mtime))
            {
                match index_cache::read_paths(&dir, git_dir, file) {
                    Ok(Some(paths)) => tracked.push(paths),
                    Ok(None) | Err(nexus_kernel::Error::FileTooLarge) => self.note(
                        &path::join(git_dir, INDEX),
                        "is split, sparse, damaged or too large, so tracked files that match an ignore rule were left out",
                    ),
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(tracked)
    }

    /// Returns the sides that can have a path, each with the rest of it: the new side, the old side and the live files.
    fn versions<'a>(&self, path: &'a [u8]) -> Vec<(&SharedFiles, &'a [u8])> {
        let sides = path::below(path, &self.live.top).map(|rest| [(&self.new, rest), (&self.old, rest)]);
        sides.into_iter().flatten().chain(self.live.locate(path)).collect()
    }

    fn exists(&self, path: &[u8]) -> Result<bool> {
        self.versions(path).into_iter().try_fold(false, |found, (side, rest)| Ok(found || side.exists(rest)?))
    }

    /// Returns the [`IgnoreRules::versions`] of a file that are text.
    fn texts(&self, path: &[u8]) -> Result<Vec<Vec<u8>>> {
        read_texts(self.versions(path).into_iter())
    }

    /// Records a problem with a file, which is named from the top of the repository.
    fn note(&self, file: &[u8], problem: &str) {
        let name = path::below(file, &self.outermost).unwrap_or(file);
        self.notes.lock().insert(format!("{} {problem}", path::quoted(&path::reported(name))));
    }
}

fn read_texts<'a>(versions: impl Iterator<Item = (&'a SharedFiles, &'a [u8])>) -> Result<Vec<Vec<u8>>> {
    let mut texts = Vec::new();
    for (side, path) in versions {
        match side.content(path, MAX_TEXT_BYTES) {
            Err(nexus_kernel::Error::FileTooLarge) => {}
            content => texts.extend(content?.filter(|text| !text.contains(&0))),
        }
    }
    Ok(texts)
}

/// Returns where a relative path leads from `dir`, unless that is outside the zone.
fn follow(dir: &[u8], relative: &[u8]) -> Option<Vec<u8>> {
    let mut names: Vec<&[u8]> = path::names(dir).collect();
    for name in path::names(relative) {
        match name {
            b"." => {}
            b".." => names.truncate(names.len().checked_sub(1)?),
            name => names.push(name),
        }
    }
    Some(names.join(&b'/'))
}
