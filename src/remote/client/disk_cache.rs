//! [`DiskCache`]: content that a server has sent, in a directory that all of a user's clients share.
//!
//! A block is named after the hash of the server's identity and of the file's zone, inode number, times and size. A
//! change therefore invalidates nothing: it leads to another name, and the old blocks are evicted in time. A client learns
//! those attributes only from the server, and reads blocks only through a handle that it was allowed to open.
//!
//! A block's file has its data and a checksum. It is not synced, since one that a power loss has damaged is just a miss.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use nexus_kernel::model::Inode;
use nexus_kernel::util::atomic_file::{AtomicFile, SyncScope};
use parking_lot::Mutex;
use ring::digest;

/// The unit of caching. The reply to an open has the first one.
pub(super) const BLOCK_BYTES: u64 = 128 << 10;
/// The directory that has the cache, below the one that the user names. Nothing outside it is ever removed.
const FORMAT_DIR: &str = "blocks-1";
/// The file with the cache's size, which is locked while blocks are added or evicted.
const SIZE_FILE: &str = "size";
const CHECKSUM_BYTES: usize = 8;
/// What a block counts for is rounded up to this.
const DISK_BLOCK_BYTES: u64 = 4096;
/// The most data that waits to be written. Further blocks are not cached.
const MAX_QUEUED_BYTES: u64 = 64 << 20;
/// Eviction frees this part of the limit, since it has to list all blocks.
const EVICTED_PART: u64 = 5;
/// A block's time of last use is this exact.
const USE_PRECISION: Duration = Duration::from_secs(600);

/// Where a client keeps content between sessions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CacheOptions {
    /// The directory, which is created if it is missing.
    pub dir: PathBuf,
    /// The most space that the cache takes.
    pub limit_bytes: u64,
}

/// One version of a file's content.
#[derive(Clone, Copy)]
pub(crate) struct Content {
    hash: digest::Digest,
    size_bytes: u64,
}

struct Block {
    path: PathBuf,
    data: Bytes,
}

pub(crate) struct DiskCache {
    dir: PathBuf,
    /// Keeps one server from planting content for another.
    server: String,
    queued_bytes: Arc<AtomicU64>,
    writer: Mutex<Option<(Sender<Block>, JoinHandle<()>)>>,
}

impl DiskCache {
    pub(super) fn open(options: &CacheOptions, server: String) -> io::Result<DiskCache> {
        let dir = options.dir.join(FORMAT_DIR);
        DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        let found = dir.symlink_metadata()?;
        if !found.is_dir() || found.uid() != rustix::process::geteuid().as_raw() || found.mode() & 0o077 != 0 {
            let problem = format!("{FORMAT_DIR} in it must be a directory that only you can enter");
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, problem));
        }
        let queued_bytes = Arc::<AtomicU64>::default();
        let writer = Writer { dir: dir.clone(), limit_bytes: options.limit_bytes, queued_bytes: queued_bytes.clone() };
        // The limit may be lower than at the last time.
        writer.store(&[])?;
        let (sender, blocks) = mpsc::channel();
        let thread = std::thread::Builder::new().name("disk-cache".into()).spawn(move || writer.run(&blocks))?;
        Ok(DiskCache { dir, server, queued_bytes, writer: Mutex::new(Some((sender, thread))) })
    }

    pub(super) fn content(&self, zone: &[u8], ino: u64, inode: &Inode) -> Content {
        let Inode { ctime, mtime, size, .. } = *inode;
        let mut hash = digest::Context::new(&digest::SHA256);
        for number in [ino, ctime.sec as u64, ctime.nsec.into(), mtime.sec as u64, mtime.nsec.into(), size] {
            hash.update(&number.to_be_bytes());
        }
        hash.update(zone);
        hash.update(self.server.as_bytes());
        Content { hash: hash.finish(), size_bytes: size }
    }

    fn path(&self, content: &Content, index: u64) -> PathBuf {
        let (first, rest) = content.hash.as_ref().split_first().unwrap_or((&0, &[]));
        let rest = rest.first_chunk().copied().map_or(0, u128::from_be_bytes);
        self.dir.join(format!("{first:02x}/{rest:032x}-{index}"))
    }

    /// Whether the start of the content is cached.
    pub(super) fn has_start(&self, content: &Content) -> bool {
        self.path(content, 0).exists()
    }

    /// Fills `out` as a read of the file would, if all its blocks are cached and intact.
    pub(super) fn read(&self, content: &Content, offset: u64, out: &mut [u8]) -> Option<usize> {
        let end = content.size_bytes.min(offset.saturating_add(out.len() as u64));
        let mut at = offset;
        while at < end {
            let index = at / BLOCK_BYTES;
            let start = index * BLOCK_BYTES;
            let block = load(&self.path(content, index), BLOCK_BYTES.min(content.size_bytes - start) as usize)?;
            let part = block.get((at - start) as usize..(end - start).min(BLOCK_BYTES) as usize)?;
            out.get_mut((at - offset) as usize..)?.get_mut(..part.len())?.copy_from_slice(part);
            at += part.len() as u64;
        }
        Some((at - offset) as usize)
    }

    /// Has the whole blocks in `data`, which starts at `offset`, written in the background.
    pub(super) fn insert(&self, content: &Content, offset: u64, data: &Bytes) {
        let writer = self.writer.lock();
        let Some((sender, _)) = &*writer else { return };
        for index in offset.div_ceil(BLOCK_BYTES).. {
            let start = index.saturating_mul(BLOCK_BYTES);
            let end = start.saturating_add(BLOCK_BYTES).min(content.size_bytes);
            let is_backlogged = self.queued_bytes.load(Ordering::Relaxed) >= MAX_QUEUED_BYTES;
            if start >= end || end - offset > data.len() as u64 || is_backlogged {
                return;
            }
            // A copy, because the data shares a buffer that can be far larger.
            let data = Bytes::copy_from_slice(&data.slice((start - offset) as usize..(end - offset) as usize));
            self.queued_bytes.fetch_add(disk_bytes(data.len()), Ordering::Relaxed);
            // The thread ends only after this sender.
            let _ = sender.send(Block { path: self.path(content, index), data });
        }
    }

    /// Writes the blocks that are waiting, and takes no more.
    pub(super) fn close(&self) {
        let writer = self.writer.lock().take();
        if let Some((sender, thread)) = writer {
            drop(sender);
            let _ = thread.join();
        }
    }
}

