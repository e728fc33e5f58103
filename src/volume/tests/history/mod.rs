//! Tests of diff, merge, restore and undo on a real volume, and the small script language that they share.

mod against_git;
mod conflicts;
mod diff;
mod generated;
mod ignored;
mod journal;
mod merge;
mod replace;
mod restore;
mod size;
#[cfg(feature = "services")]
mod three_way;
mod undo;
mod undo_generated;
mod units;
#[cfg(feature = "cluster")]
mod zones;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;

use nexus_kernel::command::{AttrChange, NewKind, RenameMode, XattrMode};
use nexus_kernel::fs::{Attr, Caller, OpenOptions, XattrFlags};
use nexus_kernel::model::FileKind;
use nexus_kernel::{FileId, NexusFs, Result};

use crate::snapshots::*;
use crate::{Volume, testing};

/// A volume in a temporary directory.
struct Fixture {
    volume: Volume,
    _data: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Fixture {
        let data = tempfile::tempdir().unwrap();
        Fixture { volume: testing::open(&testing::config(data.path())), _data: data }
    }

    fn snapshots(&self) -> &SnapshotManager {
        self.volume.snapshots()
    }

    fn root(&self) -> Dir {
        Dir { fs: self.volume.fs().clone(), id: FileId::ROOT, _branch: None }
    }

    /// Creates a directory in the root, and runs a script in it.
    fn dir(&self, name: &str, script: &str) -> Dir {
        self.root().run(&format!("mkdir {name}"));
        let dir = self.root().at(name);
        dir.run(script);
        dir
    }

    fn branch(&self, of: &Dir, name: &str) -> Dir {
        self.snapshots().create_branch(Some(of.id), name, None).unwrap();
        let branch = self.snapshots().open_branch(name).unwrap();
        Dir { fs: of.fs.clone(), id: branch.root(), _branch: Some(branch) }
    }

    /// Returns a directory and its branch `b`, after running `base` before branching and one script on each side.
    fn fork(&self, base: &str, ours: &str, theirs: &str) -> (Dir, Dir) {
        let dir = self.dir("top", base);
        let branch = self.branch(&dir, "b");
        dir.run(ours);
        branch.run(theirs);
        (dir, branch)
    }

    fn snapshot(&self, dir: &Dir, name: &str) {
        self.snapshots().create(dir.id, Some(name)).unwrap();
    }

    /// Merges the branch `b`, which must succeed.
    fn merge(&self, filter: PathFilter) -> MergeReport {
        let report = self.snapshots().merge("b", &MergeOptions { filter, ..MergeOptions::default() }).unwrap();
        assert_eq!(report.conflicts, []);
        report
    }

    fn diff(&self, name: &str, filter: PathFilter) -> Diff {
        self.snapshots().diff(&DiffRequest { from: name.into(), to: None, filter }).unwrap()
    }

    fn restore(&self, name: &str, path: Option<&str>) -> RestoreReport {
        self.snapshots().restore(&name.into(), path.map(std::path::Path::new)).unwrap()
    }
}

fn default() -> PathFilter {
    PathFilter::default()
}

fn all() -> PathFilter {
    PathFilter { all: true, ..default() }
}

fn only(paths: &[&str]) -> PathFilter {
    PathFilter { paths: paths.iter().map(PathBuf::from).collect(), ..default() }
}

/// Renders changes as `git diff --name-status` does, on one line.
fn statuses(changes: &[PathChange]) -> String {
    let render = |change: &PathChange| {
        let letter = format!("{:?}", change.status).remove(0);
        let from = change.old_path.as_ref().map(|path| format!("{}>", path.display())).unwrap_or_default();
        format!("{letter}:{from}{}", change.path.display())
    };
    changes.iter().map(render).collect::<Vec<_>>().join(" ")
}

/// The number of seeds for a generated test.
fn seeds(quick: u64) -> std::ops::Range<u64> {
    0..if std::env::var_os("NEXUS_TEST_FULL").is_some() { quick * 25 } else { quick }
}

/// A directory, with operations by path.
struct Dir {
    fs: Arc<NexusFs>,
    id: FileId,
    _branch: Option<OpenBranch>,
}

impl Dir {
    fn at(&self, path: &str) -> Dir {
        Dir { fs: self.fs.clone(), id: self.stat(path).node, _branch: None }
    }

    fn find(&self, path: &str) -> Result<Attr> {
        let mut names = path.split('/').filter(|name| !name.is_empty());
        names.try_fold(self.fs.getattr(self.id)?, |dir, name| self.fs.lookup(dir.node, name.as_bytes()))
    }

    fn stat(&self, path: &str) -> Attr {
        self.find(path).unwrap()
    }

