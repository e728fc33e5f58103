//! [`Tree`]: a model of a zone's files, and the scripts that change it.
//!
//! Content is written with `,` for a line feed and `.` for a NUL. These end its *tokens*.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;
use nexus_kernel::command::{AttrChange, NewKind, RenameMode};
use nexus_kernel::model::{self, Dentry, FileKind, Inode, NameIndex, keys};
use nexus_kernel::query::history::{head, read};
use nexus_kernel::query::names::names_of;
use nexus_kernel::query::scan;
use nexus_kernel::{Command, Ino, NexusFs, StoreId, Table, Zone};

use super::network::Blobs;

/// The content of a file that cannot be read.
pub(super) const UNREADABLE: &str = "?";

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct File {
    pub ino: Ino,
    pub kind: FileKind,
    pub mode: u32,
    pub data: String,
}

/// The files of one version of a unit, by what follows its stem in their paths.
pub(crate) type Unit = BTreeMap<String, String>;

/// Everything below the root, by path.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(crate) struct Tree(pub BTreeMap<String, File>);

pub(super) fn tokens(data: &str) -> impl Iterator<Item = String> {
    data.split_terminator([',', '.']).map(String::from)
}

pub(super) fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

pub(super) fn join(dir: &str, name: &str) -> String {
    if dir.is_empty() { name.into() } else { format!("{dir}/{name}") }
}

pub(super) fn is_within(path: &str, top: &str) -> bool {
    path.strip_prefix(top).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns the stem of the unit that a path is part of. The names of all databases start with `app.`.
pub(super) fn unit_stem(path: &str) -> Option<&str> {
    match path.find(".git") {
        Some(at) => Some(&path[..path[at..].find('/').map_or(path.len(), |len| at + len)]),
        None => path.contains("app.").then(|| path.trim_end_matches("-wal")),
    }
}

impl Tree {
    /// Reads a zone, and checks that its link counts, parents and name index agree with its entries.
    pub(super) fn read(fs: &NexusFs, zone: &dyn Zone) -> Tree {
        let (mut inodes, mut entries) = (BTreeMap::<Ino, Inode>::new(), BTreeMap::<Ino, Vec<Dentry>>::new());
        scan::pages(zone, Table::Inode, 0, u64::MAX, &mut |key, value| {
            inodes.insert(Ino(keys::parse_one(key)?), model::decode("inode", value)?);
            Ok(ControlFlow::Continue(()))
        })
        .unwrap();
        scan::pages(zone, Table::Dentry, 0, u64::MAX, &mut |key, value| {
            let entry = Dentry::decode(&Bytes::copy_from_slice(value))?;
            entries.entry(Ino(keys::parse_pair(key)?.0)).or_default().push(entry);
            Ok(ControlFlow::Continue(()))
        })
        .unwrap();
        let mut tree = Tree::default();
        let mut pending = vec![(String::new(), Ino::ROOT)];
        let mut links = BTreeMap::from([(Ino::ROOT, 2)]);
        let has_index = read(zone, head).unwrap().is_some_and(|head| head.names == NameIndex::Complete);
        while let Some((dir, parent)) = pending.pop() {
            for Dentry { ino, kind, name } in entries.remove(&parent).unwrap_or_default() {
                let path = join(&dir, str::from_utf8(&name).unwrap());
                let inode = inodes[&ino];
                let names = read(zone, |state| names_of(state, ino)).unwrap();
                let is_indexed = names.iter().any(|at| at.parent == parent && at.name == name);
                assert!(is_indexed || !has_index, "the index lacks {path}");
                *links.entry(ino).or_default() += 1;
                let data = match kind {
                    FileKind::Directory => {
                        assert_eq!(inode.parent, parent, "the parent of {path}");
                        [ino, parent].into_iter().for_each(|dir| *links.entry(dir).or_default() += 1);
                        pending.push((path.clone(), ino));
                        Vec::new()
                    }
                    FileKind::Symlink => {
                        read(zone, |state| state.get(Table::Symlink, &keys::ino(ino))).unwrap().unwrap().to_vec()
                    }
                    _ => {
                        let mut bytes = vec![0; inode.size as usize];
                        fs.read_from(zone, ino, 0, &mut bytes).map_or(UNREADABLE.into(), |_| bytes)
                    }
                };
                let data = String::from_utf8(data).unwrap().replace('\n', ",").replace('\0', ".");
                tree.0.insert(path, File { ino, kind, mode: inode.mode & 0o777, data });
            }
        }
        assert!(entries.is_empty(), "unreachable entries: {entries:?}");
        for (ino, inode) in inodes {
            assert_eq!(inode.nlink, links.get(&ino).copied().unwrap_or(0), "the links of {ino:?}");
        }
        tree
    }

    /// Returns the tree without the inode numbers of executables, which a merge replaces.
    pub(super) fn without_program_inodes(&self) -> Tree {
        let mut tree = self.clone();
        let programs = tree.0.values_mut().filter(|file| file.kind == FileKind::Regular && file.mode & 0o111 != 0);
        programs.for_each(|file| file.ino = Ino(0));
        tree
    }

    pub(super) fn ino(&self, path: &str) -> Ino {
        if path.is_empty() { Ino::ROOT } else { self.0[path].ino }
    }

    pub(super) fn units(&self) -> BTreeMap<&str, Unit> {
        let mut units = BTreeMap::<_, Unit>::new();
        for (path, file) in &self.0 {
            if let Some(stem) = unit_stem(path) {
                units.entry(stem).or_default().insert(path[stem.len()..].into(), file.data.clone());
            }
        }
        units
    }

    /// Renders the paths and the content on one line.
    pub(super) fn render(&self) -> String {
        let render = |(path, file): (&String, &File)| match file.kind {
            FileKind::Directory => format!("{path}/"),
            _ => format!("{path}={}", file.data),
        };
        self.0.iter().map(render).collect::<Vec<_>>().join(" ")
    }
}

/// Turns a script into commands, and applies it to a model.
pub(crate) struct Editor<'a> {
    pub tree: &'a mut Tree,
    /// Supplies times and inode numbers.
    pub zone: &'a dyn Zone,
    pub blobs: &'a Blobs,
    pub written: &'a mut BTreeSet<String>,
    /// The tokens that a member has seen, and then overwritten or deleted.
    pub erased: &'a mut BTreeSet<String>,
    pub commands: Vec<Command>,
}

