//! [`Site`]: where an export or import works, and as whom. It can be sent to the daemon.

use nexus_kernel::fs::Attr;
use nexus_kernel::model::InodeFlags;
use nexus_kernel::vfs::{Follow, Groups, is_attached, walk};
use nexus_kernel::{FileId, FileSystem, Ino, RequestContext};
use serde::{Deserialize, Serialize};

use super::Directory;

const UNOPENED_BUCKET: &str = "a bucket is attached there but not open: mount the volume, and see `nexus-fuse status`";
const MOUNT_POINT_IN_SNAPSHOT: &str = "a zone or bucket is mounted there, and snapshots do not include those";

/// A directory, and the credentials of the command that works in it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Site {
    /// The directory's file id.
    pub root: u64,
    /// If that is in a snapshot, the directory that it is a copy of.
    pub live: Option<u64>,
    /// The paths of those two from the volume's root, if they have any.
    pub root_path: Option<Vec<u8>>,
    pub live_path: Option<Vec<u8>>,
    /// The directories that buckets are attached to, but do not cover now.
    pub unopened_buckets: Vec<u64>,
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
    pub umask: u32,
}

impl Site {
    /// Returns the same place with the ids that it has in `fs`. Each client numbers zones in its own way.
    pub fn translate(&self, fs: &dyn FileSystem) -> Option<Site> {
        let find = |id: u64, path: &Option<Vec<u8>>| {
            let found = walk(fs, &RequestContext::ROOT, FileId::ROOT, path.as_ref()?, Follow::Never).ok()?.attr.node;
            // The ids of a bucket's files hold only while they are referenced.
            (found.ino() == FileId(id).ino() && !is_attached(found)).then_some(found.0)
        };
        let live = self.live.map_or(Some(None), |live| find(live, &self.live_path).map(Some))?;
        let root = find(self.root, &self.root_path).filter(|_| self.unopened_buckets.is_empty())?;
        Some(Site { root, live, ..self.clone() })
    }

    /// Calls `work` with the directory in `fs`.
    pub fn enter<T>(&self, fs: &dyn FileSystem, work: impl FnOnce(&Directory<'_>) -> T) -> T {
        let mut ctx = RequestContext::new(self.uid, self.gid);
        (ctx.groups, ctx.umask) = (Groups::List(&self.groups), self.umask);
        let obstacle = |path: &[u8], dir: &Attr| match self.live {
            None => self.unopened_buckets.contains(&dir.node.0).then_some(UNOPENED_BUCKET),
            // A snapshot shows a mount point as an ordinary empty directory.
            Some(_) if path.is_empty() || dir.inode.size > 0 => None,
            Some(live) => {
                let Attr { node, inode } = walk(fs, &ctx, FileId(live), path, Follow::Never).ok()?.attr;
                let is_mounted = node.ino() == Ino::ROOT || inode.flags.has(InodeFlags::MOUNT);
                (is_mounted || self.unopened_buckets.contains(&node.0)).then_some(MOUNT_POINT_IN_SNAPSHOT)
            }
        };
        work(&Directory { fs, ctx, root: FileId(self.root), obstacle: &obstacle })
    }
}
