//! [`Snapshot`]: the one state of the files that all sources of a manifest see, through a task's view.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_kernel::fs::Attr;
use nexus_kernel::vfs::{Follow, walk};
use nexus_kernel::{Error as KernelError, FileId, FileSystem, RequestContext};

use super::paths::Pattern;
use crate::api::{Action, HostUser, Level};
use crate::error::{Error, Result, refused};
use crate::host::{MountMap, join};
use crate::namespaces::Viewpoint;
use crate::parts::Parts;
use crate::principal::Principal;
use crate::tasks::{Confinement, Task, TempBranch};
use crate::tree::FileKey;

const NO_GROUP: u32 = 65534;
const ELSEWHERE: &str = "another zone or an attached bucket, which the context's one snapshot cannot cover";

pub(crate) struct Snapshot<'a> {
    pub parts: &'a Parts,
    pub rights: &'a Confinement,
    /// It sees the snapshot in place of `home`, and can change nothing.
    pub task: Task,
    /// The live directory, and its path from the volume's root.
    pub home: FileId,
    pub dir: PathBuf,
    /// Whether it was taken earlier, and not for this context.
    pub is_old: bool,
    pub files: Arc<Files>,
    /// The mount points that the task can see, except those of the zone and the zones around it.
    boundaries: Vec<PathBuf>,
    // Fields are dropped in this order.
    _closer: Closer,
    pub branch: TempBranch,
}

/// Closes a view when it is dropped.
struct Closer(Option<Box<dyn FnOnce() + Send + Sync>>);

impl Drop for Closer {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(|close| close());
    }
}

/// The files of a [`Snapshot`].
pub(crate) struct Files {
    pub fs: Arc<dyn FileSystem>,
    /// The Unix user of the task's commands.
    pub user: RequestContext<'static>,
    /// The task's rights on the live files.
    pub live: Viewpoint,
    pub zone: [u8; 16],
    root: FileId,
}

