//! Turns commands into journal entries, with paths from the state before them.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::command::{AttrChange, Command, NewKind, Patch, PatchName, RenameMode};
use crate::error::Result;
use crate::ids::Ino;
use crate::machine::find_dentry;
use crate::model::{FileKind, JournalEntry, MAX_JOURNAL_PATH_BYTES};
use crate::ports::clock::Timestamp;
use crate::ports::metastore::MetaRead;
use crate::query::names::first_name;
use crate::util::directory_paths::DirectoryPaths;

/// The operation of an entry about a file's content.
pub(super) const WRITE: &str = "write";
/// Bounds the walk to the root. Replicas of all releases must cut a path alike, so this does not use `trace_path`.
const MAX_DEPTH: usize = 65_536;

/// Returns the file whose content a command changes, and when.
pub(super) fn written_file(command: &Command) -> Option<(Ino, Timestamp)> {
    match *command {
        Command::Write { ino, now, .. }
        | Command::Append { ino, now, .. }
        | Command::WriteMany { ino, now, .. }
        | Command::Range { ino, now, .. }
        | Command::Clone { to: ino, now, .. } => Some((ino, now)),
        _ => None,
    }
}

/// Describes a command, if it changes a file.
pub(super) fn command(state: &dyn MetaRead, seed: u64, command: &Command) -> Result<Option<JournalEntry>> {
    let at = |now: &Timestamp| Describer::new(state, seed, *now);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let entry = match command {
        Command::Create { parent, name, ino, kind, now, .. } => {
            let (op, detail) = match kind {
                NewKind::Directory => ("mkdir", String::new()),
                NewKind::Symlink(target) => ("symlink", text(target)),
                _ => ("create", String::new()),
            };
            JournalEntry { detail, ..at(now).of_name(op, (*parent, name), Some(*ino))? }
        }
        Command::Link { ino, parent, name, now } => at(now).of_name("link", (*parent, name), Some(*ino))?,
        Command::Unlink { parent, name, now, .. } => at(now).of_name("unlink", (*parent, name), None)?,
        Command::RemoveDir { parent, name, now, .. } => at(now).of_name("rmdir", (*parent, name), None)?,
        Command::MountZone { parent, name, now, .. } | Command::MountFilled { parent, name, now, .. } => {
            at(now).of_name("mount", (*parent, name), None)?
        }
        Command::UnmountZone { parent, name, now } => at(now).of_name("unmount", (*parent, name), None)?,
        Command::Rename { parent, name, new_parent, new_name, mode, now, .. } => {
            let op = if *mode == RenameMode::Exchange { "exchange" } else { "rename" };
            let to = at(now).of_name(op, (*new_parent, new_name), None)?;
            let replaced = Some(to.ino).filter(|ino| *ino != Ino(0));
            JournalEntry { replaced, target: Some(to.path), ..at(now).of_name(op, (*parent, name), None)? }
        }
        Command::SetAttr { change, .. } if *change == AttrChange::default() => return Ok(None),
        Command::SetAttr { ino, change, now } => {
            at(now).of_file(if change.size.is_some() { "truncate" } else { "setattr" }, *ino, attributes(change))?
        }
        Command::SetProtection { ino, now, .. } => at(now).of_file("setattr", *ino, "flags".into())?,
        Command::SetXattr { ino, name, now, .. } => at(now).of_file("setxattr", *ino, text(name))?,
        Command::RemoveXattr { ino, name, now } => at(now).of_file("removexattr", *ino, text(name))?,
        _ => return written_file(command).map(|(ino, now)| at(&now).of_file(WRITE, ino, String::new())).transpose(),
    };
    Ok(Some(entry))
}

fn attributes(change: &AttrChange) -> String {
    let facts = [
        change.size.map(|size| format!("size={size}")),
        change.mode.map(|mode| format!("mode={mode:04o}")),
        change.uid.map(|uid| format!("uid={uid}")),
        change.gid.map(|gid| format!("gid={gid}")),
        change.atime.or(change.mtime).map(|_| "times".to_owned()),
    ];
    facts.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

/// A name on a path, and the directory that it is known to lead to.
struct Step {
    name: Bytes,
    dir: Option<Ino>,
}

/// Makes the entries of one command.
pub(super) struct Describer<'a> {
    state: &'a dyn MetaRead,
    seed: u64,
    time: Timestamp,
    /// The names that a patch has added, which take precedence over the state's.
    added: BTreeMap<Ino, &'a PatchName>,
}

