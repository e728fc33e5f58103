//! [`Origin`]: where the changes of a run belong, and how its paths relate to those of the host.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use nexus_git_syntax::Pointer;
use nexus_history::rules::path::{self, join};
use nexus_hostfs::{LINKED_GIT_DIR, shown_path};
use nexus_services::RawPath;
use nexus_services::api::Redaction;
use serde::{Deserialize, Serialize};

/// The run that holds some changes. It is stored with them, since they outlast the run's own record.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Origin {
    /// The run's number.
    pub run: u64,
    /// Its project.
    pub directory: RawPath,
    /// Where it sees its view, at which the paths of its changes start.
    pub top: RawPath,
    /// That directory's path from the root of the volume, unless it is a tracked one.
    pub in_volume: Option<RawPath>,
    /// When a tracked directory was created, which tells it from a later one at its path.
    pub birth_ns: Option<u64>,
    /// The git directory that is tracked with a linked worktree.
    pub repository: Option<RawPath>,
    /// The branch that it works on.
    pub branch: Option<String>,
    /// Set if it runs on another machine. Its paths here then start at the volume's root.
    pub client: Option<ClientOrigin>,
    /// The paths outside its view at which a run may have prepared a repository.
    #[serde(skip)]
    pub untrusted: Vec<RawPath>,
    /// The files of `--mask`.
    #[serde(skip)]
    pub masked: Vec<RawPath>,
    /// The values of `--unmask`.
    #[serde(skip)]
    pub unmasked: Vec<String>,
    /// The names of `--secret`.
    #[serde(skip)]
    pub secrets: Vec<String>,
    /// Where a masked file of MCP servers has their values.
    #[serde(skip)]
    pub redaction: Option<Redaction>,
}

/// The client of a server that has a run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientOrigin {
    /// In the live files, who has started the run. Only that principal's later runs see what it holds.
    pub principal: Option<String>,
    /// Tells its branch from a later one of that name.
    pub branch_id: Option<u64>,
    /// It gets substitutes, and can change nothing.
    #[serde(skip)]
    pub is_read_only: bool,
    /// The number of its session, if it can have several in the life of one daemon.
    #[serde(skip)]
    pub session: Option<usize>,
}

impl Origin {
    pub(crate) fn is_masked(&self, path: &[u8]) -> bool {
        self.masked.iter().any(|masked| masked.0 == self.absolute(path))
    }

    /// Whether the runs work on the same files.
    pub(crate) fn is_like(&self, other: &Origin) -> bool {
        self.directory == other.directory
            && self.top == other.top
            && self.birth_ns == other.birth_ns
            && self.branch == other.branch
            && self.has_client_like(other)
    }

    /// Whether both runs are local, or in one workspace, or of one principal in the live files.
    pub(crate) fn has_client_like(&self, other: &Origin) -> bool {
        match (&self.client, &other.client) {
            (Some(own), Some(other)) => own.principal == other.principal && own.branch_id == other.branch_id,
            (own, other) => own.is_none() && other.is_none(),
        }
    }

    /// An absolute path in a form that is the same for all mounts and clients of a volume.
    pub(crate) fn canonical(&self, absolute: &Path) -> PathBuf {
        match (&self.in_volume, absolute.strip_prefix(&self.top.0)) {
            (Some(RawPath(top)), Ok(rest)) => top.iter().chain(rest).collect(),
            _ => absolute.to_owned(),
        }
    }

    /// The project's path in the view.
    pub(crate) fn project(&self) -> Vec<u8> {
        self.inner(&self.directory.0).unwrap_or_default()
    }

    /// The host's path for one in the view.
    pub(crate) fn absolute(&self, path: &[u8]) -> PathBuf {
        self.top.0.join(shown_path(path, self.repository.as_ref().map(|path| &*path.0))).components().collect()
    }

    /// A path as reports show it: from the project, if it is in that.
    pub(crate) fn shown(&self, path: &[u8]) -> PathBuf {
        let absolute = self.absolute(path);
        absolute.strip_prefix(&self.directory.0).unwrap_or(&absolute).to_owned()
    }

    pub(crate) fn inner(&self, absolute: &Path) -> Option<Vec<u8>> {
        if let Ok(rest) = absolute.strip_prefix(&self.top.0) {
            // The host has another directory at that path, or none.
            let holder = nexus_hostfs::parts::split(LINKED_GIT_DIR).0;
            return path::parse(rest).filter(|path| !path::is_within(path, holder));
        }
        Some(join(LINKED_GIT_DIR, &path::parse(absolute.strip_prefix(&self.repository.as_ref()?.0).ok()?)?))
    }

    /// Where a path leads from a directory of the view, if that is in the view too. Only its start may have `..`, since a
    /// name before that could be a symbolic link.
    pub(crate) fn follow(&self, dir: &[u8], path: &[u8]) -> Option<Vec<u8>> {
        // A path of the client's machine leads elsewhere on the owner's.
        if path.iter().any(u8::is_ascii_control) || self.client.is_some() && path.starts_with(b"/") {
            return None;
        }
        let mut absolute = self.absolute(dir);
        let mut parts = Path::new(OsStr::from_bytes(path)).components().peekable();
        while parts.next_if_eq(&Component::ParentDir).is_some() {
            if self.client.is_some() && absolute == self.top.0 {
                return None;
            }
            absolute.pop();
        }
        absolute.extend(parts);
        self.inner(&absolute)
    }

    /// Follows the content of a `.git` file in `dir`.
    pub(crate) fn follow_dot_git(&self, dir: &[u8], text: &[u8]) -> Option<Vec<u8>> {
        self.follow(dir, Pointer::parse(b".git", text)?.exact()?)
    }

    /// Follows the content of a file `commondir` or `gitdir` in `dir`.
    pub(crate) fn follow_pointer(&self, dir: &[u8], text: &[u8]) -> Option<Vec<u8>> {
        self.follow(dir, Pointer::bare(text).exact()?)
    }
}
