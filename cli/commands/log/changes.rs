//! Reduces the events of one directory tree to their net effect.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use nexus_services::api::Event;

/// What happened to a path.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Kind {
    Created,
    Modified,
    Deleted,
    Renamed,
    Read,
    Denied,
}

/// A file that an event has touched, and that still exists.
#[derive(Debug, Default)]
struct File {
    /// Its path before the first event, or `None` if it is new.
    origin: Option<PathBuf>,
    is_modified: bool,
}

/// Follows files through renames, so that a temporary file leaves no trace and a replaced one counts as modified.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// By current path.
    files: BTreeMap<PathBuf, File>,
    /// By path before the first event.
    deleted: BTreeSet<PathBuf>,
    /// By path before the first event.
    read: BTreeSet<PathBuf>,
    denied: BTreeSet<PathBuf>,
}

impl Changes {
    /// Applies the next event.
    pub(super) fn add(&mut self, event: &Event) {
        let Some(path) = event.path.as_ref().map(|path| path.0.as_path()) else { return };
        match (event.op.as_str(), event.target.as_ref().map(|target| target.0.as_path())) {
            ("create" | "mkdir" | "symlink" | "link", _) => drop(self.files.insert(path.into(), File::default())),
            ("write" | "continue" | "truncate" | "setattr" | "setxattr" | "removexattr", _) => {
                self.files.insert(path.into(), File { origin: self.origin(path), is_modified: true });
            }
            ("unlink" | "rmdir", _) => self.remove(path),
            ("rename", Some(target)) => {
                let moved = self.take(path);
                if self.files.contains_key(target) || event.facts().replaced {
                    self.remove(target);
                }
                self.put(target, moved);
            }
            ("exchange", Some(target)) => {
                let (first, second) = (self.take(path), self.take(target));
                self.put(target, first);
                self.put(path, second);
            }
            ("open", _) if event.facts().read || !event.facts().write => self.read.extend(self.origin(path)),
            ("denied", _) => drop(self.denied.insert(path.into())),
            _ => {}
        }
    }

    /// The net effect: what happened, to which path, and the destination of a rename.
    pub(super) fn finish(mut self) -> Vec<(Kind, PathBuf, Option<PathBuf>)> {
        let mut net = Vec::new();
        for (path, file) in &self.files {
            let place = self.origin_by_parent(path);
            match &file.origin {
                None if place.as_ref().is_some_and(|place| self.deleted.remove(place)) || self.deleted.remove(path) => {
                    net.push((Kind::Modified, path.clone(), None));
                }
                None => net.push((Kind::Created, path.clone(), None)),
                Some(origin) => {
                    if place.as_ref() != Some(origin) && origin != path {
                        net.push((Kind::Renamed, origin.clone(), Some(path.clone())));
                    }
                    net.extend(file.is_modified.then(|| (Kind::Modified, path.clone(), None)));
                }
            }
        }
        for (kind, paths) in [(Kind::Deleted, self.deleted), (Kind::Read, self.read), (Kind::Denied, self.denied)] {
            net.extend(paths.into_iter().map(|path| (kind, path, None)));
        }
        net
    }

    /// Where the file at `path` was before the first event.
    fn origin(&self, path: &Path) -> Option<PathBuf> {
        self.files.get(path).map_or_else(|| self.origin_by_parent(path), |file| file.origin.clone())
    }

    /// Where `path` was before the first event, if only directories above it have moved.
    fn origin_by_parent(&self, path: &Path) -> Option<PathBuf> {
        match path.ancestors().skip(1).find_map(|dir| Some((self.files.get(dir)?, path.strip_prefix(dir).ok()?))) {
            Some((dir, rest)) => Some(dir.origin.as_ref()?.join(rest)),
            None => Some(path.into()),
        }
    }

    fn remove(&mut self, path: &Path) {
        self.deleted.extend(self.origin(path));
        self.files.remove(path);
    }

    /// Detaches `top` and the known files below it. Their paths are returned relative to it.
    fn take(&mut self, top: &Path) -> Vec<(PathBuf, File)> {
        let origin = self.origin(top);
        self.files.entry(top.into()).or_insert(File { origin, is_modified: false });
        let below = self.files.range(top.to_owned()..).map_while(|(path, _)| path.strip_prefix(top).ok());
        let below: Vec<PathBuf> = below.map(Path::to_owned).collect();
        below.into_iter().filter_map(|rest| self.files.remove(&top.join(&rest)).map(|file| (rest, file))).collect()
    }

    fn put(&mut self, top: &Path, files: Vec<(PathBuf, File)>) {
        // Unlike `join`, this adds no slash for an empty path.
        self.files.extend(files.into_iter().map(|(rest, file)| (top.iter().chain(&rest).collect(), file)));
    }
}
