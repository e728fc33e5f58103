//! [`Tracked`]: a directory of the host that a view shows in place of one of the volume's.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use nexus_kernel::fs::Attr;
use nexus_kernel::model::Dentry;
use nexus_kernel::vfs::{AttachedFileSystems, OpenFlags};
use nexus_kernel::{FileId, FileSystem, RequestContext, Result, Timestamp, ZoneIndex};

const CTX: &RequestContext = &RequestContext::ROOT;

/// A file of the host, whichever name leads to it.
pub struct HostFile {
    /// A hash that its hard links share.
    pub identity: u64,
    /// Changes when it gains or loses a name.
    pub ctime: Timestamp,
}

/// An entry of a directory of the host.
pub struct HostEntry {
    /// Its name in that directory.
    pub name: Bytes,
    /// `None` for a directory.
    pub file: Option<HostFile>,
    /// The id of a directory that has one.
    pub id: Option<FileId>,
}

/// A file system that knows the names of its files, as a view needs them.
pub trait TrackedFiles: FileSystem {
    /// The names by which a file has been reached, each with its directory.
    fn names(&self, file: FileId) -> Vec<(FileId, Bytes)>;
    /// Whether a directory has an entry.
    fn has_entry(&self, dir: FileId, name: &[u8]) -> bool;
    /// A number that changes whenever the path of a directory may have.
    fn layout(&self) -> u64;
    /// Whether a file has this name and no other. A view keeps its decisions only about such files.
    fn is_only_name(&self, _file: FileId, _dir: FileId, _name: &[u8]) -> bool {
        false
    }
    /// Whether a lookup has found a name absent, and an invalidation will follow if it appears.
    fn reports_creation(&self, _dir: FileId, _name: &[u8]) -> bool {
        false
    }
    /// The id by which rules know a file. In a branch, a directory gets another id when the host renames it.
    fn original_id(&self, file: FileId) -> FileId {
        file
    }
    /// The host's file behind an id, if it has hard links that [`TrackedFiles::names`] lacks.
    fn with_unknown_names(&self, _file: FileId) -> Option<HostFile> {
        None
    }
    /// Up to `limit` of the subdirectories and wanted files at a path of the host. None gets an id or a watch.
    fn host_entries(&self, _dir: &[u8], _is_wanted: &mut dyn FnMut(&[u8]) -> bool, _limit: usize) -> Vec<HostEntry> {
        Vec::new()
    }
    /// The paths of the working trees below the top directory, as far as a short search finds them.
    fn nested_work_trees(&self) -> Vec<Vec<u8>> {
        Vec::new()
    }
}

/// The files of one run's tracked directory, with the ids of a mount table.
///
/// What it looks up keeps its id for good, so that the run's rules can refer to it.
#[derive(Clone)]
pub struct Tracked {
    /// The volume's directory that it covers.
    pub(crate) site: FileId,
    pub(crate) root: FileId,
    pub(crate) attached: Arc<AttachedFileSystems>,
    files: Arc<dyn TrackedFiles>,
    pub(crate) repository: Option<Arc<LinkedRepository>>,
    /// Whether opens for reading are logged.
    pub logs_reads: bool,
}

/// A git directory that lies outside a tracked directory on the host, and inside it in a view.
pub(crate) struct LinkedRepository {
    pub tracked_dir: PathBuf,
    pub in_view: PathBuf,
    on_host: PathBuf,
}

impl LinkedRepository {
    /// Translates a path of the view.
    pub(crate) fn host_path(&self, path: &Path) -> Option<PathBuf> {
        Some(self.on_host.iter().chain(path.strip_prefix(&self.in_view).ok()?).collect())
    }

    /// Translates a path of the host. The tracked directory may lie in the git directory, and keeps its path.
    pub(crate) fn view_path(&self, path: &Path) -> Option<PathBuf> {
        if path.starts_with(&self.tracked_dir) {
            return None;
        }
        Some(self.in_view.iter().chain(path.strip_prefix(&self.on_host).ok()?).collect())
    }
}

impl Tracked {
    /// Shows `files` in place of the volume's directory `site`.
    pub fn new(site: FileId, files: Arc<dyn TrackedFiles>) -> Result<Tracked> {
        let attached = Arc::<AttachedFileSystems>::default();
        Ok(Tracked {
            site,
            root: attached.attach(site, files.clone())?,
            attached,
            files,
            repository: None,
            logs_reads: true,
        })
    }

