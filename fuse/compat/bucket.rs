//! The released API for attached buckets, implemented on [`BucketFs`].

#![allow(deprecated, missing_docs, reason = "these are the deprecated names")]

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use nexus::bucketfs::{BucketConfig, BucketFs};
use nexus::cloud::{Bucket, ObjectPrefetcher};
use nexus_fuse_transport::abi::init;
use nexus_fuse_transport::{Attr, SetAttr, SetTime, Settings, Time};
use nexus_kernel::command::{NewKind, RenameMode};
use nexus_kernel::ports::clock::Timestamp;
use nexus_kernel::vfs::{self, FileSystem, Handle, OpenFlags, Opened, Position, RequestContext};
use nexus_kernel::{Error, FileId, NexusFs, Result};
use parking_lot::Mutex;

const CTX: &RequestContext = &RequestContext::ROOT;
const RENAME_NOREPLACE: u32 = 1;

#[deprecated(note = "use `nexus::bucketfs::BucketConfig`")]
#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct View {
    pub refresh: Duration,
    pub read_only: bool,
    pub volume: Weak<NexusFs>,
    pub uid: u32,
    pub gid: u32,
    pub folder: PathBuf,
}

#[deprecated(note = "use `nexus::bucketfs::BucketFs`")]
#[doc(hidden)]
pub struct Attached {
    fs: BucketFs,
    /// The version that each handle opened.
    opened: Mutex<HashMap<u64, u64>>,
    /// The version of each file that was last read.
    pages: Mutex<HashMap<u64, u64>>,
}

impl Attached {
    pub fn new(bucket: Bucket, view: View, reads: Arc<ObjectPrefetcher>) -> Attached {
        let View { refresh, read_only, volume, uid, gid, folder } = view;
        let config = BucketConfig { refresh, read_only, volume, uid, gid, ..BucketConfig::new(folder) };
        let fs = BucketFs::without_retries(bucket, config, reads);
        Attached { fs, opened: Mutex::default(), pages: Mutex::default() }
    }

    pub fn settings() -> Settings {
        let listings = init::PARALLEL_DIROPS | init::DO_READDIRPLUS | init::READDIRPLUS_AUTO;
        Settings { wanted: init::ASYNC_READ | init::AUTO_INVAL_DATA | listings, ..Settings::default() }
    }

    pub fn lookup(&self, parent: u64, name: &[u8]) -> Result<Option<(u64, Attr)>> {
        match self.fs.lookup(CTX, FileId(parent), name) {
            Err(Error::NotFound) => Ok(None),
            found => found.map(|attr| Some((attr.node.0, fuse_attr(attr)))),
        }
    }

    pub fn getattr(&self, id: u64) -> Result<Attr> {
        self.fs.getattr(CTX, FileId(id), None).map(fuse_attr)
    }

    pub fn setattr(&self, id: u64, set: &SetAttr) -> Result<Attr> {
        self.fs.setattr(CTX, FileId(id), None, &attr_change(set)).map(fuse_attr)
    }

    pub fn open(&self, id: u64, writes: bool) -> Result<u64> {
        self.fs.open(CTX, FileId(id), OpenFlags { write: writes, ..OpenFlags::READ }).map(|opened| self.track(opened))
    }

    fn track(&self, Opened { handle, version }: Opened) -> u64 {
        self.opened.lock().extend(version.map(|version| (handle.0, version)));
        handle.0
    }

    pub fn has_pages(&self, id: u64, handle: u64) -> bool {
        let version = self.opened.lock().get(&handle).copied();
        version.is_some() && self.pages.lock().get(&id).copied() == version
    }

    pub fn read(&self, id: u64, handle: u64, offset: u64, out: &mut [u8]) -> Result<usize> {
        let len = self.fs.read(CTX, FileId(id), Handle(handle), offset, out)?;
        let version = self.opened.lock().get(&handle).copied();
        self.pages.lock().extend(version.map(|version| (id, version)));
        Ok(len)
    }

    pub fn write(&self, id: u64, offset: u64, data: &[u8]) -> Result<u32> {
        self.pages.lock().remove(&id);
        self.fs.write(CTX, FileId(id), Handle::NONE, Position::At(offset), data).map(|len| len as u32)
    }

    pub fn commit(&self, id: u64) -> Result<()> {
        self.fs.fsync(CTX, FileId(id), Handle::NONE, false)
    }

    pub fn release(&self, id: u64, handle: u64) {
        self.opened.lock().remove(&handle);
        // It cannot fail: a file that is not uploaded is kept on disk.
        let _ = self.fs.release(CTX, FileId(id), Handle(handle));
    }

    pub fn opendir(&self, id: u64) -> Result<u64> {
        self.fs.opendir(CTX, FileId(id)).map(|handle| handle.0)
    }

