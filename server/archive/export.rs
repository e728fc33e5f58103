//! Walks a directory and writes its entries to an archive.

use std::collections::HashMap;
use std::io::Write;
use std::ops::{ControlFlow, Range};
use std::path::PathBuf;

use bytes::Bytes;
use nexus_errors::{CodedError, CodedResult};
use nexus_kernel::fs::{Attr, Seek};
use nexus_kernel::model::{Acl, FileKind, Inode, XATTR_ACL_ACCESS, XATTR_ACL_DEFAULT};
use nexus_kernel::vfs::{OpenFlags, Resolved};
use nexus_kernel::{Error, FileId};

use super::tar::{Attributes, BLOCK_BYTES, Entry, Kind, MAX_RANGES, Writer, acl};
use super::{BUFFER_BYTES, Directory, Failure, Open, Report, Tally, Totals, join, refuse, show, split_device};

/// The most names of one directory that are held in memory.
const PAGE_NAMES: usize = 512;

/// Writes all of `from`, except the relative paths in `excluded`.
///
/// An entry that cannot be read is reported and left out. After an error, the archive ends within an entry, so that no
/// reader takes it for complete.
pub fn export<'a>(
    from: &'a Directory<'a>,
    excluded: &[PathBuf],
    out: impl Write,
    report: Report<'_>,
) -> CodedResult<Totals> {
    let mut exporter = Exporter {
        from,
        archive: Writer::new(out),
        tally: Tally { totals: Totals::default(), report },
        buffer: vec![0; BUFFER_BYTES],
        linked: HashMap::new(),
        levels: Vec::new(),
        is_within_file: false,
    };
    exporter.walk(excluded).inspect_err(|_| exporter.archive.abandon(exporter.is_within_file))?;
    exporter.archive.finish()?;
    Ok(exporter.tally.totals)
}

struct Exporter<'a, 'r, W> {
    from: &'a Directory<'a>,
    archive: Writer<W>,
    tally: Tally<'r>,
    buffer: Vec<u8>,
    /// The files that have names still to come: the path of their entry, and how many.
    linked: HashMap<FileId, (Vec<u8>, u32)>,
    /// The directories that are being listed, from the top down.
    levels: Vec<Level<'a>>,
    /// Content of the last entry is outstanding.
    is_within_file: bool,
}

/// A directory that is being listed.
struct Level<'a> {
    open: Open<'a>,
    _reference: Resolved<'a>,
    path: Vec<u8>,
    cookie: u64,
    page: std::vec::IntoIter<Bytes>,
}

impl Level<'_> {
    fn next_name(&mut self) -> Result<Option<Bytes>, Failure> {
        loop {
            if let Some(name) = self.page.find(|name| name != "." && name != "..") {
                return Ok(Some(name));
            }
            let (Open { within, id, handle, .. }, mut page, start) = (&self.open, Vec::new(), self.cookie);
            within.fs.readdir(&within.ctx, *id, *handle, start, false, &mut |entry| {
                if page.len() == PAGE_NAMES {
                    return ControlFlow::Break(());
                }
                self.cookie = entry.cookie;
                page.push(entry.name);
                ControlFlow::Continue(())
            })?;
            if page.is_empty() {
                return Ok(None);
            }
            // A server is not trusted, and these names become paths wherever the archive is extracted.
            let is_invalid = |name: &Bytes| name.is_empty() || name.contains(&b'/') || name.contains(&0);
            if self.cookie == start || page.iter().any(is_invalid) {
                return refuse("its listing is invalid");
            }
            self.page = page.into_iter();
        }
    }
}

