//! [`IndexCache`]: lets a series of comparisons parse each version of git's index once.
//!
//! A comparison needs the index as soon as it meets an ignored path. Each step of a timeline would so cost as much as the
//! project has files.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::marker::PhantomData;
use std::sync::Arc;

use nexus_kernel::{Result, Timestamp};

use super::index::{INDEX, Index};
use crate::rules::{FileStat, Files};

/// The old, the new and the live version of a few repositories.
const MAX_VERSIONS: usize = 12;
const MAX_CACHED_BYTES: u64 = 64 << 20;
/// The length of the shortest checksum.
const CHECKSUM_BYTES: u64 = 20;

/// The paths in an index, in order.
pub(crate) type IndexPaths = Arc<[Vec<u8>]>;

thread_local! {
    /// The most recently used comes first.
    static VERSIONS: RefCell<Option<VecDeque<Cached>>> = const { RefCell::new(None) };
}

struct Cached {
    key: Key,
    paths: Option<IndexPaths>,
}

#[derive(PartialEq)]
struct Key {
    git_dir: Vec<u8>,
    stat: FileStat,
    checksum: Vec<u8>,
}

/// While it lives, this thread remembers what it has parsed. A key can be forged, so it must not outlast its request.
pub struct IndexCache(PhantomData<*const ()>);

impl IndexCache {
    pub fn begin() -> IndexCache {
        VERSIONS.set(Some(VecDeque::new()));
        IndexCache(PhantomData)
    }
}

impl Drop for IndexCache {
    fn drop(&mut self) {
        VERSIONS.set(None);
    }
}

/// Returns the paths of [`Index::read`]. `files` is one version of the repository at `git_dir`, and `stat` is of its index.
pub(crate) fn read_paths(files: &dyn Files, git_dir: &[u8], stat: FileStat) -> Result<Option<IndexPaths>> {
    let read = || Ok(Index::read(files)?.map(|index| index.paths.into_keys().collect()));
    if VERSIONS.with_borrow(Option::is_none) || files.size_of(INDEX)?.is_none() {
        return read();
    }
    let checksum = files.read_at(INDEX, stat.size_bytes.saturating_sub(CHECKSUM_BYTES), CHECKSUM_BYTES)?;
    // `index.skipHash` leaves the checksum out, and a file in memory has no time.
    if checksum.iter().all(|byte| *byte == 0) && stat.mtime == Timestamp::default() {
        return read();
    }
    let key = Key { git_dir: git_dir.to_vec(), stat, checksum };
    let known = VERSIONS.with_borrow_mut(|versions| {
        let versions = versions.as_mut()?;
        versions.remove(versions.iter().position(|cached| cached.key == key)?)
    });
    let paths = match known {
        Some(cached) => cached.paths,
        None => read()?,
    };
    VERSIONS.with_borrow_mut(|versions| {
        let versions = versions.get_or_insert_default();
        versions.truncate(MAX_VERSIONS - 1);
        while versions.iter().map(|cached| cached.key.stat.size_bytes).sum::<u64>() > MAX_CACHED_BYTES {
            versions.pop_back();
        }
        versions.push_front(Cached { key, paths: paths.clone() });
    });
    Ok(paths)
}