    /// Says that the files of `tracked_dir` have the host's git directory `on_host` at the relative path `inner`.
    pub fn link_repository(&mut self, tracked_dir: &Path, inner: &Path, on_host: &Path) {
        self.repository = Some(Arc::new(LinkedRepository {
            tracked_dir: tracked_dir.to_owned(),
            in_view: tracked_dir.join(inner),
            on_host: on_host.to_owned(),
        }));
    }

    /// The id in a view of one of the file system's own ids.
    pub fn outer(&self, file: FileId) -> FileId {
        FileId::new(self.root.zone(), file.ino())
    }

    fn inner(file: FileId) -> FileId {
        FileId::new(ZoneIndex(0), file.ino())
    }

    pub(crate) fn has(&self, file: FileId) -> bool {
        file.zone() == self.root.zone()
    }

    pub(crate) fn names(&self, file: FileId) -> Vec<(FileId, Bytes)> {
        self.files.names(Tracked::inner(file)).into_iter().map(|(dir, name)| (self.outer(dir), name)).collect()
    }

    pub(crate) fn is_only_name(&self, file: FileId, dir: FileId, name: &[u8]) -> bool {
        self.files.is_only_name(Tracked::inner(file), Tracked::inner(dir), name)
    }

    pub(crate) fn has_entry(&self, dir: FileId, name: &[u8]) -> bool {
        self.files.has_entry(Tracked::inner(dir), name)
    }

    pub(crate) fn original_id(&self, file: FileId) -> FileId {
        self.outer(self.files.original_id(Tracked::inner(file)))
    }

    pub(crate) fn with_unknown_names(&self, file: FileId) -> Option<HostFile> {
        self.files.with_unknown_names(Tracked::inner(file))
    }

    pub(crate) fn host_entries(
        &self,
        dir: &Path,
        is_wanted: &mut dyn FnMut(&[u8]) -> bool,
        limit: usize,
    ) -> Vec<HostEntry> {
        let mut entries = self.files.host_entries(dir.as_os_str().as_encoded_bytes(), is_wanted, limit);
        for entry in &mut entries {
            entry.id = entry.id.map(|id| self.outer(id));
        }
        entries
    }

    pub(crate) fn nested_work_trees(&self) -> Vec<Vec<u8>> {
        self.files.nested_work_trees()
    }

    pub(crate) fn reports_creation(&self, dir: FileId, name: &[u8]) -> bool {
        self.files.reports_creation(Tracked::inner(dir), name)
    }

    pub(crate) fn layout(&self) -> u64 {
        self.files.layout()
    }

    pub(crate) fn peek(&self, file: FileId) -> Option<nexus_kernel::model::Inode> {
        self.files.cache().peek(Tracked::inner(file))
    }

    pub(crate) fn lookup(&self, dir: FileId, name: &[u8]) -> Result<Attr> {
        self.files.lookup(CTX, Tracked::inner(dir), name).map(|attr| Attr { node: self.outer(attr.node), ..attr })
    }

    pub(crate) fn read_link(&self, file: FileId) -> Result<Bytes> {
        self.files.readlink(CTX, Tracked::inner(file))
    }

    pub(crate) fn read(&self, file: FileId, out: &mut [u8]) -> Result<usize> {
        let file = Tracked::inner(file);
        let handle = self.files.open(CTX, file, OpenFlags::READ)?.handle;
        let read = self.files.read(CTX, file, handle, 0, out);
        self.files.release(CTX, file, handle).and(read)
    }

    /// The first entries of a directory, each with its position.
    pub(crate) fn entries(&self, dir: FileId, limit: usize) -> Result<Vec<(u64, Dentry)>> {
        let dir = Tracked::inner(dir);
        let handle = self.files.opendir(CTX, dir)?;
        let mut entries = Vec::new();
        let listed = self.files.readdir(CTX, dir, handle, 0, false, &mut |entry| {
            entries.push((entry.cookie, Dentry { ino: entry.node.ino(), kind: entry.kind, name: entry.name }));
            if entries.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        self.files.releasedir(CTX, dir, handle).and(listed).map(|()| entries)
    }
}
