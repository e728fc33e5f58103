//! How one mount presents the file system: its root, the apparent owner of its files, and its connection kind.

use std::time::Duration;

use nexus_fuse_transport::{Attr, Time};
use nexus_kernel::model::Inode;
use nexus_kernel::model::mode::S_ISVTX;
use nexus_kernel::vfs::{Access, OpenFlags, Opened, check_access, open_or_create};
use nexus_kernel::{Error, FileId, FileSystem, RequestContext, Result, Timestamp, fs};

/// The FUSE node id of the mounted directory.
const FUSE_ROOT: u64 = nexus_fuse_transport::abi::ROOT_ID;

/// `st_blksize`.
pub(super) const BLOCK_BYTES: u32 = 4096;

/// How long Linux may cache entries and attributes that only change through this mount. It is finite because Linux
/// converts it to a deadline in jiffies.
pub(super) const LONG_TTL: Duration = Duration::from_secs(3600);

/// The cache lifetime for files that other nodes can change. Changes are invalidated explicitly, so this only bounds
/// staleness when a reply races with an invalidation.
pub(super) const FILE_TTL: Duration = Duration::from_secs(1);
/// The cache lifetime for names that cannot be invalidated reliably: directories (Linux keeps one while it caches names
/// in it), symbolic links (paths lead through them too), and all names if Linux cannot prune dentries.
pub(super) const NAME_TTL: Duration = Duration::from_millis(10);

/// The kind of a FUSE connection. It cannot change later: Linux remembers the requests that a daemon declined.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Coherence {
    /// The plain mount: it serves local files only, and Linux opens, caches and locks them without asking the daemon.
    #[default]
    Sole,
    /// The daemon sees every open, close and lock, so the mount can serve zones and attached buckets too.
    Shared,
}

/// The apparent owner and group of all files (`uid=` and `gid=`).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Ownership {
    /// The apparent owner.
    pub uid: Option<u32>,
    /// The apparent group.
    pub gid: Option<u32>,
}

impl Ownership {
    /// Returns the part of a chown that is to be stored. Setting an overridden id to its apparent value does nothing,
    /// and setting it to another value fails with EPERM.
    pub(super) fn accept(&self, uid: Option<u32>, gid: Option<u32>) -> Result<(Option<u32>, Option<u32>)> {
        fn one(shown: Option<u32>, wanted: Option<u32>) -> Result<Option<u32>> {
            match (shown, wanted) {
                (Some(shown), Some(wanted)) if shown == wanted => Ok(None),
                (Some(_), Some(_)) => Err(Error::NotPermitted),
                (Some(_), None) | (None, _) => Ok(wanted),
            }
        }
        Ok((one(self.uid, uid)?, one(self.gid, gid)?))
    }
}

/// How one mount presents the file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct View {
    /// The directory that is mounted.
    pub root: FileId,
    /// The apparent owner of the files.
    pub owner: Ownership,
    /// The kind of connection.
    pub coherence: Coherence,
}

impl View {
    /// Maps a FUSE node id to a file. The mounted directory and the FUSE root swap ids, so the mapping is one-to-one.
    pub(crate) fn node(&self, fuse_id: u64) -> FileId {
        FileId(self.swap(fuse_id))
    }

    /// Maps a file to its FUSE node id, which is also its `st_ino`.
    pub(super) fn fuse_id(&self, node: FileId) -> u64 {
        self.swap(node.0)
    }

    fn swap(&self, id: u64) -> u64 {
        match id {
            FUSE_ROOT => self.root.0,
            id if id == self.root.0 => FUSE_ROOT,
            id => id,
        }
    }

    /// Resolves a name; `None` if it does not exist. The root's parent is outside the mount, and shows as the root.
    pub(crate) fn lookup(
        &self,
        fs: &dyn FileSystem,
        ctx: &RequestContext,
        dir: FileId,
        name: &[u8],
    ) -> Result<Option<fs::Attr>> {
        match fs.lookup(ctx, dir, if dir == self.root && name == b".." { b"." } else { name }) {
            Err(Error::NotFound) => Ok(None),
            found => found.map(Some),
        }
    }

    /// The file that an entry of `dir` shows.
    pub(crate) fn listed(&self, dir: FileId, entry: &fs::DirEntry) -> FileId {
        if dir == self.root && entry.name == ".." { dir } else { entry.node }
    }

    /// CREATE. Somebody else may have created the file since Linux looked for it, and Linux checks no permissions on a
    /// file that it believes to be new. Unless the caller certainly has them, ESTALE makes Linux look again and check.
    pub(crate) fn create(
        &self,
        fs: &dyn FileSystem,
        ctx: &RequestContext,
        entry: (FileId, &[u8]),
        mode: u32,
        flags: OpenFlags,
    ) -> Result<(fs::Attr, Opened)> {
        open_or_create(fs, ctx, entry, mode & 0o7777, flags, &|found| {
            let shown = fs::Attr { inode: self.owned(found.inode), ..*found };
            // Linux has further rules for other users' files in a directory like /tmp.
            let is_sticky = || fs.getattr(ctx, entry.0, None).map_or(true, |dir| dir.inode.mode & S_ISVTX != 0);
            (ctx.is_root() || ctx.uid == shown.inode.uid || !is_sticky())
                && check_access(fs, ctx, &shown, Access::to_open(flags)).is_ok()
        })
    }

    pub(super) fn owned(&self, inode: Inode) -> Inode {
        Inode { uid: self.owner.uid.unwrap_or(inode.uid), gid: self.owner.gid.unwrap_or(inode.gid), ..inode }
    }

    /// Attributes as this mount shows them.
    pub(super) fn attr(&self, attr: &fs::Attr) -> Attr {
        let inode = self.owned(attr.inode);
        Attr {
            ino: self.fuse_id(attr.node),
            size: attr.size(),
            blocks: attr.blocks(),
            atime: time(inode.atime),
            mtime: time(inode.mtime),
            ctime: time(inode.ctime),
            btime: time(inode.btime),
            mode: inode.kind.mode_bits() | (inode.mode & 0o7777),
            nlink: inode.nlink,
            uid: inode.uid,
            gid: inode.gid,
            rdev: inode.rdev,
            blksize: BLOCK_BYTES,
        }
    }
}

fn time(time: Timestamp) -> Time {
    Time { sec: time.sec, nsec: time.nsec }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(root: u64) -> View {
        View { root: FileId(root), owner: Ownership::default(), coherence: Coherence::Sole }
    }

    #[test]
    fn ids_map_one_to_one_both_ways() {
        for root in [1, 77, (3 << 48) | 1] {
            let view = view(root);
            assert_eq!(view.node(1), FileId(root));
            assert_eq!(view.fuse_id(FileId(root)), 1);
            for id in [1, 2, 77, 78, (3 << 48) | 1] {
                assert_eq!(view.fuse_id(view.node(id)), id, "root {root}, id {id}");
            }
        }
    }

    #[test]
    fn shown_owner_can_be_set_to_itself_only() {
        let owner = Ownership { uid: Some(1000), gid: None };
        assert_eq!(owner.accept(Some(1000), Some(5)), Ok((None, Some(5))));
        assert_eq!(owner.accept(None, None), Ok((None, None)));
        assert_eq!(owner.accept(Some(0), None), Err(Error::NotPermitted));
        assert_eq!(Ownership::default().accept(Some(7), None), Ok((Some(7), None)));
    }
}
