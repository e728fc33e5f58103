//! [`Scope`]: the directories of a view that a session may use, and the resolution of paths inside them.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Component, Path, PathBuf};

use nexus::Fs;
use nexus_errors::{CodedResult, Context, error};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

use crate::failure::failure;

/// The longest path that a client may send, as on Linux.
const MAX_PATH_BYTES: usize = 4096;
/// What is escaped in the path of a URI.
#[rustfmt::skip]
const ESCAPED_IN_URIS: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/').remove(b'-').remove(b'.').remove(b'_').remove(b'!').remove(b'$').remove(b'&').remove(b'\'').remove(b'(')
    .remove(b')').remove(b'*').remove(b'+').remove(b',').remove(b';').remove(b'=').remove(b':').remove(b'@');

/// A view, and its allowed directories.
#[derive(Clone)]
pub(crate) struct Scope {
    pub fs: Fs,
    /// Absolute paths without symbolic links.
    dirs: Vec<PathBuf>,
    mounts: Vec<(PathBuf, PathBuf)>,
}

impl Scope {
    pub(crate) fn new(fs: Fs, options: &Options) -> CodedResult<Scope> {
        let whole = Scope { fs, dirs: vec!["/".into()], mounts: options.mounts.clone() };
        let find = |dir: &PathBuf| whole.directory(dir).with_context(|| format!("cannot serve {dir:?}"));
        let dirs = options.dirs.iter().map(find).collect::<Result<Vec<_>, _>>()?;
        Ok(if dirs.is_empty() { whole } else { Scope { dirs, ..whole } })
    }

    /// The part of this scope that is inside the client's roots, which are URIs. Returns `None` if no root is a
    /// directory of the view: such roots are about the client's own machine.
    pub(crate) fn narrowed(&self, roots: &[String]) -> io::Result<Option<Scope>> {
        let mut found = Vec::new();
        for root in roots.iter().filter_map(|uri| path_of_uri(uri)) {
            match self.directory(&root) {
                Ok(dir) => found.push(dir),
                Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {}
                Err(error) => return Err(error),
            }
        }
        let mut dirs = Vec::new();
        for (root, dir) in found.iter().flat_map(|root| self.dirs.iter().map(move |dir| (root, dir))) {
            let (inner, outer) = if root.starts_with(dir) { (root, dir) } else { (dir, root) };
            if inner.starts_with(outer) && !dirs.contains(inner) {
                dirs.push(inner.clone());
            }
        }
        Ok((!found.is_empty()).then(|| Scope { dirs, ..self.clone() }))
    }

    pub(crate) fn dirs(&self) -> &[PathBuf] {
        &self.dirs
    }

    /// Whether an absolute path without symbolic links is at or below an allowed directory.
    pub(crate) fn contains(&self, path: &Path) -> bool {
        self.dirs.iter().any(|dir| path.starts_with(dir))
    }

    /// The absolute form of a client's path, without following symbolic links. A relative path starts at the first
    /// allowed directory.
    pub(crate) fn absolute(&self, typed: &str) -> CodedResult<PathBuf> {
        if typed.len() > MAX_PATH_BYTES || typed.contains('\0') {
            return Err(error!(InvalidInput, "Invalid path: expected at most {MAX_PATH_BYTES} bytes, and no NUL"));
        }
        let path = match self.dirs.first() {
            Some(first) if !typed.starts_with('/') => normalize(&first.join(typed)),
            _ => self.in_view(Path::new(typed)),
        };
        self.require(path, "path")
    }

    /// The file that a client's path leads to, which need not exist.
    pub(crate) fn resolve(&self, typed: &str) -> CodedResult<PathBuf> {
        self.follow(&self.absolute(typed)?)
    }

    /// Follows the symbolic links in an absolute path. A link that leads nowhere is refused, since creating a file
    /// through it would reach a place that has not been checked.
    pub(crate) fn follow(&self, path: &Path) -> CodedResult<PathBuf> {
        for (missing, existing) in path.ancestors().enumerate() {
            match self.fs.canonicalize(existing) {
                Ok(real) => {
                    let rest = path.iter().skip(path.iter().count() - missing);
                    return self.require(real.iter().chain(rest).collect(), "symlink target");
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => match self.fs.symlink_metadata(existing) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    _ => return Err(failure(&error, "realpath", path)),
                },
                Err(error) => return Err(failure(&error, "realpath", path)),
            }
        }
        Err(failure(&io::ErrorKind::NotFound.into(), "realpath", path))
    }

    fn require(&self, path: PathBuf, what: &str) -> CodedResult<PathBuf> {
        if self.contains(&path) {
            return Ok(path);
        }
        let dirs: Vec<_> = self.dirs.iter().map(|dir| dir.to_string_lossy()).collect();
        let dirs = if dirs.is_empty() { "the client's roots".to_owned() } else { dirs.join(", ") };
        Err(error!(
            PermissionDenied,
            "Access denied - {what} outside allowed directories: {} not in {dirs}",
            path.display()
        ))
    }

    /// The directory of the view at `path`, whether or not it is allowed.
    fn directory(&self, path: &Path) -> io::Result<PathBuf> {
        let dir = self.fs.canonicalize(self.in_view(path))?;
        if self.fs.metadata(&dir)?.is_dir() { Ok(dir) } else { Err(io::ErrorKind::NotADirectory.into()) }
    }

    /// Normalizes an absolute path, and translates it if it is below a mount point.
    fn in_view(&self, path: &Path) -> PathBuf {
        let path = normalize(path);
        let inside = self.mounts.iter().filter_map(|(point, dir)| Some((dir, path.strip_prefix(point).ok()?)));
        match inside.min_by_key(|(_, rest)| rest.as_os_str().len()) {
            Some((dir, rest)) => normalize(&dir.join(rest)),
            None => path,
        }
    }
}

/// Makes a path absolute and removes `.` and `..`, without looking at any file.
fn normalize(path: &Path) -> PathBuf {
    let mut result = PathBuf::from("/");
    for part in path.components() {
        match part {
            Component::Normal(name) => result.push(name),
            Component::ParentDir => _ = result.pop(),
            _ => {}
        }
    }
    result
}

/// The path of a `file:` URI on this host.
pub(crate) fn path_of_uri(uri: &str) -> Option<PathBuf> {
    let rest = uri.strip_prefix("file://")?;
    let path = rest.strip_prefix("localhost").unwrap_or(rest);
    path.starts_with('/').then(|| OsString::from_vec(percent_decode_str(path).collect()).into())
}

/// The `file:` URI of an absolute path.
pub(crate) fn uri_of_path(path: &Path) -> String {
    format!("file://{}", percent_encode(path.as_os_str().as_encoded_bytes(), ESCAPED_IN_URIS))
}

/// What is served of a view.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The directories, as absolute paths. If there are none, the whole view is served.
    pub dirs: Vec<PathBuf>,
    /// Whether to leave out the tools that change anything.
    pub read_only: bool,
    /// The volume's mount points on this machine, each with the directory that it shows. A path below a mount point
    /// stands for the same file in the view, since clients name their roots that way.
    pub mounts: Vec<(PathBuf, PathBuf)>,
}
