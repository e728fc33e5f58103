//! Directory listings, fetched one page of keys at a time.
//!
//! A cookie is a page number and an index in that page, so a listing resumes where it stopped. Seeking back fetches
//! pages again.

use std::sync::Arc;

use bytes::Bytes;
use nexus_drivers::object_store::Page;
use nexus_kernel::fs::DirEntry;
use nexus_kernel::model::FileKind;
use nexus_kernel::util::text::printable;
use nexus_kernel::vfs::DirSink;
use nexus_kernel::{Error, FileId, Result};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::inodes::Target;
use crate::state::{State, join, parent_key};

/// A directory entry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ListedEntry {
    /// The file name.
    pub name: String,
    /// What the name refers to.
    pub found: Target,
}

/// A directory that is being listed.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Listing {
    /// The directory's key.
    pub key: String,
    /// Entries that exist only on this node.
    local: Vec<ListedEntry>,
    /// The continuation token of each page seen so far.
    tokens: Vec<Option<String>>,
    current: Option<(usize, Vec<ListedEntry>)>,
}

/// The first cookie of a real entry. Lower ones belong to `.` and `..`.
const FIRST: u64 = 16;

impl Listing {
    /// Starts a listing of the directory `key`, which also has the entries `local`.
    pub(crate) fn new(key: String, local: Vec<ListedEntry>) -> Listing {
        Listing { key, local, tokens: vec![None], current: None }
    }

    /// Returns the first entry at or after a cookie, and the cookie that follows it. `fetch` requests a page.
    pub(crate) fn at(
        &mut self,
        position: u64,
        mut fetch: impl FnMut(Option<String>) -> Result<Page>,
    ) -> Result<Option<(ListedEntry, u64)>> {
        let position = position.max(FIRST) - FIRST;
        let (mut page, mut place) = ((position >> 16) as usize, (position & 0xffff) as usize);
        while let Some(token) = self.tokens.get(page).cloned() {
            if self.current.as_ref().is_none_or(|(number, _)| *number != page) {
                let fetched = fetch(token)?;
                self.load(page, fetched);
            }
            if let Some(row) = self.current.as_ref().and_then(|(_, rows)| rows.get(place)) {
                return Ok(Some((row.clone(), FIRST + ((page as u64) << 16) + place as u64 + 1)));
            }
            (page, place) = (page + 1, 0);
        }
        Ok(None)
    }

    fn load(&mut self, number: usize, page: Page) {
        let mut rows: Vec<ListedEntry> = Vec::new();
        for key in &page.odd {
            tracing::warn!("the object {key:?} is not shown: its key is not a valid file name");
        }
        let dirs: std::collections::HashSet<&String> = page.prefixes.iter().collect();
        let objects = page.objects.iter().filter(|object| {
            let hidden = dirs.contains(&object.key);
            if hidden {
                tracing::warn!("the object {0} is hidden: there is a directory {0}/ too", printable(&object.key));
            }
            !hidden && object.key != self.key
        });
        let found = page.prefixes.iter().map(|key| (key, Target::Dir));
        for (key, found) in found.chain(objects.map(|object| (&object.key, Target::File(object.clone())))) {
            let name = key.rsplit('/').next().unwrap_or_default();
            if name.is_empty() || name.len() > 255 || name.contains('\0') {
                tracing::warn!("the object {key:?} is not shown: its key is not a valid file name");
                continue;
            }
            self.local.retain(|row| row.name != name);
            rows.push(ListedEntry { name: name.to_owned(), found });
        }
        match page.next {
            Some(next) if self.tokens.len() == number + 1 => self.tokens.push(Some(next)),
            Some(_) => {}
            None => rows.extend(self.local.iter().cloned()),
        }
        self.current = Some((number, rows));
    }
}

impl State {
    /// Opens a directory for listing. Returns the handle.
    pub(crate) fn opendir(&self, id: u64) -> Result<u64> {
        let key = self.dir_key(id)?;
        let below = |other: &str| {
            let name = if key.is_empty() { other } else { other.strip_prefix(&key)?.strip_prefix('/')? };
            (!name.is_empty() && !name.contains('/')).then(|| name.to_owned())
        };
        let mut local: Vec<ListedEntry> = Vec::new();
        let remembered_dirs: Vec<String> = self.remembered_dirs.lock().iter().filter_map(|key| below(key)).collect();
        local.extend(remembered_dirs.into_iter().map(|name| ListedEntry { name, found: Target::Dir }));
        {
            let inodes = self.inodes.lock();
            for (id, key) in inodes.local_below(&key) {
                if let (Some(name), Some(inode)) = (below(&key), inodes.get(id)) {
                    local.push(ListedEntry { name, found: inode.found.clone() });
                }
            }
        }
        let handle = self.next_number();
        self.listings.lock().insert(handle, Arc::new(Mutex::new(Listing::new(key, local))));
        Ok(handle)
    }

    /// Passes the entries after `cookie` to `sink`.
    pub(crate) fn readdir(
        &self,
        dir: u64,
        handle: u64,
        cookie: u64,
        with_attr: bool,
        sink: &mut DirSink<'_>,
    ) -> Result<()> {
        let listing = self.listings.lock().get(&handle).cloned().ok_or(Error::Stale)?;
        let mut listing = listing.lock();
        let key = listing.key.clone();
        let parent = self.inodes.lock().number_of(parent_key(&key));
        for (next, name, id) in [(1, ".", dir), (2, "..", parent)].into_iter().filter(|(next, ..)| *next > cookie) {
            let dot =
                DirEntry { cookie: next, node: FileId(id), kind: FileKind::Directory, name: name.into(), attr: None };
            if sink(dot).is_break() {
                return Ok(());
            }
        }
        let (prefix, mut position) = (join(&key, ""), cookie);
        loop {
            let (row, next) = match listing.at(position, |token| self.client.page(&key, &prefix, token)) {
                Ok(Some(found)) => found,
                Ok(None) => return Ok(()),
                // Deliver the entries so far. The next call reports the error.
                Err(_) if position != cookie => return Ok(()),
                Err(error) => return Err(error),
            };
            let entry = self.dir_entry(&key, row, next, with_attr)?;
            let referenced = entry.attr.map(|attr| attr.node.0);
            if sink(entry).is_break() {
                referenced.into_iter().for_each(|id| self.inodes.lock().forget(id, 1));
                return Ok(());
            }
            position = next;
        }
    }

    /// Converts an entry of the directory `dir`. If the result has attributes, it holds a reference.
    fn dir_entry(&self, dir: &str, row: ListedEntry, cookie: u64, with_attr: bool) -> Result<DirEntry> {
        let key = join(dir, &row.name);
        let kind = if row.found == Target::Dir { FileKind::Directory } else { FileKind::Regular };
        // There are no attributes if the page has expired, predates a change, or lacks the modification time.
        let is_wanted = with_attr && !self.config.keep_mtime;
        let cached = is_wanted.then(|| self.client.cache.lock().get(&key, self.config.refresh)).flatten();
        let (id, attr) = match cached {
            Some((found, seen)) => {
                let id = self.inodes.lock().enter(&key, found, seen);
                (id, Some(self.attr(id)?))
            }
            None => (self.inodes.lock().number_of(&key), None),
        };
        Ok(DirEntry { cookie, node: FileId(id), kind, name: Bytes::from(row.name), attr })
    }
}
