//! [`Delegation`]: the server's side of a branch's delegation to one session.

use std::collections::{HashSet, VecDeque};
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use nexus_kernel::fs::{Attr, DirEntry};
use nexus_kernel::model::FileKind;
use nexus_kernel::vfs::CachePolicy;
use nexus_kernel::{Clock, Error, FileId, FileSystem, RequestContext, Result, SystemClock};
use parking_lot::Mutex;

use super::files::Files;
use super::{Delegator, FileRights};
use crate::wire::{self, pb};

const ROOT: &RequestContext = &RequestContext::ROOT;
/// The most entries that a request may ask for, and of the one directory that it needs. The reply stays below 8 MiB.
const MAX_BUDGET: usize = 4096;
const MAX_LISTED: usize = 16_384;
/// The most bytes of link targets in one reply. Further links are described on demand.
const MAX_TARGET_BYTES: usize = 1 << 20;
/// With less room than this, nothing is predicted, so that the change that exceeds a limit reports that itself.
const MARGIN_BYTES: u64 = 8 << 20;
const MARGIN_ENTRIES: u64 = 256;
/// The most that one reservation allows. Others may use the room up meanwhile.
const MAX_RESERVED_BYTES: u64 = 256 << 20;

pub(crate) struct Delegation {
    host: Box<dyn Delegator>,
    /// Whether the client may be answering calls by itself.
    is_held: AtomicBool,
    /// How often the client has said that the server has all its changes.
    finishes: AtomicU64,
    ruled_names: Mutex<Vec<Bytes>>,
}

impl Delegation {
    /// `is_held` is for a session that an earlier process has begun.
    pub(super) fn new(host: Box<dyn Delegator>, is_held: bool) -> Delegation {
        Delegation { host, is_held: is_held.into(), finishes: AtomicU64::new(0), ruled_names: Mutex::default() }
    }

    pub(super) fn host(&self) -> &dyn Delegator {
        &*self.host
    }

    pub(super) fn is_held(&self) -> bool {
        self.is_held.load(Ordering::SeqCst)
    }

    pub(super) fn finishes(&self) -> u64 {
        self.finishes.load(Ordering::SeqCst)
    }

    pub(super) fn grant(&self, max_handles: usize) -> pb::Delegation {
        // First, so that whoever opens the branch meanwhile either is seen or sees this.
        let was_held = self.is_held.swap(true, Ordering::SeqCst);
        match self.host.ruled_names() {
            Ok(names) => {
                let ruled_names: Vec<Bytes> = names.into_iter().map(Bytes::from).collect();
                *self.ruled_names.lock() = ruled_names.clone();
                let handles = u32::try_from(max_handles).unwrap_or(u32::MAX);
                pb::Delegation {
                    ruled_names,
                    handles,
                    serves_prefetch: true,
                    completes_copies: true,
                    ..pb::Delegation::default()
                }
            }
            Err(refusal) => {
                self.is_held.store(was_held, Ordering::SeqCst);
                pb::Delegation { refusal: refusal.to_string(), ..pb::Delegation::default() }
            }
        }
    }

    pub(super) fn take_back(&self) {
        self.is_held.store(false, Ordering::SeqCst);
    }

    pub(super) fn reserve(&self, files: &Files, sequence: u64, count: u32) -> Result<pb::Reply> {
        let stats = files.fs().statfs(ROOT, files.export.root)?;
        let inos = self.host.reserve(sequence, count.min(wire::MAX_RESERVED) as usize)?;
        let reservation = pb::Reservation {
            inos,
            bytes: (stats.available_bytes.saturating_sub(MARGIN_BYTES) / 2).min(MAX_RESERVED_BYTES),
            entries: stats.free_inodes.saturating_sub(MARGIN_ENTRIES) / 2,
        };
        let clock = pb::Delegation { now: wire::time_to_wire(SystemClock.now()), ..pb::Delegation::default() };
        Ok(pb::Reply { reservation: Some(reservation), delegation: Some(clock), ..pb::Reply::default() })
    }

    pub(super) fn finish(&self, lost: &str) -> Result<()> {
        let finished = if lost.is_empty() { self.host.finish() } else { self.host.lose(lost) };
        self.finishes.fetch_add(1, Ordering::SeqCst);
        finished
    }

    /// Describes files and lists directories, breadth first.
    pub(super) fn describe(&self, files: &Files, request: &pb::Describe) -> Result<pb::Reply> {
        let first = files.resolve(*request.files.first().ok_or(Error::Invalid)?)?;
        // Such an id stands for a held file by now. The client leaves its calls to the server.
        if files.is_of_run() && files.fs().cache().policy(first) == CachePolicy::UNCACHED {
            return Err(Error::NotSupported);
        }
        let attr = files.fs().getattr(ROOT, first, None)?;
        let mut walk = Walk {
            files,
            host: &*self.host,
            ruled_names: self.ruled_names.lock().clone(),
            pending: VecDeque::new(),
            target_bytes: 0,
            reply: pb::Reply::default(),
        };
        walk.describe(&attr)?;
        let mut budget = (request.budget as usize).min(MAX_BUDGET);
        if budget == 0 || !attr.inode.is_dir() {
            return Ok(walk.reply);
        }
        budget = budget.saturating_sub(walk.list(first, MAX_LISTED)?);
        let mut others = request.files.iter().skip(1).filter_map(|id| files.zones.to_server(*id).ok());
        let mut seen = HashSet::from([first]);
        while budget > 0
            && let Some(dir) = walk.pending.pop_front().or_else(|| others.next())
        {
            // An error is for the call that needs the directory.
            let listed = if seen.insert(dir) { walk.list(dir, budget).unwrap_or(0) } else { 0 };
            budget = budget.saturating_sub(listed + 1);
        }
        Ok(walk.reply)
    }
}

