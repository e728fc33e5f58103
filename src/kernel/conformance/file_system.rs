//! The suite for [`FileSystem`]. It needs an empty, writable file system.
//!
//! Links, extended attributes and the like are optional: a file system may refuse them, but must then change nothing.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use crate::command::{NewKind, RenameMode, XattrMode};
use crate::error::{Error, Result};
use crate::fs::{LockRequest, LockTicket, Seek, XattrFlags};
use crate::ids::FileId;
use crate::model::FileKind;
use crate::vfs::{
    FileSystem, Follow, Handle, OpenFlags, Position, RequestContext, SetAttr, open_or_create, walk, walk_to_parent,
};

const CTX: &RequestContext = &RequestContext::ROOT;

/// Runs every case, each in a directory of its own below `root`.
pub fn run(fs: &dyn FileSystem, root: FileId) {
    let cases: [fn(&Dir<'_>); 12] = [
        names_are_created_found_and_removed,
        content_is_read_back,
        truncation_cuts_and_extends,
        appends_go_to_the_end,
        create_never_opens_an_existing_file,
        renames_move_and_replace,
        listings_resume_at_any_cookie,
        an_unlinked_file_stays_usable_while_it_is_open,
        the_version_changes_with_the_content,
        optional_features_work_or_change_nothing,
        locks_conflict_between_owners,
        paths_resolve,
    ];
    for (number, case) in cases.into_iter().enumerate() {
        case(&Dir { fs, id: root }.mkdir(&format!("case-{number}")));
    }
}

struct Dir<'a> {
    fs: &'a dyn FileSystem,
    id: FileId,
}

impl<'a> Dir<'a> {
    fn mkdir(&self, name: &str) -> Dir<'a> {
        Dir { fs: self.fs, id: self.fs.mknod(CTX, self.id, name.as_bytes(), NewKind::Directory, 0o755).unwrap().node }
    }

    fn find(&self, name: &str) -> Result<FileId> {
        self.fs.lookup(CTX, self.id, name.as_bytes()).map(|attr| attr.node)
    }

    fn put(&self, name: &str, data: &[u8]) -> FileId {
        let (attr, opened) = self.fs.create(CTX, self.id, name.as_bytes(), 0o644, OpenFlags::WRITE).unwrap();
        assert_eq!(self.fs.write(CTX, attr.node, opened.handle, Position::At(0), data), Ok(data.len()));
        self.close(attr.node, opened.handle);
        attr.node
    }

    fn open(&self, name: &str, flags: OpenFlags) -> (FileId, Handle) {
        let file = self.find(name).unwrap();
        (file, self.fs.open(CTX, file, flags).unwrap().handle)
    }

    fn close(&self, file: FileId, handle: Handle) {
        self.fs.flush(CTX, file, handle, 0).unwrap();
        self.fs.release(CTX, file, handle).unwrap();
    }

    fn read(&self, file: FileId, handle: Handle, offset: u64) -> Vec<u8> {
        let mut out = vec![0xa5; 1 << 16];
        let len = self.fs.read(CTX, file, handle, offset, &mut out).unwrap();
        out.truncate(len);
        out
    }

    fn get(&self, name: &str) -> Vec<u8> {
        let (file, handle) = self.open(name, OpenFlags::READ);
        let data = self.read(file, handle, 0);
        assert_eq!(self.fs.getattr(CTX, file, Some(handle)).unwrap().size(), data.len() as u64);
        self.close(file, handle);
        data
    }

    fn rename(&self, name: &str, to: &Dir<'_>, new_name: &str, mode: RenameMode) -> Result<()> {
        self.fs.rename(CTX, (self.id, name.as_bytes()), (to.id, new_name.as_bytes()), mode, false)
    }

    /// Lists the directory, accepting at most `per_call` entries in each call.
    fn list(&self, per_call: usize, with_attr: bool) -> BTreeMap<String, FileKind> {
        let (handle, mut cookie, mut found) = (self.fs.opendir(CTX, self.id).unwrap(), 0, BTreeMap::new());
        loop {
            let (start, mut taken) = (cookie, 0);
            let mut sink = |entry: crate::fs::DirEntry| {
                if taken == per_call {
                    return ControlFlow::Break(());
                }
                assert!(entry.attr.is_none_or(|attr| with_attr && attr.node == entry.node));
                let name = String::from_utf8(entry.name.to_vec()).unwrap();
                assert_eq!(found.insert(name, entry.kind), None, "an entry is listed twice");
                (cookie, taken) = (entry.cookie, taken + 1);
                ControlFlow::Continue(())
            };
            self.fs.readdir(CTX, self.id, handle, start, with_attr, &mut sink).unwrap();
            if taken == 0 {
                self.fs.releasedir(CTX, self.id, handle).unwrap();
                return found;
            }
        }
    }
}