impl Editor<'_> {
    /// Runs commands that are separated by `;`.
    pub(super) fn run(mut self, script: &str) -> Vec<Command> {
        for line in script.split(';') {
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                [] => {}
                ["mkdir", path] => self.create(path, NewKind::Directory),
                ["symlink", path, target] => self.create(path, NewKind::Symlink(target.into())),
                ["put", path, data] => {
                    match self.tree.0.contains_key(path) {
                        true => self.cut(path, 0),
                        false => self.create(path, NewKind::Regular),
                    }
                    self.write(path, 0, data);
                }
                ["write", path, offset, data] => self.write(path, offset.parse().unwrap(), data),
                ["cut", path, size] => self.cut(path, size.parse().unwrap()),
                ["chmod", path, mode] => {
                    let mode = u32::from_str_radix(mode, 8).unwrap();
                    self.set(path, AttrChange { mode: Some(mode), ..AttrChange::default() });
                    self.change(path, |file| file.mode = mode);
                }
                ["ln", from, to] => {
                    let file = self.tree.0[from].clone();
                    let (dir, name) = split(to);
                    let parent = self.tree.ino(dir);
                    let name = name.as_bytes().into();
                    let now = self.zone.now();
                    self.commands.push(Command::Link { ino: file.ino, parent, name, now });
                    self.tree.0.insert(to.into(), file);
                }
                ["mv", from, to] => self.rename(from, to),
                ["rm", path] => self.remove(path),
                _ => panic!("unknown command: {line}"),
            }
        }
        self.commands
    }

    fn create(&mut self, path: &str, kind: NewKind) {
        let ino = self.zone.allocate_ino().unwrap();
        let (dir, name) = split(path);
        let now = self.zone.now();
        let (file_kind, mode, data) = match &kind {
            NewKind::Directory => (FileKind::Directory, 0o755, String::new()),
            NewKind::Symlink(target) => (FileKind::Symlink, 0o777, String::from_utf8(target.clone()).unwrap()),
            _ => (FileKind::Regular, 0o644, String::new()),
        };
        let parent = self.tree.ino(dir);
        let name = name.as_bytes().into();
        self.commands.push(Command::Create { parent, name, ino, kind, mode, umask: 0, uid: 0, gid: 0, now });
        self.written.extend(tokens(&data));
        self.tree.0.insert(path.into(), File { ino, kind: file_kind, mode, data });
    }

    /// Changes the model of a file under all its names.
    fn change(&mut self, path: &str, change: impl Fn(&mut File)) {
        let old = self.tree.0[path].clone();
        self.tree.0.values_mut().filter(|file| file.ino == old.ino).for_each(change);
        let new = &self.tree.0[path].data;
        for token in tokens(&old.data).filter(|token| !new.contains(token.as_str())) {
            self.erased.insert(token);
        }
    }

    fn set(&mut self, path: &str, change: AttrChange) {
        self.commands.push(Command::SetAttr { ino: self.tree.ino(path), change, now: self.zone.now() });
    }

    fn cut(&mut self, path: &str, size: usize) {
        self.set(path, AttrChange { size: Some(size as u64), ..AttrChange::default() });
        self.change(path, |file| file.data.truncate(size));
    }

    fn write(&mut self, path: &str, at: usize, data: &str) {
        let piece = self.blobs.put(data.replace(',', "\n").replace('.', "\0").as_bytes());
        let ino = self.tree.ino(path);
        let pieces = [piece].into_iter().collect();
        let now = self.zone.now();
        let store = StoreId(0);
        let kill_privileges = false;
        self.commands.push(match at == self.tree.0[path].data.len() {
            true => Command::Append { ino, pieces, store, kill_privileges, now },
            false => Command::Write { ino, offset: at as u64, pieces, store, kill_privileges, now },
        });
        self.change(path, |file| file.data.replace_range(at..file.data.len().min(at + data.len()), data));
        self.written.extend(tokens(data));
    }

    /// Takes a path and everything below it out of the model, parents first.
    fn take(&mut self, top: &str) -> Vec<(String, File)> {
        let paths: Vec<_> = self.tree.0.keys().filter(|path| is_within(path, top)).cloned().collect();
        paths.iter().filter_map(|path| self.tree.0.remove_entry(path)).collect()
    }

    fn rename(&mut self, from: &str, to: &str) {
        let (dir, name) = split(from);
        let (new_dir, new_name) = split(to);
        self.commands.push(Command::Rename {
            parent: self.tree.ino(dir),
            name: name.as_bytes().into(),
            new_parent: self.tree.ino(new_dir),
            new_name: new_name.as_bytes().into(),
            mode: RenameMode::Replace,
            whiteout: None,
            keep: false,
            now: self.zone.now(),
        });
        let replaced = self.tree.0.remove(to).map(|file| file.data).unwrap_or_default();
        for token in tokens(&replaced).filter(|token| !self.tree.0[from].data.contains(token.as_str())) {
            self.erased.insert(token);
        }
        for (path, file) in self.take(from) {
            self.tree.0.insert(format!("{to}{}", &path[from.len()..]), file);
        }
    }

    fn remove(&mut self, top: &str) {
        let before = self.tree.clone();
        for (path, file) in self.take(top).into_iter().rev() {
            let (dir, name) = split(&path);
            let parent = before.ino(dir);
            let name = name.as_bytes().into();
            let now = self.zone.now();
            self.commands.push(match file.kind {
                FileKind::Directory => Command::RemoveDir { parent, name, keep: false, now },
                _ => Command::Unlink { parent, name, keep: false, now },
            });
            for token in tokens(&file.data) {
                self.erased.insert(token);
            }
        }
    }
}
