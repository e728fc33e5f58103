//! Tests over a file system that misbehaves as a server can.

use std::io::{ErrorKind, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};

use nexus_kernel::command::NewKind;
use nexus_kernel::fs::{Attr, DirEntry};
use nexus_kernel::model::FileKind;
use nexus_kernel::vfs::{DirSink, Handle, OpenFlags, Opened};
use nexus_kernel::{Error, FileId, FileSystem, RequestContext, Result};
use rustix::io::Errno;

use super::{errno, names, volume};
use crate::{File, Fs};

struct Faulty {
    inner: Arc<dyn FileSystem>,
    /// The only entry of every listing, at every cookie.
    listed: Option<&'static str>,
    /// How many more lookups fail.
    stale_lookups: AtomicUsize,
    loses_writes: bool,
    references: AtomicI64,
}

impl Faulty {
    fn over(fs: &Fs) -> Faulty {
        let inner = fs.file_system().clone();
        Faulty { inner, listed: None, stale_lookups: 0.into(), loses_writes: false, references: 0.into() }
    }

    fn into_fs(self) -> Fs {
        Fs::new(Arc::new(self), FileId::ROOT)
    }

    fn counted<T>(&self, result: Result<T>) -> Result<T> {
        self.references.fetch_add(result.is_ok().into(), Ordering::SeqCst);
        result
    }
}

impl FileSystem for Faulty {
    nexus_kernel::forward!(inner: getattr, setattr, set_protection, readlink, link, unlink, rmdir, rename, open,
        tmpfile, read, write, release, fsync, fallocate, seek, copy_file_range, opendir, releasedir, fsyncdir, statfs,
        getxattr, setxattr, listxattr, removexattr, test_lock, lock, unlock, errno, cache);

    fn lookup(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<Attr> {
        match self.stale_lookups.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1)) {
            Ok(_) => Err(Error::Stale),
            Err(_) => self.counted(self.inner.lookup(ctx, dir, name)),
        }
    }

    fn forget(&self, _: FileId, count: u64) {
        self.references.fetch_sub(count as i64, Ordering::SeqCst);
    }

    fn mknod(&self, ctx: &RequestContext, dir: FileId, name: &[u8], kind: NewKind, mode: u32) -> Result<Attr> {
        self.counted(self.inner.mknod(ctx, dir, name, kind, mode))
    }

    fn create(
        &self,
        ctx: &RequestContext,
        dir: FileId,
        name: &[u8],
        mode: u32,
        how: OpenFlags,
    ) -> Result<(Attr, Opened)> {
        self.counted(self.inner.create(ctx, dir, name, mode, how))
    }

    fn flush(&self, ctx: &RequestContext, file: FileId, handle: Handle, owner: u64) -> Result<()> {
        if self.loses_writes {
            Err(Error::Io("the disk is gone".into()))
        } else {
            self.inner.flush(ctx, file, handle, owner)
        }
    }

    fn readdir(
        &self,
        ctx: &RequestContext,
        dir: FileId,
        handle: Handle,
        cookie: u64,
        with_attr: bool,
        sink: &mut DirSink<'_>,
    ) -> Result<()> {
        if let Some(name) = self.listed {
            let _ = sink(DirEntry { cookie: 1, node: dir, kind: FileKind::Directory, name: name.into(), attr: None });
            return Ok(());
        }
        self.inner.readdir(ctx, dir, handle, cookie, with_attr, &mut |entry| {
            let has_attr = entry.attr.is_some();
            let flow = sink(entry);
            self.references.fetch_add((has_attr && flow.is_continue()).into(), Ordering::SeqCst);
            flow
        })
    }
}

#[test]
fn a_listing_never_yields_a_name_that_leads_elsewhere() {
    let (_dir, fs) = volume();
    for name in ["", ".", "..", "/", "/etc/passwd", "../x", "a/b", "a\0"] {
        let entries: Vec<_> =
            Faulty { listed: Some(name), ..Faulty::over(&fs) }.into_fs().read_dir("/").unwrap().collect();
        assert!(matches!(entries[..], [Err(_)]), "{name:?} gave {entries:?}");
    }
}

#[test]
fn a_stale_path_is_resolved_again_but_not_forever() {
    let (_dir, fs) = volume();
    Faulty { stale_lookups: 3.into(), ..Faulty::over(&fs) }.into_fs().write("f", "x").unwrap();
    assert_eq!(fs.read("f").unwrap(), b"x");
    assert_eq!(
        errno(Faulty { stale_lookups: usize::MAX.into(), ..Faulty::over(&fs) }.into_fs().read("f")),
        Errno::STALE
    );
}

#[test]
fn a_write_that_fails_late_is_reported_with_its_message() {
    let (_dir, fs) = volume();
    let faulty = Faulty { loses_writes: true, ..Faulty::over(&fs) }.into_fs();
    let error = faulty.write("f", "x").unwrap_err();
    assert_eq!((error.kind(), error.to_string().as_str()), (ErrorKind::Other, "the disk is gone"));
    let mut file = File::create(&faulty, "f").unwrap();
    file.write_all(b"x").unwrap();
    assert!(file.flush().is_err() && file.close().is_err());
    assert!(!fs.volume().unwrap().fs().is_open(fs.metadata("f").unwrap().file_id()));
}

#[test]
fn every_reference_is_returned() {
    let (_dir, fs) = volume();
    let counting = Arc::new(Faulty::over(&fs));
    let fs = Fs::new(counting.clone(), FileId::ROOT);
    fs.create_dir_all("a/b").and(fs.symlink("b/f", "a/link")).and(fs.write("a/link", "x")).unwrap();
    assert_eq!(fs.subtree("a").unwrap().read("link").unwrap(), b"x");
    assert_eq!(names(&fs, "a"), ["b", "link"]);
    assert!(fs.read("a").is_err() && fs.read_dir("a/link").is_err());
    fs.remove_dir_all("a").unwrap();
    assert_eq!(counting.references.load(Ordering::SeqCst), 0);
}