impl<'a, W: Write> Exporter<'a, '_, W> {
    fn walk(&mut self, excluded: &[PathBuf]) -> CodedResult<()> {
        // Without the top directory there is no archive.
        let top = self.add(self.from.root, b".", b"");
        self.tally.check("export", b"", top.map_err(fatal))?;
        while let Some(level) = self.levels.last_mut() {
            match level.next_name() {
                Ok(Some(name)) => {
                    let (dir, path) = (level.open.id, join(&level.path, &name));
                    if !excluded.iter().any(|other| other.as_os_str().as_encoded_bytes() == path) {
                        let added = self.add(dir, &name, &path);
                        self.tally.check("export", &path, added)?;
                    }
                }
                end => {
                    self.tally.check("list", &level.path, end.map(drop))?;
                    self.levels.pop();
                }
            }
        }
        Ok(())
    }

    fn add(&mut self, dir: FileId, name: &[u8], path: &[u8]) -> Result<(), Failure> {
        let Directory { fs, ctx, .. } = self.from;
        let found = self.from.lookup(dir, name)?;
        let Attr { node: id, inode } = found.attr;
        let kind = match inode.kind {
            FileKind::Directory | FileKind::Mount => return self.add_directory(found, path),
            FileKind::Socket => {
                (self.tally.report)(&format!("left out the socket {}, which tar cannot hold", show(path)));
                return Ok(());
            }
            _ if self.linked.contains_key(&id) => return self.add_link(&found.attr, path),
            FileKind::Regular => return self.add_file(id, path),
            FileKind::Symlink => Kind::Symlink(fs.readlink(ctx, id)?.to_vec()),
            FileKind::Fifo => Kind::Fifo,
            FileKind::CharDevice => Kind::CharDevice(split_device(inode.rdev)),
            FileKind::BlockDevice => Kind::BlockDevice(split_device(inode.rdev)),
        };
        self.start(&found.attr, &self.entry(&found.attr, path, kind)?)
    }

    fn add_directory(&mut self, dir: Resolved<'a>, path: &[u8]) -> Result<(), Failure> {
        let (within, id) = (self.from, dir.id());
        within.check_reachable(path, &dir.attr).or_else(refuse)?;
        if self.levels.iter().any(|level| level.open.id == id) {
            return refuse("it is a zone that is mounted within itself");
        }
        let open = Open { within, id, handle: within.fs.opendir(&within.ctx, id)?, is_dir: true };
        self.start(&dir.attr, &self.entry(&dir.attr, path, Kind::Directory)?)?;
        self.levels.push(Level { open, _reference: dir, path: path.to_vec(), cookie: 0, page: Default::default() });
        Ok(())
    }

    fn add_link(&mut self, file: &Attr, path: &[u8]) -> Result<(), Failure> {
        let (first, names) = self.linked.remove(&file.node).unwrap_or_default();
        if names > 1 {
            self.linked.insert(file.node, (first.clone(), names - 1));
        }
        self.start(file, &plain_entry(&file.inode, path, Kind::HardLink(first)))
    }

    fn add_file(&mut self, id: FileId, path: &[u8]) -> Result<(), Failure> {
        let Directory { fs, ctx, .. } = self.from;
        let handle = fs.open(ctx, id, OpenFlags { just_resolved: true, ..OpenFlags::READ })?.handle;
        let file = Open { within: self.from, id, handle, is_dir: false };
        let before = fs.getattr(ctx, id, Some(handle))?;
        let data = data_ranges(&file, &before.inode)?;
        let entry = Entry { size: before.inode.size, data, ..self.entry(&before, path, Kind::File)? };
        let mut has_shrunk = false;
        for range in &entry.data {
            for offset in range.clone().step_by(BUFFER_BYTES) {
                let length = (range.end - offset).min(BUFFER_BYTES as u64) as usize;
                let read = fs.read(ctx, id, handle, offset, self.buffer.get_mut(..length).unwrap_or_default());
                // The header follows the first read, so that a file that is unreadable from the start can be left out.
                let count = match read {
                    Err(error) if self.is_within_file => {
                        let explain =
                            |error: &CodedError| format!("{error} (at byte {offset}; --exclude leaves a file out)");
                        return Err(Failure::Fatal(CodedError::from(error).reword(explain)));
                    }
                    read => read?,
                };
                if !self.is_within_file {
                    self.start(&before, &entry)?;
                    self.is_within_file = true;
                }
                has_shrunk |= count < length;
                self.buffer.get_mut(count..length).unwrap_or_default().fill(0);
                self.archive.write(self.buffer.get(..length).unwrap_or_default())?;
            }
        }
        if !std::mem::take(&mut self.is_within_file) {
            self.start(&before, &entry)?;
        }
        let after = fs.getattr(ctx, id, Some(handle))?.inode;
        if has_shrunk || (after.size, after.mtime) != (before.inode.size, before.inode.mtime) {
            self.tally.problem(&format!("{} changed while it was read: export a snapshot instead", show(path)));
        }
        Ok(())
    }

    /// The entry of a file, with its extended attributes and without content.
    fn entry(&self, file: &Attr, path: &[u8], kind: Kind) -> Result<Entry, Failure> {
        let (Directory { fs, ctx, .. }, mut entry) = (self.from, plain_entry(&file.inode, path, kind));
        for name in fs.listxattr(ctx, file.node)?.split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
            let value = match fs.getxattr(ctx, file.node, name) {
                // It has just been removed.
                Err(Error::NoAttribute) => continue,
                value => value?,
            };
            match [XATTR_ACL_ACCESS, XATTR_ACL_DEFAULT].into_iter().find(|other| *other == name) {
                Some(name) => entry.attributes.acls.extend(Acl::parse(&value)?.map(|it| (name, acl::to_text(&it)))),
                None => drop(entry.attributes.xattrs.insert(name.to_vec(), value.to_vec())),
            }
        }
        Ok(entry)
    }

    /// Writes the header of an entry, which further names of the file may refer to from now on.
    fn start(&mut self, file: &Attr, entry: &Entry) -> Result<(), Failure> {
        if !self.archive.start(entry)? {
            return refuse("its extended attributes are too large");
        }
        if file.inode.nlink > 1 && !matches!(entry.kind, Kind::Directory | Kind::HardLink(_)) {
            self.linked.insert(file.node, (entry.path.clone(), file.inode.nlink - 1));
        }
        self.tally.totals.entries += 1;
        self.tally.totals.bytes += entry.data_bytes();
        Ok(())
    }
}

