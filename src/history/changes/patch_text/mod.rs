//! Writes a [`Delta`] in git's patch format, one file at a time.

mod binary;

use std::collections::HashSet;
use std::io::{self, Write};

use nexus_kernel::model::FileKind;
use nexus_kernel::util::cold::ColdSort;

use self::binary::Blob;
use super::delta::{Change, Delta, Pair};
use super::path;
use super::text::{self, Edit};
use super::tree::{Entry, Slot, Tree};
use super::types::Omission;
use crate::error::{Error, Result};
use crate::rules::attributes::is_lost_in_patch;

/// The number of unchanged lines around each edit.
const CONTEXT_LINES: usize = 3;

/// What a patch has of a file that is not text.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BinaryFiles {
    /// A comment.
    Named,
    /// Its content.
    Included,
}

/// Writes a patch, and returns the changes that it does not carry.
pub(super) fn write(
    old: &Tree,
    new: &Tree,
    delta: &Delta,
    binary_files: BinaryFiles,
    out: &mut dyn Write,
) -> Result<Vec<Omission>> {
    let mut writer =
        Writer { old, new, out, binary_files, omissions: Vec::new(), occupied: HashSet::new(), kept: HashSet::new() };
    // The new entries that do not simply move with a renamed directory.
    let mut listed: HashSet<&Slot> = HashSet::new();
    for change in &delta.changes {
        match change {
            // Deletions come first, because one that the patch cannot express keeps its path occupied.
            Change::Deleted(old) if !old.is_dir() => writer.file(Some(old), None)?,
            Change::Deleted(_) => {}
            Change::Paired(Pair { new, moved: false, .. }) if new.is_dir() => {}
            Change::Added(new) | Change::Paired(Pair { new, .. }) => drop(listed.insert(&new.slot)),
        }
    }
    for change in &delta.changes {
        match change {
            Change::Added(new) if !new.is_dir() => writer.file(None, Some(new))?,
            Change::Paired(Pair { old, new, .. }) if !new.is_dir() => writer.file(Some(old), Some(new))?,
            Change::Paired(Pair { old, new, moved: true, .. }) => writer.renamed_dir(old, new, &listed)?,
            Change::Added(_) | Change::Deleted(_) | Change::Paired(_) => {}
        }
        if change.entry().is_dir() {
            writer.note_directory(change)?;
        }
    }
    writer.omissions.cold_sort_by(|a, b| a.path.cmp(&b.path));
    Ok(writer.omissions)
}

struct Writer<'a> {
    old: &'a Tree,
    new: &'a Tree,
    out: &'a mut dyn Write,
    binary_files: BinaryFiles,
    omissions: Vec<Omission>,
    /// Files that the patch should delete but cannot.
    kept: HashSet<Vec<u8>>,
    /// The directories above them.
    occupied: HashSet<Vec<u8>>,
}

/// One side of a file's patch.
#[derive(Clone, Copy)]
pub struct File<'a> {
    /// From the top directory.
    pub path: &'a [u8],
    /// The mode as git records it.
    pub mode: u32,
    /// `None` if the file is not text.
    pub text: Option<&'a [u8]>,
}

/// A [`File`] in a tree.
#[derive(Clone, Copy)]
struct Side<'a> {
    entry: &'a Entry,
    file: File<'a>,
}