fn names_are_created_found_and_removed(dir: &Dir<'_>) {
    let fs = dir.fs;
    assert_eq!(dir.find("file"), Err(Error::NotFound));
    assert_eq!(dir.find(&"x".repeat(256)), Err(Error::NameTooLong));
    let (file, sub) = (dir.put("file", b"data"), dir.mkdir("sub"));
    assert_eq!((dir.find("file"), dir.find("sub")), (Ok(file), Ok(sub.id)));
    assert_eq!((sub.find("."), sub.find("..")), (Ok(sub.id), Ok(dir.id)));
    assert_eq!(fs.lookup(CTX, file, b".").map(|attr| attr.inode.kind), Ok(FileKind::Regular));
    assert_eq!(fs.lookup(CTX, file, b"below").err(), Some(Error::NotDirectory));
    assert_eq!(fs.mknod(CTX, dir.id, b"file", NewKind::Directory, 0o755).err(), Some(Error::Exists));
    assert_eq!(fs.open(CTX, sub.id, OpenFlags::READ).err(), Some(Error::IsDirectory));
    assert_eq!(fs.opendir(CTX, file), Err(Error::NotDirectory));
    assert_eq!(fs.unlink(CTX, dir.id, b"sub"), Err(Error::IsDirectory));
    assert_eq!(fs.rmdir(CTX, dir.id, b"file"), Err(Error::NotDirectory));
    sub.put("inner", b"");
    assert_eq!(fs.rmdir(CTX, dir.id, b"sub"), Err(Error::NotEmpty));
    fs.unlink(CTX, sub.id, b"inner").unwrap();
    fs.rmdir(CTX, dir.id, b"sub").unwrap();
    fs.unlink(CTX, dir.id, b"file").unwrap();
    assert_eq!(fs.unlink(CTX, dir.id, b"file"), Err(Error::NotFound));
    assert_eq!(dir.list(100, false).len(), 2);
    assert!(fs.statfs(CTX, dir.id).unwrap().free_inodes > 0);
}

fn content_is_read_back(dir: &Dir<'_>) {
    dir.put("file", b"hello world");
    let (file, handle) = dir.open("file", OpenFlags::READ_WRITE);
    assert_eq!(dir.read(file, handle, 6), b"world");
    assert_eq!(dir.read(file, handle, 1000), b"");
    assert_eq!(dir.fs.write(CTX, file, handle, Position::At(13), b"!"), Ok(1));
    assert_eq!(dir.read(file, handle, 6), b"world\0\0!", "a gap reads as zeros");
    dir.fs.fsync(CTX, file, handle, false).unwrap();
    assert_eq!(dir.fs.seek(CTX, file, handle, 3, Seek::Data), Ok(3));
    assert_eq!(dir.fs.seek(CTX, file, handle, 3, Seek::Hole), Ok(14));
    assert_eq!(dir.fs.seek(CTX, file, handle, 14, Seek::Data), Err(Error::NoSuchOffset));
    dir.close(file, handle);
    assert_eq!(dir.get("file"), b"hello world\0\0!");
}

fn truncation_cuts_and_extends(dir: &Dir<'_>) {
    let resize = |size| SetAttr { size: Some(size), ..SetAttr::default() };
    let file = dir.put("file", b"0123456789");
    assert_eq!(dir.fs.setattr(CTX, file, None, &resize(4)).unwrap().size(), 4);
    let (file, handle) = dir.open("file", OpenFlags::WRITE);
    assert_eq!(dir.fs.setattr(CTX, file, Some(handle), &resize(6)).unwrap().size(), 6);
    dir.close(file, handle);
    assert_eq!(dir.get("file"), b"0123\0\0");
    let (file, handle) = dir.open("file", OpenFlags { truncate: true, ..OpenFlags::WRITE });
    dir.close(file, handle);
    assert_eq!(dir.get("file"), b"");
}

fn appends_go_to_the_end(dir: &Dir<'_>) {
    dir.put("log", b"a");
    let open = || dir.open("log", OpenFlags { append: true, ..OpenFlags::WRITE });
    let writers = [open(), open()];
    std::thread::scope(|scope| {
        for (file, handle) in writers {
            let append = move |_| assert_eq!(dir.fs.write(CTX, file, handle, Position::End, b"bc"), Ok(2));
            scope.spawn(move || (0..50).for_each(append));
        }
    });
    writers.into_iter().for_each(|(file, handle)| dir.close(file, handle));
    assert_eq!(dir.get("log"), [&b"a"[..], &b"bc".repeat(100)].concat());
}

