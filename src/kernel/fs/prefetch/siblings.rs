//! Chooses the small files to prefetch for a program that reads many, such as `grep -r`.
//!
//! The files of an old tree were written at different times, so neighbours in a blob are not neighbours in a directory.
//! Each small file that is read earns *credit*: little if it has to be fetched, and more if it was prefetched. A read
//! that has to wait anyway spends the credit on the nearest files: those in its directory, below that, and then below
//! each directory above.
//!
//! For example, `grep -r` fetches three files one by one. The fourth comes with 8 others. Once those are read, the
//! next miss brings 66, and each later one 256. A program that reads at random fetches two files in vain for each.

use std::collections::HashSet;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::error::Result;
use crate::ids::{FileId, Ino};
use crate::model::{self, Dentry, FileKind, keys};
use crate::ports::metastore::Table;
use crate::ports::zone::Zone;
use crate::query::scan::pages_between;

/// A larger file is prefetched by itself, as a stream.
pub(super) const MAX_FILE_BYTES: u64 = 512 << 10;
/// The credit, in files, for one that had to be fetched and for one that was prefetched.
const CREDIT_PER_MISS: usize = 2;
const CREDIT_PER_HIT: usize = 8;
/// A batch needs this much credit, so that a look at a few files fetches no others.
const MIN_BATCH_FILES: usize = 8;
const MAX_BATCH_FILES: usize = 256;
const MAX_BATCH_BYTES: u64 = 4 << 20;
/// The most directory entries that are examined for one batch.
const MAX_SEARCHED: usize = 4096;
/// A walk is forgotten after this many files or this long a pause, since its files may have left the cache.
const MAX_WALK_FILES: usize = 1 << 16;
const MAX_PAUSE: Duration = Duration::from_secs(10);
/// The number of files whose directory is remembered.
const HINTS: u64 = 1 << 15;

/// Follows the reads of small remote files.
pub(in crate::fs) struct Siblings {
    /// Where files were last seen, by inode number. Files share slots and writers take no lock, so a hint is verified.
    hints: Box<[Hint]>,
    walk: Mutex<Walk>,
}

#[derive(Default)]
struct Hint {
    dir: AtomicU64,
    position: AtomicU64,
}

/// A position in a directory.
#[derive(Clone, Copy)]
struct Place {
    dir: Ino,
    position: u64,
}

#[derive(Default)]
struct Walk {
    credit: usize,
    read: HashSet<FileId>,
    /// Files that have been prefetched, but not read.
    unread: HashSet<FileId>,
    last_read: Option<Instant>,
}

impl Default for Siblings {
    fn default() -> Siblings {
        Siblings { hints: (0..HINTS).map(|_| Hint::default()).collect(), walk: Mutex::default() }
    }
}

impl Siblings {
    /// Remembers the directory entry of a file, since its inode does not name it.
    pub(in crate::fs) fn note_entry(&self, ino: Ino, dir: Ino, position: u64) {
        if let Some(hint) = self.hint(ino) {
            hint.dir.store(dir.0, Ordering::Relaxed);
            hint.position.store(position, Ordering::Relaxed);
        }
    }

    fn hint(&self, ino: Ino) -> Option<&Hint> {
        self.hints.get((ino.0 % HINTS) as usize)
    }

    fn place_of(&self, zone: &dyn Zone, ino: Ino) -> Result<Option<Place>> {
        let Some(hint) = self.hint(ino) else { return Ok(None) };
        let dir = Ino(hint.dir.load(Ordering::Relaxed));
        let place = Place { dir, position: hint.position.load(Ordering::Relaxed) };
        let is_there = entries_from(zone, place, 1)?.iter().any(|entry| entry.ino == ino);
        Ok(is_there.then_some(place))
    }

    /// Records a read of a small file. Returns the files to fetch together with it.
    pub(super) fn record_read(&self, zone: &dyn Zone, file: FileId, is_cached: bool) -> Result<Vec<Ino>> {
        let mut walk = self.walk.lock();
        let has_paused = walk.last_read.is_some_and(|at| at.elapsed() > MAX_PAUSE);
        if has_paused || walk.read.len() + walk.unread.len() > MAX_WALK_FILES {
            *walk = Walk::default();
        }
        walk.last_read = Some(Instant::now());
        walk.read.insert(file);
        if walk.unread.remove(&file) {
            walk.earn(CREDIT_PER_HIT);
            return Ok(Vec::new());
        }
        if is_cached {
            return Ok(Vec::new());
        }
        walk.earn(CREDIT_PER_MISS);
        if walk.credit < MIN_BATCH_FILES {
            return Ok(Vec::new());
        }
        let Some(place) = self.place_of(zone, file.ino())? else { return Ok(Vec::new()) };
        let batch = self.nearest(zone, file, place, &mut walk)?;
        // A search that finds nothing is paid for too, or every miss would repeat it.
        walk.credit = walk.credit.saturating_sub(batch.len().max(MIN_BATCH_FILES));
        Ok(batch)
    }

    /// Finds the files near `top` that are new to the walk, and adds them to it.
    fn nearest(&self, zone: &dyn Zone, file: FileId, mut top: Place, walk: &mut Walk) -> Result<Vec<Ino>> {
        let mut batch = Vec::new();
        let mut max_files = walk.credit.min(MAX_BATCH_FILES);
        let mut total_bytes = 0;
        let mut searched = 0;
        let mut visited = HashSet::from([top.dir]);
        let mut stack = vec![top];
        while searched < MAX_SEARCHED
            && let Some(place) = stack.pop()
        {
            let mut below = Vec::new();
            for entry in entries_from(zone, place, MAX_SEARCHED - searched)? {
                searched += 1;
                if batch.len() >= max_files || total_bytes >= MAX_BATCH_BYTES {
                    return Ok(batch);
                }
                let id = FileId::new(file.zone(), entry.ino);
                // Most programs pass hidden directories by, and `.git` is large.
                if entry.kind == FileKind::Directory && !entry.name.starts_with(b".") && visited.insert(entry.ino) {
                    below.push(Place { dir: entry.ino, position: 0 });
                } else if entry.kind == FileKind::Regular
                    && !walk.read.contains(&id)
                    && let Some(inode) = zone.inode(entry.ino)?
                    && (1..=MAX_FILE_BYTES).contains(&inode.size)
                    && walk.unread.insert(id)
                {
                    total_bytes += inode.size;
                    batch.push(entry.ino);
                }
            }
            stack.extend(below.into_iter().rev());
            if stack.is_empty()
                && let Some(above) = self.place_of(zone, top.dir)?
                && visited.insert(above.dir)
            {
                // The program may never leave this directory, so risk only a part of what it has read.
                max_files = max_files.min(batch.len() + (walk.read.len() / 4));
                top = above;
                stack.push(top);
            }
        }
        Ok(batch)
    }
}

impl Walk {
    fn earn(&mut self, files: usize) {
        self.credit = (self.credit + files).min(2 * MAX_BATCH_FILES);
    }
}

/// Lists at most `limit` entries of a directory: those from a position on, and then those before it.
fn entries_from(zone: &dyn Zone, place: Place, limit: usize) -> Result<Vec<Dentry>> {
    let mut found = Vec::new();
    for positions in [place.position..u64::MAX, 0..place.position] {
        if found.len() >= limit || positions.is_empty() {
            continue;
        }
        let start = keys::dentry(place.dir, positions.start).to_vec();
        pages_between(zone, Table::Dentry, start, &keys::dentry(place.dir, positions.end), &mut |_, value| {
            found.push(model::decode("dentry", value)?);
            Ok(if found.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
    }
    Ok(found)
}