fn fatal((Failure::Entry(reason) | Failure::Fatal(reason)): Failure) -> Failure {
    Failure::Fatal(reason)
}

/// Names the entry as `tar -C DIR .` would.
fn plain_entry(inode: &Inode, path: &[u8], kind: Kind) -> Entry {
    let slash: &[u8] = if kind == Kind::Directory && !path.is_empty() { b"/" } else { b"" };
    let Inode { mode, uid, gid, mtime, .. } = *inode;
    let attributes = Attributes { mode: mode & 0o7777, uid, gid, mtime, ..Attributes::default() };
    Entry { path: [b"./", path, slash].concat(), kind, attributes, size: 0, data: Vec::new() }
}

/// The parts of a file that are not holes. They are widened to whole blocks, which GNU tar requires.
fn data_ranges(file: &Open<'_>, inode: &Inode) -> Result<Vec<Range<u64>>, Failure> {
    let (Open { within, id, handle, .. }, size) = (file, inode.size);
    let seek = |offset, what| match within.fs.seek(&within.ctx, *id, *handle, offset, what) {
        Err(Error::NoSuchOffset) => Ok(size),
        found => found.map(|found| found.clamp(offset, size)),
    };
    let (mut ranges, mut end) = (Vec::<Range<u64>>::new(), 0);
    // A hole in so small a file saves less than its map takes, and looking for one costs requests.
    let is_small = size <= 8 * BLOCK_BYTES;
    while end < size {
        let is_last = is_small || ranges.len() + 1 == MAX_RANGES;
        let data = if is_last { end } else { seek(end, Seek::Data)? };
        if data == size {
            break;
        }
        let (start, hole) = (data - data % BLOCK_BYTES, if is_last { size } else { seek(data, Seek::Hole)? });
        end = hole.max(data + 1).next_multiple_of(BLOCK_BYTES).min(size);
        match ranges.last_mut() {
            Some(last) if last.end >= start => last.end = end,
            _ => ranges.push(start..end),
        }
    }
    Ok(ranges)
}
