//! Directory listing.
//!
//! An entry's cookie is its position in the directory, which never changes while the entry exists (see
//! [`crate::model::name_hash`]). A listing that resumes from a cookie therefore returns every entry that existed
//! throughout exactly once, whatever else was created or removed.

use std::ops::ControlFlow;

use super::namespace::child;
use crate::command::ReadSet;
use crate::error::Result;
use crate::fs::{Attr, DirEntry, NexusFs, directory_inode};
use crate::ids::{FileId, Ino};
use crate::model::{self, Dentry, FileKind, keys};
use crate::ports::metastore::Table;
use crate::ports::zone::Zone;

/// The cookie of ".".
const DOT: u64 = 1;
/// The cookie of "..".
pub(crate) const DOT_DOT: u64 = 2;
/// Entries per read transaction. Pages start small, because the sink may accept only a few, and then grow.
const FIRST_PAGE: usize = 64;
const LARGEST_PAGE: usize = 512;
/// A call stops fetching pages once it has returned this many entries.
const CALL_ENTRIES: usize = 2048;

impl NexusFs {
    /// Passes the entries after `cookie` (0 for the start) to `sink`, until the sink breaks or a per-call limit is
    /// reached. A call that yields no entries marks the end.
    ///
    /// The entry on which the sink breaks counts as not consumed. "." has cookie 1 and ".." has cookie 2; neither has
    /// `attr`.
    pub fn readdir(
        &self,
        file: FileId,
        cookie: u64,
        with_attr: bool,
        sink: &mut dyn FnMut(DirEntry) -> ControlFlow<()>,
    ) -> Result<()> {
        let (zone, dir) = self.router.resolve(file)?;
        if cookie == 0 {
            // Like an open, a new or rewound listing sees the earlier changes of other nodes.
            self.revalidate(&*zone, ReadSet::Inode(dir))?;
        }
        let inode = directory_inode(&self.router, &*zone, dir)?;
        let result = self.emit_entries(file, &*zone, cookie, with_attr, sink);
        self.touch(&*zone, dir, &inode);
        result
    }

    /// Returns at most `limit` entries of a directory that follow the position `after` (0 for the start), each with its
    /// position. Unlike [`NexusFs::readdir`], it neither waits for other nodes nor updates the access time.
    pub fn local_entries(&self, dir: FileId, after: u64, limit: usize) -> Result<Vec<(u64, Dentry)>> {
        let (zone, ino) = self.router.resolve(dir)?;
        entries(&*zone, ino, after, limit)
    }

    fn emit_entries(
        &self,
        file: FileId,
        zone: &dyn Zone,
        cookie: u64,
        with_attr: bool,
        sink: &mut dyn FnMut(DirEntry) -> ControlFlow<()>,
    ) -> Result<()> {
        if cookie < DOT && sink(dots(DOT, file, b".")).is_break() {
            return Ok(());
        }
        if cookie < DOT_DOT && sink(dots(DOT_DOT, self.parent_of(file)?, b"..")).is_break() {
            return Ok(());
        }
        let mut after = cookie.max(DOT_DOT);
        if let Some(of) = self.listed_zone(file.zone()) {
            return self.list_snapshots(FileId::new(of, file.ino()), after, sink);
        }
        let (mut page_len, mut emitted) = (FIRST_PAGE, 0);
        while emitted < CALL_ENTRIES {
            let page = entries(zone, file.ino(), after, page_len)?;
            for (position, dentry) in &page {
                after = *position;
                self.prefetcher.siblings.note_entry(dentry.ino, file.ino(), *position);
                let child = child(file.zone(), dentry);
                let inode = if with_attr { zone.inode(dentry.ino)? } else { None };
                let entry = DirEntry {
                    cookie: *position,
                    node: child,
                    kind: dentry.kind,
                    name: dentry.name.clone(),
                    attr: inode.map(|inode| Attr { node: child, inode }),
                };
                if sink(entry).is_break() {
                    return Ok(());
                }
            }
            if page.len() < page_len {
                return Ok(());
            }
            emitted += page.len();
            page_len = (page_len * 2).min(LARGEST_PAGE);
        }
        Ok(())
    }
}

fn dots(cookie: u64, file: FileId, name: &'static [u8]) -> DirEntry {
    DirEntry { cookie, node: file, kind: FileKind::Directory, name: bytes::Bytes::from_static(name), attr: None }
}

/// Returns at most `limit` entries of a directory with positions above `after`.
pub(crate) fn entries(zone: &dyn Zone, dir: Ino, after: u64, limit: usize) -> Result<Vec<(u64, Dentry)>> {
    let mut page = Vec::new();
    let (start, end) = (keys::dentry(dir, after.saturating_add(1)), keys::prefix(dir.0).1);
    zone.read(&mut |state| {
        page.clear();
        state.try_scan(Table::Dentry, &start, &end, &mut |key, value| {
            page.push((keys::parse_pair(key)?.1, model::decode("dentry", value)?));
            Ok(if page.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })
    })?;
    Ok(page)
}