impl Writer<'_> {
    /// Writes a rename for each file that moved with a directory and has no change of its own in `listed`.
    fn renamed_dir(&mut self, old: &Entry, new: &Entry, listed: &HashSet<&Slot>) -> Result<()> {
        let mut pending = vec![(old.clone(), new.clone())];
        while let Some((old_dir, new_dir)) = pending.pop() {
            for new in self.new.list(&new_dir).map_err(|error| unreadable(&new_dir, error))? {
                let old = self.old.lookup(&old_dir, &new.slot.name).map_err(|error| unreadable(&new, error))?;
                let Some(old) = old.filter(|old| old.is_dir() == new.is_dir()) else { continue };
                if !old.scope.is_selected() || !new.scope.is_selected() || listed.contains(&new.slot) {
                    continue;
                }
                if new.is_dir() {
                    pending.push((old, new));
                } else {
                    self.file(Some(&old), Some(&new))?;
                }
            }
        }
        Ok(())
    }

    fn file(&mut self, old: Option<&Entry>, new: Option<&Entry>) -> Result<()> {
        let Some(entry) = new.or(old) else { return Ok(()) };
        if old.into_iter().chain(new).any(|entry| path::names(&entry.path).any(|name| name == b".git")) {
            return self.omit("file in .git", old, new);
        }
        if old.into_iter().chain(new).any(|entry| git_mode(entry).is_none()) {
            return self.omit("special file", old, new);
        }
        if new.is_some_and(|new| self.is_blocked(&new.path)) {
            return self.omit("file in place of one that the patch cannot delete", old, new);
        }
        let same_content = match old.zip(new) {
            Some((old, new)) => self.old.version(old).has_same_content(self.new.version(new)),
            None => Ok(false),
        };
        let texts = same_content.and_then(|same| match same {
            true => Ok((Some(Vec::new()), Some(Vec::new()))),
            false => Ok((read(self.old, old)?, read(self.new, new)?)),
        });
        let (old_text, new_text) = match texts {
            Ok(texts) => texts,
            Err(nexus_kernel::Error::Stale) => return self.omit("file that was deleted during the diff", old, new),
            Err(error) => return Err(unreadable(entry, error)),
        };
        if old_text.is_none() || new_text.is_none() {
            if self.binary_files == BinaryFiles::Named {
                return self.omit("binary or large file", old, new);
            }
            if old.into_iter().chain(new).any(|entry| entry.inode.size > binary::MAX_FILE_BYTES) {
                return self.omit("file larger than 256 MiB", old, new);
            }
        }
        if let Some(new) = new {
            self.note_attributes(old, new)?;
        }
        let changes_type = old.zip(new).is_some_and(|(old, new)| old.inode.kind != new.inode.kind);
        let old = side(old, old_text.as_deref());
        let new = side(new, new_text.as_deref());
        if changes_type {
            self.section(old, None)?;
            self.section(None, new)
        } else {
            self.section(old, new)
        }
    }

    /// Writes the patch of one file.
    fn section(&mut self, old: Option<Side<'_>>, new: Option<Side<'_>>) -> Result<()> {
        let [old_file, new_file] = [old, new].map(|side| side.map(|side| side.file));
        if old_file.iter().chain(&new_file).all(|file| file.text.is_some()) {
            return write_text_file(self.out, old_file, new_file).map_err(unwritable);
        }
        write_header(self.out, old_file, new_file).map_err(unwritable)?;
        let size = |side: Option<Side<'_>>| side.map(|side| side.entry.inode.size);
        let read = |tree: &Tree, side: Option<Side<'_>>, at, len| match side {
            Some(Side { entry, .. }) => tree.view.read(entry.ino, at, len).map_err(|error| unreadable(entry, error)),
            None => Ok(Vec::new()),
        };
        binary::write(
            self.out,
            Blob { size: size(old), read: &|at, len| read(self.old, old, at, len) },
            Blob { size: size(new), read: &|at, len| read(self.new, new, at, len) },
        )
    }

    /// Records the attributes that git does not know: those that changed, or the unusual ones of a new file.
    fn note_attributes(&mut self, old: Option<&Entry>, new: &Entry) -> Result<()> {
        let attributes =
            |tree: &Tree, entry: &Entry| tree.version(entry).attributes().map_err(|error| unreadable(entry, error));
        let before =
            old.filter(|old| old.inode.kind == new.inode.kind).map(|old| attributes(self.old, old)).transpose()?;
        if is_lost_in_patch(before, attributes(self.new, new)?, new.is_dir()) {
            self.note("permissions, owner or extended attributes", new);
        }
        if !new.is_dir() && new.inode.nlink > old.map_or(1, |old| old.inode.nlink) {
            self.note("hard link, which becomes a copy", new);
        }
        Ok(())
    }

    /// Records what is lost of a change to a directory, which git creates and removes only for the files in it.
    fn note_directory(&mut self, change: &Change) -> Result<()> {
        let dir = change.entry();
        let is_empty = dir.inode.size == 0;
        match change {
            Change::Added(_) | Change::Deleted(_) | Change::Paired(Pair { moved: true, .. }) if is_empty => {
                self.note("empty directory", dir);
                Ok(())
            }
            Change::Added(new) => self.note_attributes(None, new),
            Change::Paired(Pair { old, new, .. }) => self.note_attributes(Some(old), new),
            Change::Deleted(_) => Ok(()),
        }
    }

    fn note(&mut self, what: &'static str, entry: &Entry) {
        self.omissions.push(Omission { path: path::reported(&entry.path), what });
    }

    fn is_blocked(&self, path: &[u8]) -> bool {
        self.occupied.contains(path) || path::ancestors(path).any(|(dir, _)| self.kept.contains(dir))
    }

    /// Writes a comment, which `git apply` skips. It would reject the whole patch for a "Binary files differ" line.
    fn omit(&mut self, what: &'static str, old: Option<&Entry>, new: Option<&Entry>) -> Result<()> {
        let name = |entry: &Entry| quote("", &entry.path);
        let (verb, names) = match (old, new) {
            (Some(old), Some(new)) if old.path == new.path => ("changed", name(new)),
            (Some(old), Some(new)) => ("renamed", format!("{} -> {}", name(old), name(new))),
            (Some(old), None) => ("deleted", name(old)),
            (None, Some(new)) => ("added", name(new)),
            (None, None) => return Ok(()),
        };
        if let Some(entry) = new.or(old) {
            self.note(what, entry);
        }
        if let Some(old) = old {
            self.kept.insert(old.path.clone());
            self.occupied.extend(path::ancestors(&old.path).map(|(dir, _)| dir.to_vec()));
        }
        writeln!(self.out, "# {verb} {what}: {names}").map_err(unwritable)
    }
}

