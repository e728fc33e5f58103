//! [`Dir`]: a directory of any file system, and the small script language that the tests share.

use std::ops::ControlFlow;

use nexus_kernel::command::{NewKind, XattrMode};
use nexus_kernel::fs::XattrFlags;
use nexus_kernel::vfs::{OpenFlags, Position, SetAttr, SetTime};
use nexus_kernel::{FileSystem, RequestContext};

use super::*;

const CTX: &RequestContext = &RequestContext::ROOT;

/// A directory, with operations by path.
pub struct Dir<F: ?Sized = NexusFs> {
    pub fs: Arc<F>,
    pub id: FileId,
    pub _branch: Option<OpenBranch>,
}

impl<F: FileSystem + ?Sized> Dir<F> {
    pub fn at(&self, path: &str) -> Dir<F> {
        Dir { fs: self.fs.clone(), id: self.stat(path).node, _branch: None }
    }

    pub fn find(&self, path: &str) -> Result<Attr> {
        let mut names = path.split('/').filter(|name| !name.is_empty());
        names.try_fold(self.fs.getattr(CTX, self.id, None)?, |dir, name| self.fs.lookup(CTX, dir.node, name.as_bytes()))
    }

    pub fn stat(&self, path: &str) -> Attr {
        self.find(path).unwrap()
    }