fn disk_bytes(data_bytes: usize) -> u64 {
    ((data_bytes + CHECKSUM_BYTES) as u64).next_multiple_of(DISK_BLOCK_BYTES)
}

/// Covers the name too, so that a block cannot pass for another.
fn checksum(path: &Path, data: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let seed = xxhash_rust::xxh3::xxh3_64(path.file_name().unwrap_or_default().as_encoded_bytes());
    xxhash_rust::xxh3::xxh3_64_with_seed(data, seed).to_be_bytes()
}

/// Reads a block. A damaged one is removed, so that it is fetched again.
fn load(path: &Path, length: usize) -> Option<Vec<u8>> {
    let mut file = File::open(path).ok()?;
    let mut block = vec![0; length + CHECKSUM_BYTES];
    let is_complete = file.read_exact(&mut block).is_ok();
    let stored = block.split_off(length);
    if !is_complete || stored != checksum(path, &block) {
        tracing::warn!("the cached block {} is damaged, and is fetched again", path.display());
        let _ = fs::remove_file(path);
        return None;
    }
    let used = file.metadata().and_then(|found| found.modified()).ok()?;
    if used.elapsed().is_ok_and(|age| age > USE_PRECISION) {
        // It would only be evicted sooner.
        let _ = file.set_modified(SystemTime::now());
    }
    Some(block)
}

/// The thread that adds and evicts blocks.
struct Writer {
    dir: PathBuf,
    limit_bytes: u64,
    queued_bytes: Arc<AtomicU64>,
}

impl Writer {
    fn run(&self, blocks: &Receiver<Block>) {
        let mut has_warned = false;
        while let Ok(first) = blocks.recv() {
            let most = (self.limit_bytes / EVICTED_PART / disk_bytes(BLOCK_BYTES as usize)).clamp(1, 256) as usize;
            let batch: Vec<_> = std::iter::once(first).chain(blocks.try_iter().take(most - 1)).collect();
            if let Err(error) = self.store(&batch)
                && !std::mem::replace(&mut has_warned, true)
            {
                tracing::warn!("cannot add to the cache in {}: {error}", self.dir.display());
            }
            self.queued_bytes
                .fetch_sub(batch.iter().map(|block| disk_bytes(block.data.len())).sum(), Ordering::Relaxed);
        }
    }

    /// Makes room for blocks, and writes them. They are counted first, so that a crash leaves the size too high.
    fn store(&self, blocks: &[Block]) -> io::Result<()> {
        let size_path = self.dir.join(SIZE_FILE);
        let size_file =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(size_path)?;
        size_file.lock()?;
        let missing: Vec<_> = blocks.iter().filter(|block| !block.path.exists()).collect();
        let added_bytes: u64 = missing.iter().map(|block| disk_bytes(block.data.len())).sum();
        let mut stored = [0; 8];
        let known = size_file.read_exact_at(&mut stored, 0).ok().map(|()| u64::from_be_bytes(stored));
        let size_bytes = match known.filter(|size| size.saturating_add(added_bytes) <= self.limit_bytes) {
            Some(size_bytes) => size_bytes,
            None => self.evict((self.limit_bytes - self.limit_bytes / EVICTED_PART).saturating_sub(added_bytes))?,
        };
        size_file.write_all_at(&(size_bytes + added_bytes).to_be_bytes(), 0)?;
        let temporary = self.dir.join("new");
        for Block { path, data } in missing {
            DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(&self.dir))?;
            let bytes = [data, &checksum(path, data)[..]].concat();
            AtomicFile::new(path).temporary(&temporary).mode(0o600).write(&bytes, SyncScope::Unsynced)?;
        }
        Ok(())
    }

    /// Removes the blocks that were used longest ago, until at most `kept_bytes` remain. Returns how many do.
    fn evict(&self, kept_bytes: u64) -> io::Result<u64> {
        let mut blocks = Vec::new();
        for shard in fs::read_dir(&self.dir)?.flatten().filter(|entry| entry.file_type().is_ok_and(|it| it.is_dir())) {
            for entry in fs::read_dir(shard.path())?.flatten() {
                // A reader may have removed it as damaged.
                let Ok(found) = entry.metadata() else { continue };
                blocks.push((found.modified()?, found.len().next_multiple_of(DISK_BLOCK_BYTES), entry.path()));
            }
        }
        blocks.sort_unstable();
        let mut size_bytes = blocks.iter().map(|(_, bytes, _)| bytes).sum();
        for (_, bytes, path) in blocks {
            if size_bytes <= kept_bytes {
                break;
            }
            match fs::remove_file(path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => size_bytes -= bytes,
            }
        }
        Ok(size_bytes)
    }
}