fn create_never_opens_an_existing_file(dir: &Dir<'_>) {
    let file = dir.put("file", b"kept");
    let truncate = OpenFlags { truncate: true, ..OpenFlags::WRITE };
    assert_eq!(dir.fs.create(CTX, dir.id, b"file", 0o644, truncate).err(), Some(Error::Exists));
    let open = |flags, is_allowed| open_or_create(dir.fs, CTX, (dir.id, b"file"), 0o644, flags, &|_| is_allowed);
    assert_eq!(open(OpenFlags { exclusive: true, ..truncate }, true).err(), Some(Error::Exists));
    assert_eq!(open(truncate, false).err(), Some(Error::Stale));
    assert_eq!(dir.get("file"), b"kept");
    let (attr, opened) = open(truncate, true).unwrap();
    assert_eq!((attr.node, attr.size()), (file, 0));
    dir.close(file, opened.handle);
}

fn renames_move_and_replace(dir: &Dir<'_>) {
    let sub = dir.mkdir("sub");
    let file = dir.put("a", b"first");
    sub.put("b", b"second");
    assert_eq!(dir.rename("none", &sub, "c", RenameMode::Replace), Err(Error::NotFound));
    assert_eq!(dir.rename("a", &sub, "b", RenameMode::NoReplace), Err(Error::Exists));
    assert_eq!(sub.get("b"), b"second");
    dir.rename("a", &sub, "b", RenameMode::Replace).unwrap();
    assert_eq!((dir.find("a"), sub.find("b")), (Err(Error::NotFound), Ok(file)));
    assert_eq!(sub.get("b"), b"first");
    match dir.rename("sub", dir, "moved", RenameMode::Replace) {
        // mv(1) copies then.
        Err(Error::CrossZone) => assert_eq!(dir.find("sub"), Ok(sub.id)),
        result => assert_eq!((result, dir.find("moved")), (Ok(()), Ok(sub.id))),
    }
    assert_eq!(sub.get("b"), b"first");
}

fn listings_resume_at_any_cookie(dir: &Dir<'_>) {
    let mut expected = BTreeMap::from([".", "..", "sub"].map(|name| (name.to_owned(), FileKind::Directory)));
    dir.mkdir("sub");
    for name in (0..20).map(|number| format!("file-{number}")) {
        dir.put(&name, b"x");
        expected.insert(name, FileKind::Regular);
    }
    for (per_call, with_attr) in [(1, false), (3, true), (1000, true)] {
        assert_eq!(dir.list(per_call, with_attr), expected, "{per_call} per call");
    }
}

fn an_unlinked_file_stays_usable_while_it_is_open(dir: &Dir<'_>) {
    let (attr, opened) = dir.fs.create(CTX, dir.id, b"file", 0o644, OpenFlags::READ_WRITE).unwrap();
    dir.fs.unlink(CTX, dir.id, b"file").unwrap();
    assert_eq!(dir.fs.write(CTX, attr.node, opened.handle, Position::At(0), b"still here"), Ok(10));
    assert_eq!(dir.read(attr.node, opened.handle, 0), b"still here");
    dir.close(attr.node, opened.handle);
    dir.fs.forget(attr.node, 1);
    assert_eq!(dir.find("file"), Err(Error::NotFound), "closing does not bring the name back");
    assert_ne!(dir.put("file", b"new"), attr.node, "ids are not reused");
}

fn the_version_changes_with_the_content(dir: &Dir<'_>) {
    let version = || {
        let file = dir.find("file").unwrap();
        let opened = dir.fs.open(CTX, file, OpenFlags::READ).unwrap();
        dir.close(file, opened.handle);
        opened.version
    };
    dir.put("file", b"one");
    let before = version();
    assert_eq!(version(), before);
    let (file, handle) = dir.open("file", OpenFlags::WRITE);
    dir.fs.write(CTX, file, handle, Position::At(0), b"other").unwrap();
    dir.close(file, handle);
    assert!(before.is_none() || version() != before);
}

