//! [`Scopes`]: applies the filter of diffs and merges, with git's ignore rules, to the paths of a tracked directory.

use std::collections::HashMap;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use nexus_history::rules::filter::{Filter, Scope};
use nexus_history::rules::git::layout::Part;
use nexus_history::rules::ignore::{Environment, IgnoreRules, Layer, SharedFiles, build_directory_above};
use nexus_history::rules::outputs::BuildOutputs;
use nexus_history::rules::units::{GIT, repository_at};
use nexus_history::rules::{FileStat, Files, MAX_TEXT_BYTES, MemoryFiles, path};
use nexus_history::{ExcludesFile, PathFilter};
use nexus_kernel::{Error, Result};
use rustix::fs::OFlags;

use crate::disk::Root;

/// An index or `packed-refs` is merged by its entries, however large it is.
const MAX_GIT_FILE_BYTES: u64 = 64 << 20;

/// The files of a tracked directory or of its branch.
#[derive(Clone)]
pub(crate) struct Project {
    /// The canonical path of the directory, above which there may be further rules.
    pub dir: Arc<Path>,
    /// The canonical path of its linked git directory.
    pub repository: Option<Arc<Path>>,
    pub files: SharedFiles,
}

impl Project {
    pub(crate) fn build_outputs(&self) -> Result<BuildOutputs> {
        let files = Arc::new(Readable(self.files.clone()));
        let ignore =
            IgnoreRules::new(Arc::new(MemoryFiles::default()), files.clone(), None).within(environment(self))?;
        Ok(BuildOutputs::new(files, ignore))
    }

    /// The rules of the project's own files and repository, without the user's.
    pub(crate) fn ignore_rules(&self) -> Result<IgnoreRules> {
        let files = Arc::new(Readable(self.files.clone()));
        let none = ExcludesFile { rules: String::new(), is_of_repository: true };
        IgnoreRules::new(Arc::new(MemoryFiles::default()), files, Some(&none)).within(environment(self))
    }
}

pub(crate) struct Scopes {
    filter: Filter,
    dirs: HashMap<Vec<u8>, Scope>,
}

impl Scopes {
    /// Selects `paths`, or without any, all. `old` has the earlier versions of the files that hold ignore rules.
    pub(crate) fn new(
        project: &Project,
        request: &PathFilter,
        paths: Vec<Vec<u8>>,
        old: MemoryFiles,
    ) -> Result<Scopes> {
        let filter = Filter::new(request, Arc::new(old), Arc::new(Readable(project.files.clone())), Vec::new());
        let filter = filter.map_err(|_| Error::Invalid)?.with_paths(paths).within(environment(project))?;
        Ok(Scopes { filter, dirs: HashMap::new() })
    }

    /// Selects all that git would not ignore now.
    pub(crate) fn of_project(project: &Project) -> Result<Scopes> {
        Scopes::new(project, &PathFilter::default(), Vec::new(), MemoryFiles::default())
    }

    /// Returns the scope of the entry at `path` in `side`.
    pub(crate) fn of(&mut self, side: &dyn Files, path: &[u8], is_dir: bool) -> Result<Scope> {
        let mut scope = self.filter.root_scope();
        for at in path::lineage(path).into_iter().skip(1) {
            if at == path && !is_dir {
                return self.filter.scope(side, scope, path, false);
            }
            if let Some(known) = self.dirs.get(at) {
                scope = *known;
            } else {
                scope = self.filter.scope(side, scope, at, true)?;
                self.dirs.insert(at.to_vec(), scope);
            }
        }
        Ok(scope)
    }

    /// Says which sources of ignore rules could not be read.
    pub(crate) fn notes(&self) -> Vec<String> {
        self.filter.notes()
    }
}

/// Says how much the versions of a project's files are worth. The ignore rules are read when they are first needed.
pub(crate) struct Worth {
    project: Project,
    scopes: Option<Scopes>,
}

impl Worth {
    pub(crate) fn in_project(project: &Project) -> Worth {
        Worth { project: project.clone(), scopes: None }
    }

    fn scope(&mut self, path: &[u8]) -> Option<Scope> {
        if self.scopes.is_none() {
            self.scopes = Scopes::of_project(&self.project).ok();
        }
        self.scopes.as_mut()?.of(&*self.project.files, path, false).ok()
    }

    fn is_repository(&self, dir: &[u8]) -> bool {
        matches!(repository_at(&*self.project.files, dir), Ok(Some(_)))
    }

    /// Whether a later three-way merge or diff may need this version of a file, and not only its digest.
    pub(crate) fn is_merge_base(&mut self, path: &[u8], size_bytes: u64) -> bool {
        let is_ref = path::ancestors(path).any(|(dir, rest)| Part::of(rest).holds_refs() && self.is_repository(dir));
        if is_ref || path::names(path).any(|name| name == GIT) {
            return size_bytes <= MAX_GIT_FILE_BYTES && !is_git_object(path);
        }
        size_bytes <= MAX_TEXT_BYTES && self.scope(path).is_none_or(Scope::is_selected)
    }

    /// Whether a file is in a directory that has the name of a build directory, and that a rule of its own ignores. So
    /// `data/target` is none just because `data` is ignored.
    pub(crate) fn is_build_output(&mut self, path: &[u8]) -> bool {
        build_directory_above(path).is_some_and(|dir| self.scope(path) == Some(Scope::Ignored { top_len: dir.len() }))
    }
}

/// Whether a file says what git ignores.
pub(crate) fn holds_rules(path: &[u8]) -> bool {
    path::file_name(path) == b".gitignore" || path.ends_with(b".git/index") || path.ends_with(b".git/info/exclude")
}

/// Whether a path is among the objects of a `.git` directory, whose names stand for their content.
pub(crate) fn is_git_object(path: &[u8]) -> bool {
    let in_git = path::names(path).skip_while(|name| *name != GIT);
    in_git.take_while(|name| !matches!(*name, b"refs" | b"logs")).any(|name| name == b"objects")
}

/// Returns the files around a project's directory, from the top of its mount.
fn environment(project: &Project) -> Environment {
    for above in project.dir.ancestors().collect::<Vec<_>>().into_iter().rev() {
        if let Ok(top) = project.dir.strip_prefix(above)
            && let top = top.as_os_str().as_bytes().to_vec()
            && let Ok(outer) = Root::open(above)
            && outer.directory(&top, OFlags::PATH).is_ok()
        {
            let mut layers = Vec::new();
            // It may be on another mount.
            if let Some(repository) = &project.repository
                && let Ok(dir) = repository.strip_prefix("/")
                && let Ok(root) = Root::open(repository)
            {
                layers.push(Layer {
                    dir: dir.as_os_str().as_bytes().to_vec(),
                    files: Arc::new(Readable(Arc::new(root))),
                });
            }
            layers.push(Layer { dir: Vec::new(), files: Arc::new(Readable(Arc::new(outer))) });
            return Environment { top, start: None, layers };
        }
    }
    Environment::default()
}

/// Takes the files of a project that cannot be read for missing or empty, as git does with its rules.
struct Readable(SharedFiles);

impl Files for Readable {
    fn stat(&self, path: &[u8]) -> Result<Option<FileStat>> {
        Ok(self.0.stat(path).unwrap_or_default())
    }

    fn names_in(&self, dir: &[u8]) -> Result<Vec<Vec<u8>>> {
        Ok(self.0.names_in(dir).unwrap_or_default())
    }

    fn read_at(&self, path: &[u8], offset: u64, len: u64) -> Result<Vec<u8>> {
        Ok(self.0.read_at(path, offset, len).unwrap_or_default())
    }
}