    pub fn create_new(&self, parent: u64, name: &[u8]) -> Result<u64> {
        self.fs.mknod(CTX, FileId(parent), name, NewKind::Regular, 0o644).map(|attr| attr.node.0)
    }

    pub fn create(&self, parent: u64, name: &[u8], cuts: bool) -> Result<(u64, u64)> {
        let flags = OpenFlags { truncate: cuts, ..OpenFlags::READ_WRITE };
        match vfs::open_or_create(&self.fs, CTX, (FileId(parent), name), 0o644, flags, &|_| true) {
            Err(Error::Stale) if self.is_dir(parent, name) => Err(Error::IsDirectory),
            created => created.map(|(attr, opened)| (attr.node.0, self.track(opened))),
        }
    }

    fn is_dir(&self, parent: u64, name: &[u8]) -> bool {
        let found = self.fs.lookup(CTX, FileId(parent), name).inspect(|attr| self.fs.forget(attr.node, 1));
        found.is_ok_and(|attr| attr.inode.is_dir())
    }

    pub fn mkdir(&self, parent: u64, name: &[u8]) -> Result<u64> {
        self.fs.mknod(CTX, FileId(parent), name, NewKind::Directory, 0o755).map(|attr| attr.node.0)
    }

    pub fn unlink(&self, parent: u64, name: &[u8]) -> Result<()> {
        self.fs.unlink(CTX, FileId(parent), name)
    }

    pub fn rmdir(&self, parent: u64, name: &[u8]) -> Result<()> {
        self.fs.rmdir(CTX, FileId(parent), name)
    }

    pub fn rename(&self, parent: u64, name: &[u8], new_parent: u64, new_name: &[u8], flags: u32) -> Result<()> {
        let mode = match flags {
            0 => RenameMode::Replace,
            RENAME_NOREPLACE => RenameMode::NoReplace,
            _ => return Err(Error::Invalid),
        };
        self.fs.rename(CTX, (FileId(parent), name), (FileId(new_parent), new_name), mode, false)
    }
}

fn fuse_attr(nexus_kernel::fs::Attr { node, inode }: nexus_kernel::fs::Attr) -> Attr {
    let time = Time { sec: inode.mtime.sec, nsec: inode.mtime.nsec };
    Attr {
        ino: node.0,
        size: inode.size,
        blocks: inode.size.div_ceil(512),
        atime: time,
        mtime: time,
        ctime: time,
        btime: time,
        mode: inode.kind.mode_bits() | inode.mode,
        nlink: inode.nlink,
        uid: inode.uid,
        gid: inode.gid,
        rdev: 0,
        blksize: 4096,
    }
}

fn attr_change(set: &SetAttr) -> vfs::SetAttr {
    let time = |time| match time {
        SetTime::Now => vfs::SetTime::Now,
        SetTime::At(Time { sec, nsec }) => vfs::SetTime::At(Timestamp { sec, nsec }),
    };
    let SetAttr { mode, uid, gid, size, atime, mtime, .. } = *set;
    vfs::SetAttr { mode, uid, gid, size, atime: atime.map(time), mtime: mtime.map(time) }
}

#[cfg(test)]
mod tests {
    use nexus::cloud::TransferMemory;

    use super::*;

    #[test]
    fn the_released_methods_work() {
        let staging = tempfile::tempdir().unwrap();
        let folder = staging.path().to_owned();
        let view = View { refresh: Duration::ZERO, read_only: false, volume: Weak::new(), uid: 7, gid: 8, folder };
        let reads = ObjectPrefetcher::new(TransferMemory::new(32 << 20).share()).unwrap();
        let fs = Attached::new(Bucket::in_memory().unwrap(), view, reads);
        let dir = fs.mkdir(1, b"d").unwrap();
        assert_eq!(fs.create(1, b"d", true), Err(Error::IsDirectory));
        for content in [&b"first"[..], b"two"] {
            let (id, handle) = fs.create(dir, b"f", true).unwrap();
            fs.write(id, 0, content).unwrap();
            fs.commit(id).unwrap();
            fs.release(id, handle);
        }
        assert_eq!(fs.create_new(dir, b"f"), Err(Error::Exists));
        fs.rename(dir, b"f", 1, b"g", RENAME_NOREPLACE).unwrap();
        let (id, attr) = fs.lookup(1, b"g").unwrap().unwrap();
        assert_eq!((attr.size, attr.mode, attr.uid), (3, 0o100_644, 7));
        for is_cached in [false, true] {
            let handle = fs.open(id, false).unwrap();
            assert_eq!(fs.has_pages(id, handle), is_cached);
            assert_eq!(fs.read(id, handle, 0, &mut [0; 9]), Ok(3));
            fs.release(id, handle);
        }
        fs.unlink(1, b"g").unwrap();
        fs.rmdir(1, b"d").unwrap();
        assert_eq!(fs.lookup(1, b"d"), Ok(None));
    }
}