    /// Returns a path's directory, which is created if it is missing, and its last name.
    fn parent<'a>(&self, path: &'a str) -> Result<(FileId, &'a [u8])> {
        let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
        if self.find(dir).is_err() {
            self.mknod(dir, NewKind::Directory, 0o755)?;
        }
        Ok((self.find(dir)?.node, name.as_bytes()))
    }

    fn mknod(&self, path: &str, kind: NewKind, mode: u32) -> Result<()> {
        let (dir, name) = self.parent(path)?;
        self.fs.mknod(&Caller::ROOT, dir, name, kind, mode).map(drop)
    }

    fn write_at(&self, path: &str, offset: u64, bytes: &[u8], truncate: bool) -> Result<()> {
        let (dir, name) = self.parent(path)?;
        let options = OpenOptions { truncate, ..OpenOptions::default() };
        let (attr, handle) = self.fs.create(&Caller::ROOT, dir, name, 0o644, options)?;
        assert_eq!(self.fs.write(attr.node, handle, offset, bytes, false)?, bytes.len());
        self.fs.release(attr.node, handle)
    }

    fn write(&self, path: &str, bytes: &[u8]) -> Result<()> {
        self.write_at(path, 0, bytes, true)
    }

    fn read_file(&self, file: FileId, offset: u64, len: u64) -> Vec<u8> {
        let mut bytes = vec![0; len as usize];
        let count = self.fs.read(file, 0, offset, &mut bytes).unwrap();
        bytes.truncate(count);
        bytes
    }

    fn read(&self, path: &str) -> Vec<u8> {
        let attr = self.stat(path);
        self.read_file(attr.node, 0, attr.inode.size)
    }

    fn rename(&self, from: &str, to: &str, mode: RenameMode) -> Result<()> {
        let ((dir, name), (new_dir, new_name)) = (self.parent(from)?, self.parent(to)?);
        self.fs.rename(dir, name, new_dir, new_name, mode, false)
    }

    fn remove(&self, path: &str) -> Result<()> {
        let (dir, name) = self.parent(path)?;
        if !self.find(path)?.inode.is_dir() {
            return self.fs.unlink(dir, name);
        }
        self.at(path).names().iter().try_for_each(|child| self.remove(&format!("{path}/{child}")))?;
        self.fs.rmdir(dir, name)
    }

    fn setattr(&self, path: &str, change: AttrChange) -> Result<()> {
        self.fs.setattr(&Caller::ROOT, self.find(path)?.node, &change).map(drop)
    }

    /// Runs commands that are separated by `;`. `PATH=TEXT` writes a file in place, with `,` for a line feed, and `save`
    /// does so as editors do, through a new inode.
    fn run(&self, script: &str) {
        for command in script.split(';').filter(|command| !command.trim().is_empty()) {
            self.try_run(command).unwrap_or_else(|error| panic!("{command}: {error}"));
        }
    }

    fn try_run(&self, command: &str) -> Result<()> {
        let no_change = AttrChange::default();
        match command.split_whitespace().collect::<Vec<_>>()[..] {
            ["mkdir", path] => self.mknod(path, NewKind::Directory, 0o755),
            ["mkfifo", path] => self.mknod(path, NewKind::Fifo, 0o644),
            ["symlink", target, path] => self.mknod(path, NewKind::Symlink(target.into()), 0o777),
            ["rm", path] => self.remove(path),
            ["mv", from, to] => self.rename(from, to, RenameMode::Replace),
            ["swap", from, to] => self.rename(from, to, RenameMode::Exchange),
            ["ln", from, to] => {
                let (dir, name) = self.parent(to)?;
                self.fs.link(self.find(from)?.node, dir, name).map(drop)
            }
            ["chmod", mode, path] => {
                self.setattr(path, AttrChange { mode: u32::from_str_radix(mode, 8).ok(), ..no_change })
            }
            ["chown", uid, path] => self.setattr(path, AttrChange { uid: uid.parse().ok(), ..no_change }),
            ["touch", sec, path] => {
                let mtime = Some(nexus_kernel::Timestamp { sec: sec.parse().unwrap(), nsec: 0 });
                self.setattr(path, AttrChange { mtime, ..no_change })
            }
            ["setx", name, value, path] => {
                let flags = XattrFlags { mode: XattrMode::Set, kill_setgid: false };
                self.fs.setxattr(self.find(path)?.node, name.as_bytes(), value.as_bytes(), flags)
            }
            ["rmx", name, path] => self.fs.removexattr(self.find(path)?.node, name.as_bytes()),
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

    fn names(&self) -> Vec<String> {
        let (mut names, mut cookie) = (Vec::new(), 0);
        loop {
            let (start, count) = (cookie, names.len());
            let mut note = |entry: nexus_kernel::fs::DirEntry| {
                cookie = entry.cookie;
                names.push(String::from_utf8(entry.name.to_vec()).unwrap());
                ControlFlow::Continue(())
            };
            self.fs.readdir(self.id, start, false, &mut note).unwrap();
            if names.len() == count {
                names.retain(|name| name != "." && name != "..");
                return names;
            }
        }
    }

    /// Returns everything below the directory, by path.
    fn walk(&self) -> BTreeMap<String, Attr> {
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
    fn show(&self) -> String {
        let render = |(path, attr): (String, Attr)| match attr.inode.kind {
            FileKind::Directory => (attr.inode.size == 0).then(|| format!("{path}/")),
            FileKind::Regular => Some(format!("{path}={}", lossy(&self.read(&path)).replace('\n', ","))),
            FileKind::Symlink => Some(format!("{path}->{}", lossy(&self.fs.readlink(attr.node).unwrap()))),
            _ => Some(format!("{path}|")),
        };
        self.walk().into_iter().filter_map(render).collect::<Vec<_>>().join(" ")
    }

    /// Describes all that a merge carries over, with each file's first name to show hard links; and optionally mtimes.
    fn describe(&self, with_times: bool) -> Vec<String> {
        let mut first_names = BTreeMap::new();
        let mut lines = vec![self.show()];
        for (path, Attr { node, inode }) in [(".".to_owned(), self.stat(""))].into_iter().chain(self.walk()) {
            let first = first_names.entry(node).or_insert(path.clone());
            let names = self.fs.listxattr(&Caller::ROOT, node).unwrap();
            let xattrs = names.split(|byte| *byte == 0).filter(|name| !name.is_empty());
            let xattrs: Vec<_> = xattrs.map(|name| (lossy(name), self.fs.getxattr(node, name).unwrap())).collect();
            let (access, mtime) = ((inode.mode, inode.uid, inode.nlink), with_times.then_some(inode.mtime));
            lines.push(format!("{path} is {first}: {access:?} {xattrs:?} {mtime:?}"));
        }
        lines
    }
}

fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
