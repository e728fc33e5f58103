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

/// Makes the entries of one command.
pub(super) struct Describer<'a> {
    state: &'a dyn MetaRead,
    seed: u64,
    time: Timestamp,
    /// The names that a patch has added, which take precedence over the state's.
    added: BTreeMap<Ino, &'a PatchName>,
}

impl<'a> Describer<'a> {
    pub fn new(state: &'a dyn MetaRead, seed: u64, time: Timestamp) -> Describer<'a> {
        Describer { state, seed, time, added: BTreeMap::new() }
    }

    /// Describes a change of a file. One with several names appears under the first.
    pub fn of_file(&self, op: &str, ino: Ino, detail: String) -> Result<JournalEntry> {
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
    pub fn patch(mut self, patch: &'a Patch, add: &mut dyn FnMut(JournalEntry) -> Result<()>) -> Result<()> {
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
    pub fn path(&self, mut ino: Ino, name: Option<&[u8]>) -> Result<Vec<u8>> {
        let mut names: Vec<Bytes> = name.map(Bytes::copy_from_slice).into_iter().collect();
        while names.len() < MAX_DEPTH {
            let (parent, name) = match self.added.get(&ino) {
                Some(added) => (added.parent, added.name.clone()),
                None if self.state.inode(ino)?.is_some_and(|inode| inode.is_dir() && inode.parent == ino) => break,
                None => match first_name(self.state, ino)? {
                    Some(found) => (found.parent, found.name),
                    None => return Ok(Vec::new()),
                },
            };
            names.push(name);
            ino = parent;
        }
        let mut path: Vec<u8> = names.iter().rev().flat_map(|name| b"/".iter().chain(&**name)).copied().collect();
        if path.len() > MAX_JOURNAL_PATH_BYTES {
            path.truncate(MAX_JOURNAL_PATH_BYTES - 3);
            path.extend(b"...");
        }
        Ok(if path.is_empty() { b"/".to_vec() } else { path })
    }
}