fn optional_features_work_or_change_nothing(dir: &Dir<'_>) {
    fn supported<T>(result: Result<T>) -> Option<T> {
        (!matches!(result, Err(Error::NotSupported | Error::NotPermitted))).then(|| result.unwrap())
    }
    let (fs, file) = (dir.fs, dir.put("file", b"data"));
    match supported(fs.link(CTX, file, dir.id, b"link")) {
        Some(attr) => assert_eq!((attr.node, attr.inode.nlink, dir.get("link")), (file, 2, b"data".to_vec())),
        None => assert_eq!(dir.find("link"), Err(Error::NotFound)),
    }
    match supported(fs.mknod(CTX, dir.id, b"symlink", NewKind::Symlink(b"file".to_vec()), 0o777)) {
        Some(attr) => assert_eq!(fs.readlink(CTX, attr.node).unwrap(), "file"),
        None => assert_eq!(dir.find("symlink"), Err(Error::NotFound)),
    }
    assert_eq!(fs.readlink(CTX, file), Err(Error::Invalid));
    let flags = XattrFlags { mode: XattrMode::Set, kill_setgid: false };
    if supported(fs.setxattr(CTX, file, b"user.key", b"value", flags)).is_some() {
        assert_eq!(fs.getxattr(CTX, file, b"user.key").unwrap(), "value");
        assert_eq!(fs.listxattr(CTX, file).unwrap(), b"user.key\0");
        fs.removexattr(CTX, file, b"user.key").unwrap();
    }
    assert_eq!(fs.getxattr(CTX, file, b"user.key"), Err(Error::NoAttribute));
    dir.put("copy", b"");
    let (source, target) = (dir.open("file", OpenFlags::READ), dir.open("copy", OpenFlags::WRITE));
    let copied = supported(fs.copy_file_range(CTX, (source.0, source.1, 1), (target.0, target.1, 0), 100));
    [source, target].into_iter().for_each(|(file, handle)| dir.close(file, handle));
    assert_eq!(dir.get("copy"), copied.map_or(&b""[..], |_| b"ata"));
}

fn locks_conflict_between_owners(dir: &Dir<'_>) {
    let fs = dir.fs;
    dir.put("file", b"");
    let ((file, first), (_, second)) =
        (dir.open("file", OpenFlags::READ_WRITE), dir.open("file", OpenFlags::READ_WRITE));
    let range = |owner, exclusive, start, end| LockRequest { owner, flock: false, pid: 7, exclusive, start, end };
    fs.lock(CTX, file, first, &range(1, true, 0, 9), false).unwrap();
    assert_eq!(fs.lock(CTX, file, second, &range(2, false, 9, 20), false), Err(Error::Conflict));
    let found = fs.test_lock(CTX, file, &range(2, false, 5, 5)).unwrap().unwrap().lock;
    assert_eq!((found.start, found.end, found.exclusive, found.pid), (0, 9, true, 7));
    fs.unlock(CTX, file, &range(1, false, 9, 9)).unwrap();
    fs.lock(CTX, file, second, &range(2, false, 9, 20), false).unwrap();

    let cancelled = LockTicket::default();
    cancelled.cancel();
    let ctx = RequestContext { cancel: Some(&cancelled), ..*CTX };
    assert_eq!(fs.lock(&ctx, file, second, &range(2, true, 0, 0), true), Err(Error::Interrupted));
    std::thread::scope(|scope| {
        let waiter = scope.spawn(|| fs.lock(CTX, file, second, &range(2, true, 0, 0), true));
        fs.flush(CTX, file, first, 1).unwrap();
        assert_eq!(waiter.join().unwrap(), Ok(()), "closing a descriptor releases its process's locks");
    });

    let flock = |owner| LockRequest { flock: true, ..range(owner, true, 0, u64::MAX) };
    fs.lock(CTX, file, first, &flock(3), false).unwrap();
    fs.flush(CTX, file, first, 1).unwrap();
    assert_eq!(fs.lock(CTX, file, second, &flock(4), false), Err(Error::Conflict), "flock lasts until the release");
    fs.release(CTX, file, first).unwrap();
    fs.lock(CTX, file, second, &flock(4), false).unwrap();
    dir.close(file, second);
}

fn paths_resolve(dir: &Dir<'_>) {
    let file = dir.mkdir("a").mkdir("b").put("file", b"");
    let find = |path: &str| walk(dir.fs, CTX, dir.id, path.as_bytes(), Follow::All).map(|found| found.id());
    for path in ["a/b/file", "/a//b/./file", "a/b/../b/file", "../../a/b/file"] {
        assert_eq!(find(path), Ok(file), "{path}");
    }
    assert_eq!((find("/"), find("")), (Ok(dir.id), Err(Error::NotFound)));
    assert_eq!((find("a/b/file/"), find("a/b/file/..")), (Err(Error::NotDirectory), Err(Error::NotDirectory)));
    let (parent, name) = walk_to_parent(dir.fs, CTX, dir.id, b"a/b/new/").unwrap();
    assert_eq!((Ok(parent.id()), name), (find("a/b"), &b"new"[..]));
}