fn unreadable(entry: &Entry, error: nexus_kernel::Error) -> Error {
    Error::Kernel { what: format!("read {}", path::quoted(&path::reported(&entry.path))), error }
}

fn unwritable(error: io::Error) -> Error {
    Error::io("write the patch", error)
}

fn side<'a>(entry: Option<&'a Entry>, text: Option<&'a [u8]>) -> Option<Side<'a>> {
    Some(Side { entry: entry?, file: File { path: &entry?.path, mode: git_mode(entry?)?, text } })
}

/// Writes the patch of a file that is not text. The `text` of each side is its whole content.
pub fn write_binary_file(out: &mut dyn Write, old: Option<File<'_>>, new: Option<File<'_>>) -> io::Result<()> {
    write_header(out, old, new)?;
    let [old, new] = [old, new].map(|file| file.and_then(|file| file.text));
    let size = |bytes: Option<&[u8]>| bytes.map(|bytes| bytes.len() as u64);
    let read = |bytes: Option<&[u8]>, at: u64, len: u64| {
        Ok(bytes.and_then(|bytes| bytes.get(at as usize..(at + len) as usize)).unwrap_or_default().to_vec())
    };
    let old = Blob { size: size(old), read: &|at, len| read(old, at, len) };
    binary::write(out, old, Blob { size: size(new), read: &|at, len| read(new, at, len) }).map_err(io::Error::other)
}

fn git_mode(entry: &Entry) -> Option<u32> {
    match entry.inode.kind {
        FileKind::Regular if entry.inode.mode & 0o100 != 0 => Some(0o100_755),
        FileKind::Regular => Some(0o100_644),
        FileKind::Symlink => Some(0o120_000),
        _ => None,
    }
}

/// Returns what a patch shows as a file's lines, or `None` if the file is not text.
fn read(tree: &Tree, entry: Option<&Entry>) -> nexus_kernel::Result<Option<Vec<u8>>> {
    match entry {
        None => Ok(Some(Vec::new())),
        Some(entry) if entry.inode.kind == FileKind::Symlink => Ok(Some(tree.view.link_target(entry.ino)?.to_vec())),
        Some(entry) => tree.version(entry).text(),
    }
}