struct Walk<'a> {
    files: &'a Files,
    host: &'a dyn Delegator,
    ruled_names: Vec<Bytes>,
    /// The directories that have been found.
    pending: VecDeque<FileId>,
    target_bytes: usize,
    reply: pb::Reply,
}

impl Walk<'_> {
    fn is_in_branch(&self, file: FileId) -> bool {
        file.zone() == self.files.export.root.zone()
    }

    fn describe(&mut self, attr: &Attr) -> Result<()> {
        let file = attr.node;
        let FileRights { read, mut write } = self.host.rights(file);
        write &= !self.files.export.volume.is_read_only();
        let is_link = read && attr.inode.kind == FileKind::Symlink;
        if is_link && self.target_bytes > MAX_TARGET_BYTES {
            return Ok(());
        }
        let target = if is_link { self.files.fs().readlink(ROOT, file)? } else { Bytes::new() };
        self.target_bytes += target.len();
        let attr = Some(wire::attr_to_wire(self.files.zones.to_client(file)?, &attr.inode));
        self.reply.descriptions.push(pb::Description { attr, may_read: read, may_write: write, target });
        Ok(())
    }

    /// Adds the listing of a directory, unless it has more than `limit` entries. Returns how many it has added.
    fn list(&mut self, dir: FileId, limit: usize) -> Result<usize> {
        let fs = self.files.fs();
        let size = fs.cache().peek(dir).filter(|_| self.is_in_branch(dir)).ok_or(Error::Stale)?.size;
        if size > limit as u64 {
            return Ok(0);
        }
        let mut entries = read_directory(fs, dir, true)?;
        let parent = entries.iter().find(|entry| entry.name == "..").map(|entry| entry.node);
        let parent = parent.filter(|_| dir != self.files.export.root).unwrap_or(dir);
        entries.retain(|entry| entry.name != "." && entry.name != "..");
        // An entry that a layer adds can make up for a hidden one.
        let may_hide = entries.len() as u64 != size || entries.iter().any(|entry| !self.is_in_branch(entry.node));
        if may_hide && !self.hides_only_ruled_names(dir, &entries)? {
            return Ok(0);
        }
        let to_client = |file| self.files.zones.to_client(file);
        let mut listing = pb::Listing { dir: to_client(dir)?, parent: to_client(parent)?, entries: Vec::new() };
        for DirEntry { node, kind, name, attr, .. } in entries {
            // A lookup of a substitute would count as the client's attempt to read the secret.
            if !self.is_in_branch(node) && attr.is_none() {
                let file = self.files.zones.to_client(node)?;
                listing.entries.push(pb::DirEntry { cookie: 0, file, kind: kind.mode_bits(), name });
                continue;
            }
            // A zone or bucket may be shown in its place, which the client then looks up on the server.
            let found = attr.map_or_else(|| fs.lookup(ROOT, dir, &name), Ok);
            let node = found.as_ref().map_or(node, |attr| attr.node);
            match found {
                Ok(attr) if self.is_in_branch(node) => {
                    self.describe(&attr)?;
                    self.pending.extend(attr.inode.is_dir().then_some(node));
                }
                Ok(_) => fs.forget(node, 1),
                Err(error) => return Err(error),
            }
            let file = self.files.zones.to_client(node)?;
            listing.entries.push(pb::DirEntry { cookie: 0, file, kind: kind.mode_bits(), name });
        }
        let count = listing.entries.len();
        self.reply.listings.push(listing);
        Ok(count)
    }

    /// Whether the client would leave it to the server to create each of the names that the view hides.
    fn hides_only_ruled_names(&self, dir: FileId, shown: &[DirEntry]) -> Result<bool> {
        if !self.host.rights(dir).write {
            return Ok(true);
        }
        let shown: HashSet<_> = shown.iter().map(|entry| &*entry.name).chain([&b"."[..], b".."]).collect();
        let all = read_directory(&*self.files.export.volume, dir, false)?;
        Ok(all.iter().all(|entry| shown.contains(&*entry.name) || wire::is_ruled(&self.ruled_names, &entry.name)))
    }
}

fn read_directory(fs: &dyn FileSystem, dir: FileId, with_attr: bool) -> Result<Vec<DirEntry>> {
    let handle = fs.opendir(ROOT, dir)?;
    let mut entries = Vec::<DirEntry>::new();
    let listed = loop {
        let before = entries.len();
        let cookie = entries.last().map_or(0, |entry| entry.cookie);
        let page = fs.readdir(ROOT, dir, handle, cookie, with_attr, &mut |entry| {
            entries.push(entry);
            ControlFlow::Continue(())
        });
        if page.is_err() || entries.len() == before {
            break page;
        }
    };
    fs.releasedir(ROOT, dir, handle).and(listed).map(|()| entries)
}