    /// Returns a path's directory, which is created if it is missing, and its last name.
    pub fn parent<'a>(&self, path: &'a str) -> Result<(FileId, &'a [u8])> {
        let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
        if self.find(dir).is_err() {
            self.mknod(dir, NewKind::Directory, 0o755)?;
        }
        Ok((self.find(dir)?.node, name.as_bytes()))
    }

    pub fn mknod(&self, path: &str, kind: NewKind, mode: u32) -> Result<()> {
        let (dir, name) = self.parent(path)?;
        self.fs.mknod(CTX, dir, name, kind, mode).map(drop)
    }

    pub fn write_at(&self, path: &str, offset: u64, bytes: &[u8], truncate: bool) -> Result<()> {
        let (dir, name) = self.parent(path)?;
        let (attr, opened) = match self.find(path) {
            Ok(attr) if attr.inode.kind != FileKind::Regular => return Err(nexus_kernel::Error::Exists),
            Ok(attr) => (attr, self.fs.open(CTX, attr.node, OpenFlags { truncate, ..OpenFlags::WRITE })?),
            Err(_) => self.fs.create(CTX, dir, name, 0o644, OpenFlags::WRITE)?,
        };
        assert_eq!(self.fs.write(CTX, attr.node, opened.handle, Position::At(offset), bytes)?, bytes.len());
        self.fs.release(CTX, attr.node, opened.handle)
    }

    pub fn link_target(&self, file: FileId) -> String {
        lossy(&self.fs.readlink(CTX, file).unwrap())
    }

    pub fn write(&self, path: &str, bytes: &[u8]) -> Result<()> {
        self.write_at(path, 0, bytes, true)
    }

    pub fn read_file(&self, file: FileId, offset: u64, len: u64) -> Vec<u8> {
        let mut bytes = vec![0; len as usize];
        let handle = self.fs.open(CTX, file, OpenFlags::READ).unwrap().handle;
        let count = self.fs.read(CTX, file, handle, offset, &mut bytes).unwrap();
        self.fs.release(CTX, file, handle).unwrap();
        bytes.truncate(count);
        bytes
    }

    pub fn read(&self, path: &str) -> Vec<u8> {
        let attr = self.stat(path);
        self.read_file(attr.node, 0, attr.inode.size)
    }

    pub fn rename(&self, from: &str, to: &str, mode: RenameMode) -> Result<()> {
        let ((dir, name), (new_dir, new_name)) = (self.parent(from)?, self.parent(to)?);
        self.fs.rename(CTX, (dir, name), (new_dir, new_name), mode, false)
    }

    pub fn remove(&self, path: &str) -> Result<()> {
        let (dir, name) = self.parent(path)?;
        if !self.find(path)?.inode.is_dir() {
            return self.fs.unlink(CTX, dir, name);
        }
        self.at(path).names().iter().try_for_each(|child| self.remove(&format!("{path}/{child}")))?;
        self.fs.rmdir(CTX, dir, name)
    }

    pub fn setattr(&self, path: &str, change: SetAttr) -> Result<()> {
        self.fs.setattr(CTX, self.find(path)?.node, None, &change).map(drop)
    }

    /// Runs commands that are separated by `;`. `PATH=TEXT` writes a file in place, with `,` for a line feed, and `save`
    /// does so as editors do, through a new inode.
    pub fn run(&self, script: &str) {
        for command in script.split(';').filter(|command| !command.trim().is_empty()) {
            self.try_run(command).unwrap_or_else(|error| panic!("{command}: {error}"));
        }
    }

    pub fn try_run(&self, command: &str) -> Result<()> {
        let no_change = SetAttr::default();
        match command.split_whitespace().collect::<Vec<_>>()[..] {
            ["mkdir", path] => self.mknod(path, NewKind::Directory, 0o755),
            ["mkfifo", path] => self.mknod(path, NewKind::Fifo, 0o644),
            ["symlink", target, path] => self.mknod(path, NewKind::Symlink(target.into()), 0o777),
            ["rm", path] => self.remove(path),
            ["mv", from, to] => self.rename(from, to, RenameMode::Replace),
            ["swap", from, to] => self.rename(from, to, RenameMode::Exchange),
            ["ln", from, to] => {
                let (dir, name) = self.parent(to)?;
                self.fs.link(CTX, self.find(from)?.node, dir, name).map(drop)
            }
            ["chmod", mode, path] => {
                self.setattr(path, SetAttr { mode: u32::from_str_radix(mode, 8).ok(), ..no_change })
            }
            ["chown", uid, path] => self.setattr(path, SetAttr { uid: uid.parse().ok(), ..no_change }),
            ["touch", sec, path] => {
                let mtime = Some(SetTime::At(nexus_kernel::Timestamp { sec: sec.parse().unwrap(), nsec: 0 }));
                self.setattr(path, SetAttr { mtime, ..no_change })
            }
            ["setx", name, value, path] => {
                let flags = XattrFlags { mode: XattrMode::Set, kill_setgid: false };
                self.fs.setxattr(CTX, self.find(path)?.node, name.as_bytes(), value.as_bytes(), flags)
            }
            ["rmx", name, path] => self.fs.removexattr(CTX, self.find(path)?.node, name.as_bytes()),
            ["save", assignment] => {
                let (path, text) = assignment.split_once('=').unwrap();
                self.write("tmp", text.replace(',', "\n").as_bytes())?;
                self.rename("tmp", path, RenameMode::Replace)
            }
            [assignment] => {
                let (path, text) = assignment.split_once('=').unwrap();
                self.write(path, text.replace(',', "\n").as_bytes())
            }
            _ => panic!("unknown command {command}"),
        }
    }

    pub fn names(&self) -> Vec<String> {
        let (mut names, mut cookie) = (Vec::new(), 0);
        let handle = self.fs.opendir(CTX, self.id).unwrap();
        loop {
            let (start, count) = (cookie, names.len());
            let mut note = |entry: nexus_kernel::fs::DirEntry| {
                cookie = entry.cookie;
                names.push(String::from_utf8(entry.name.to_vec()).unwrap());
                ControlFlow::Continue(())
            };
            self.fs.readdir(CTX, self.id, handle, start, false, &mut note).unwrap();
            if names.len() == count {
                names.retain(|name| name != "." && name != "..");
                self.fs.releasedir(CTX, self.id, handle).unwrap();
                return names;
            }
        }
    }

    /// Returns everything below the directory, by path.
    pub fn walk(&self) -> BTreeMap<String, Attr> {
        let mut found = BTreeMap::new();
        for name in self.names() {
            let attr = self.stat(&name);
            if attr.inode.is_dir() {
                found.extend(self.at(&name).walk().into_iter().map(|(path, attr)| (format!("{name}/{path}"), attr)));
            }
            found.insert(name, attr);
        }
        found
    }

    /// Renders the tree on one line: `PATH=TEXT`, `PATH->TARGET`, `FIFO|`, and `EMPTY_DIRECTORY/`.
    pub fn show(&self) -> String {
        let render = |(path, attr): (String, Attr)| match attr.inode.kind {
            FileKind::Directory => self.at(&path).names().is_empty().then(|| format!("{path}/")),
            FileKind::Regular => Some(format!("{path}={}", lossy(&self.read(&path)).replace('\n', ","))),
            FileKind::Symlink => Some(format!("{path}->{}", self.link_target(attr.node))),
            _ => Some(format!("{path}|")),
        };
        self.walk().into_iter().filter_map(render).collect::<Vec<_>>().join(" ")
    }

    /// Describes all that a merge carries over, with each file's first name to show hard links; and optionally mtimes.
    pub fn describe(&self, with_times: bool) -> Vec<String> {
        let mut first_names = BTreeMap::new();
        let mut lines = vec![self.show()];
        for (path, Attr { node, inode }) in [(".".to_owned(), self.stat(""))].into_iter().chain(self.walk()) {
            // In a tracked directory, hard links have separate ids, and programs recognise them by their number.
            let number = self.fs.cache().inode_number(node).filter(|_| !inode.is_dir() && inode.nlink > 1);
            let first = first_names.entry(number.ok_or(node)).or_insert(path.clone());
            let names = self.fs.listxattr(CTX, node).unwrap();
            let xattrs = names.split(|byte| *byte == 0).filter(|name| !name.is_empty());
            let xattrs: BTreeMap<_, _> =
                xattrs.map(|name| (lossy(name), self.fs.getxattr(CTX, node, name).unwrap())).collect();
            let (access, mtime) =
                ((inode.mode, inode.uid, (!inode.is_dir()).then_some(inode.nlink)), with_times.then_some(inode.mtime));
            lines.push(format!("{path} is {first}: {access:?} {xattrs:?} {mtime:?}"));
        }
        lines
    }
}