fn write_header(out: &mut dyn Write, old: Option<File<'_>>, new: Option<File<'_>>) -> io::Result<()> {
    let (Some(first), Some(last)) = (old.or(new), new.or(old)) else { return Ok(()) };
    writeln!(out, "diff --git {} {}", quote("a/", first.path), quote("b/", last.path))?;
    if old.is_none() {
        writeln!(out, "new file mode {:o}", last.mode)?;
    } else if new.is_none() {
        writeln!(out, "deleted file mode {:o}", first.mode)?;
    } else if first.mode != last.mode {
        writeln!(out, "old mode {:o}\nnew mode {:o}", first.mode, last.mode)?;
    }
    if first.path != last.path {
        writeln!(out, "rename from {}\nrename to {}", quote("", first.path), quote("", last.path))?;
    }
    Ok(())
}

/// Writes the patch of a text file or symbolic link.
pub fn write_text_file(out: &mut dyn Write, old: Option<File<'_>>, new: Option<File<'_>>) -> io::Result<()> {
    if old.map(|file| (file.path, file.mode, file.text)) == new.map(|file| (file.path, file.mode, file.text)) {
        return Ok(());
    }
    write_header(out, old, new)?;
    let [old_text, new_text] = [old, new].map(|file| file.and_then(|file| file.text).unwrap_or_default());
    if old_text == new_text {
        return Ok(());
    }
    let label = |prefix, file: &Option<File<'_>>| match file {
        // A tab ends a name that contains spaces.
        Some(file) if file.path.contains(&b' ') => quote(prefix, file.path) + "\t",
        Some(file) => quote(prefix, file.path),
        None => "/dev/null".to_owned(),
    };
    writeln!(out, "--- {}\n+++ {}", label("a/", &old), label("b/", &new))?;
    let old_lines = text::lines(old_text);
    let new_lines = text::lines(new_text);
    let edits = text::edits(&old_lines, &new_lines);
    let mut hunks = edits.chunk_by(|a, b| b.old.start - a.old.end <= 2 * CONTEXT_LINES);
    hunks.try_for_each(|edits| write_hunk(out, edits, &old_lines, &new_lines))
}

fn write_hunk(out: &mut dyn Write, edits: &[Edit], old: &[&[u8]], new: &[&[u8]]) -> io::Result<()> {
    let (Some(first), Some(last)) = (edits.first(), edits.last()) else { return Ok(()) };
    let before = first.old.start.min(CONTEXT_LINES);
    let after = (old.len() - last.old.end).min(CONTEXT_LINES);
    let range = |start: usize, end: usize| match (start - before, end + after - (start - before)) {
        (start, 0) => format!("{start},0"),
        (start, 1) => format!("{}", start + 1),
        (start, count) => format!("{},{count}", start + 1),
    };
    writeln!(out, "@@ -{} +{} @@", range(first.old.start, last.old.end), range(first.new.start, last.new.end))?;
    let mut at = first.old.start - before;
    for edit in edits {
        write_lines(out, b" ", old.get(at..edit.old.start))?;
        write_lines(out, b"-", old.get(edit.old.clone()))?;
        write_lines(out, b"+", new.get(edit.new.clone()))?;
        at = edit.old.end;
    }
    write_lines(out, b" ", old.get(at..at + after))
}

fn write_lines(out: &mut dyn Write, marker: &[u8], lines: Option<&[&[u8]]>) -> io::Result<()> {
    for line in lines.unwrap_or_default() {
        out.write_all(marker)?;
        out.write_all(line)?;
        if !line.ends_with(b"\n") {
            out.write_all(b"\n\\ No newline at end of file\n")?;
        }
    }
    Ok(())
}

/// Returns a path as git writes it: in quotes and with C escapes, unless it is plain ASCII.
pub fn quote(prefix: &str, path: &[u8]) -> String {
    gix_quote::ansi_c::quote([prefix.as_bytes(), path].concat().as_slice().into()).to_string()
}