impl Files {
    /// Looks up a path from the volume's root, and follows no symbolic link.
    pub(super) fn find(&self, path: &Path) -> Result<Option<Attr>> {
        match walk(&*self.fs, &self.user, self.root, path.as_os_str().as_bytes(), Follow::Never) {
            Ok(found) if found.attr.inode.is_dir() || self.shows(found.id().ino().0, path)? => Ok(Some(found.attr)),
            Ok(_) | Err(KernelError::NotFound | KernelError::NotDirectory) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Whether the task may read a file both at `path` and wherever it is today. The view cannot tell, because a file may
    /// have moved since the snapshot, or have a hidden name outside its directory.
    pub(super) fn shows(&self, ino: u64, path: &Path) -> Result<bool> {
        self.live.could_read(&FileKey { zone: self.zone, ino }, path)
    }
}

impl<'a> Snapshot<'a> {
    /// Opens the snapshot `name`, or else takes one of the smallest directory that holds all that the patterns name.
    pub(super) fn open(
        parts: &'a Parts,
        rights: &'a Confinement,
        task: &Task,
        name: Option<&str>,
        patterns: &[&Pattern],
    ) -> Result<Snapshot<'a>> {
        let live = parts.namespaces.task_viewpoint(task)?;
        let home = match name {
            Some(name) => named(parts, rights, name, &|_, dir| {
                patterns.is_empty() || patterns.iter().any(|pattern| pattern.path.starts_with(dir))
            })?,
            None => common_dir(&live, patterns)?,
        };
        let (dir, zone) = (parts.tree.path(home)?, parts.tree.key(home)?.zone);
        let boundaries = boundaries(parts, &live, &dir)?;
        let user = match parts.tasks.adder(&rights.added_by)?.1 {
            HostUser::Uid(uid) => RequestContext::new(uid, NO_GROUP),
            // The commands of nobody see all files as their own.
            HostUser::Own | HostUser::Nobody => RequestContext::ROOT,
        };
        let branch = parts.tasks.branch(home, name, None)?;
        // Skills are not part of the snapshot.
        let task =
            Task { branch: Some(branch.name.clone()), is_read_only: true, skills: Some(Vec::new()), ..task.clone() };
        let view = parts.tasks.open(&task)?;
        let _closer = Closer(Some(Box::new(view.closer())));
        let stack = view.stack(Path::new("/"))?;
        let stack = if user.is_root() { stack } else { stack.checking_modes() };
        let fs = stack.build(view.base(parts.host.fs()));
        let files = Arc::new(Files { fs, user, live, zone, root: stack.root() });
        Ok(Snapshot { parts, rights, task, home, dir, is_old: name.is_some(), files, boundaries, _closer, branch })
    }

    /// Returns what a pattern names before its first wildcard. Fails if it reaches what the snapshot does not cover.
    pub(super) fn locate(&self, pattern: &Pattern, is_excluded: &dyn Fn(&Path) -> bool) -> Result<Option<Attr>> {
        if self.boundaries.iter().any(|point| pattern.path.starts_with(point)) {
            return Err(pattern.error(format_args!("it is in {ELSEWHERE}")));
        }
        if !pattern.path.starts_with(&self.dir) {
            return if self.is_old { Err(pattern.error("it is outside the snapshot's directory")) } else { Ok(None) };
        }
        if self.boundaries.iter().any(|point| pattern.reaches(point) && !is_excluded(point)) {
            return Err(pattern.error(format_args!("it reaches into {ELSEWHERE}: name a narrower path")));
        }
        self.files.find(&pattern.path).map_err(|error| about(pattern, error))
    }

    /// Returns the live directory of an earlier snapshot of `dir`, or of a directory above it.
    pub(super) fn earlier(&self, name: &str, dir: &Path) -> Result<FileId> {
        named(self.parts, self.rights, name, &|home, top| home.zone() == self.home.zone() && dir.starts_with(top))
    }
}

/// Names the path that an error is about, unless the scheduler has to recognize the error as transient.
fn about(pattern: &Pattern, error: Error) -> Error {
    match error {
        Error::Store(_) | Error::Volume(KernelError::Unavailable(_)) => error,
        error => pattern.error(error),
    }
}

/// Returns the live directory of a snapshot that `fits`. The manifest's adder must be allowed to `diff` it,
/// because it can hold files from before anybody's rights.
fn named(parts: &Parts, rights: &Confinement, name: &str, fits: &dyn Fn(FileId, &Path) -> bool) -> Result<FileId> {
    let (adder, _) = parts.tasks.adder(&rights.added_by)?;
    let viewpoint =
        parts.namespaces.viewpoint(&if adder.is_admin() { Principal::Owner } else { adder.identity()? })?;
    let may_read = |dir| {
        adder.is_admin() || adder.level >= Level::Operator && viewpoint.allows_everywhere(dir, Action::Read) == Ok(true)
    };
    let found = parts.host.snapshot_dirs(name)?.into_iter().filter_map(|dir| Some((parts.tree.path(dir).ok()?, dir)));
    let innermost =
        found.filter(|(path, dir)| fits(*dir, path) && may_read(*dir)).max_by(|one, other| one.0.cmp(&other.0));
    innermost.map(|(_, dir)| dir).ok_or_else(|| {
        refused!(
            NotFound,
            "there is no snapshot {name:?} of a directory that holds the manifest's paths, and that you may read"
        )
    })
}

/// Returns the smallest directory that holds what the patterns name. What is missing or hidden does not count.
fn common_dir(live: &Viewpoint, patterns: &[&Pattern]) -> Result<FileId> {
    let mut common = None::<(FileId, &Path)>;
    for pattern in patterns {
        let found = match live.resolve(&pattern.path, &MountMap::identity()) {
            Err(Error::Invalid(_) | Error::Refused(_)) => continue,
            found => found?,
        };
        let dir = pattern.path.parent().filter(|_| !found.inode.is_dir()).unwrap_or(&pattern.path);
        let (first, top) = common.get_or_insert((found.node, dir));
        if first.zone() != found.node.zone() {
            return Err(pattern.error("it is in another zone than the paths before it, but a context has one snapshot"));
        }
        *top = top.ancestors().find(|above| dir.starts_with(above)).unwrap_or(top);
    }
    // If nothing exists, any directory in the right zone will do.
    let start = common.map(|(_, dir)| dir).or(patterns.first().map(|first| &*first.path));
    let mut above = start.into_iter().flat_map(Path::ancestors);
    let found =
        above.find_map(|dir| live.resolve(dir, &MountMap::identity()).ok().filter(|found| found.inode.is_dir()));
    Ok(found.map_or(FileId::ROOT, |found| found.node))
}

fn boundaries(parts: &Parts, live: &Viewpoint, dir: &Path) -> Result<Vec<PathBuf>> {
    let (tree, mut found) = (&parts.tree, Vec::new());
    for (index, site) in tree.zone_sites()? {
        let zones = tree.fs().zone_mounts(index)?.into_iter();
        let zones = zones.map(|mount| (mount.node, join(&site.path, &mount.path.join(&b'/'))));
        let buckets = parts.host.covered(index).into_iter().filter_map(|node| Some((node, tree.path(node).ok()?)));
        let points = zones.filter(|(_, path)| !dir.starts_with(path)).chain(buckets);
        for (node, path) in points {
            if live.resolve(&path, &MountMap::identity()).is_ok() || live.could_read(&tree.key(node)?, &path)? {
                found.push(path);
            }
        }
    }
    Ok(found)
}