impl<'a> Describer<'a> {
    pub(super) fn new(state: &'a dyn MetaRead, seed: u64, time: Timestamp) -> Describer<'a> {
        Describer { state, seed, time, added: BTreeMap::new() }
    }

    /// Describes a change of a file. One with several names appears under the first.
    pub(super) fn of_file(&self, op: &str, ino: Ino, detail: String) -> Result<JournalEntry> {
        Ok(JournalEntry { detail, ..self.entry(op, ino, self.path(ino, None)?) })
    }

    /// Describes a change of a name. Without `ino`, the file is the one that had the name.
    fn of_name(&self, op: &str, (dir, name): (Ino, &[u8]), ino: Option<Ino>) -> Result<JournalEntry> {
        let ino = match ino {
            Some(ino) => ino,
            None => find_dentry(self.state, self.seed, dir, name)?.map_or(Ino(0), |(_, entry)| entry.ino),
        };
        Ok(self.entry(op, ino, self.path(dir, Some(name))?))
    }

    /// Describes the changes of a patch. A rename appears as the removal and the addition of a name.
    pub(super) fn patch(mut self, patch: &'a Patch, add: &mut dyn FnMut(JournalEntry) -> Result<()>) -> Result<()> {
        let mut add = |entry| add(JournalEntry { detail: patch.reason.clone(), ..entry });
        for PatchName { parent, name, ino } in &patch.unlink {
            let op = if self.state.inode(*ino)?.is_some_and(|inode| inode.is_dir()) { "rmdir" } else { "unlink" };
            add(self.of_name(op, (*parent, name), Some(*ino))?)?;
        }
        self.added = patch.link.iter().map(|name| (name.ino, name)).collect();
        let new: BTreeMap<_, _> =
            patch.inodes.iter().filter(|inode| inode.is_new).map(|inode| (inode.ino, inode.attributes.kind)).collect();
        for PatchName { parent, name, ino } in &patch.link {
            let op = match new.get(ino) {
                Some(FileKind::Directory) => "mkdir",
                Some(FileKind::Symlink) => "symlink",
                Some(_) => "create",
                None => "link",
            };
            add(self.of_name(op, (*parent, name), Some(*ino))?)?;
        }
        patch.inodes.iter().filter(|inode| !inode.is_new).try_for_each(|inode| {
            add(self.of_file(if inode.content.is_some() { WRITE } else { "setattr" }, inode.ino, String::new())?)
        })
    }

    fn entry(&self, op: &str, ino: Ino, path: Vec<u8>) -> JournalEntry {
        JournalEntry { time: self.time, op: op.to_owned(), ino, path, ..JournalEntry::default() }
    }

    /// Returns the path of a file, or of `name` in it. It is empty if the file cannot be reached from the root.
    pub(super) fn path(&self, ino: Ino, name: Option<&[u8]>) -> Result<Vec<u8>> {
        let cache = if self.added.is_empty() { self.state.directory_paths() } else { None };
        let path = self.walk(ino, name, cache)?;
        debug_assert!(cache.is_none() || self.walk(ino, name, None).ok().is_none_or(|fresh| fresh == path));
        Ok(path)
    }

    /// Walks up to the root, or to a directory that `cache` has. The result is the same.
    fn walk(&self, mut ino: Ino, name: Option<&[u8]>, cache: Option<&DirectoryPaths>) -> Result<Vec<u8>> {
        let mut steps = Vec::from_iter(name.map(|name| Step { name: Bytes::copy_from_slice(name), dir: None }));
        let mut path = Vec::with_capacity(128);
        let mut is_rooted = false;
        while steps.len() < MAX_DEPTH {
            if steps.len() + DirectoryPaths::MAX_PATH_BYTES < MAX_DEPTH
                && let Some(known) = cache.and_then(|cache| cache.get(ino.0))
            {
                path.extend_from_slice(&known);
                is_rooted = true;
                break;
            }
            if let Some(added) = self.added.get(&ino) {
                steps.push(Step { name: added.name.clone(), dir: None });
                ino = added.parent;
                continue;
            }
            let dir = self.state.inode(ino)?.filter(|inode| inode.is_dir());
            if dir.is_some_and(|dir| dir.parent == ino) {
                if let Some(cache) = cache {
                    cache.insert(ino.0, ino.0, b"");
                }
                is_rooted = true;
                break;
            }
            let Some(found) = first_name(self.state, ino)? else { return Ok(Vec::new()) };
            steps.push(Step { name: found.name, dir: dir.map(|_| ino) });
            ino = found.parent;
        }
        let mut parent = is_rooted.then_some(ino);
        for Step { name, dir } in steps.into_iter().rev() {
            path.push(b'/');
            path.extend_from_slice(&name);
            if let (Some(cache), Some(dir), Some(parent)) = (cache, dir, parent) {
                cache.insert(dir.0, parent.0, &path);
            }
            parent = dir;
        }
        if path.len() > MAX_JOURNAL_PATH_BYTES {
            path.truncate(MAX_JOURNAL_PATH_BYTES - 3);
            path.extend(b"...");
        }
        Ok(if path.is_empty() { b"/".to_vec() } else { path })
    }
}
