//! [`Cache`]: the attributes and names that the server has granted, and what each thread has resolved with them.

use std::collections::{HashMap, VecDeque};
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_kernel::FileId;
use nexus_kernel::fs::Attr;

use crate::wire::{self, MAX_GRANTED_FILES, pb};

/// How long Linux may cache a directory. It saves two requests for each component of a path.
pub(super) const DIRECTORY_TTL: Duration = Duration::from_millis(10);
/// How long Linux may really do so, because it counts in ticks.
const DIRECTORY_TTL_ROUNDED: Duration = Duration::from_millis(40);
/// How many lookups the retry of a refused call may take. A limit in time would run out during an outage.
const RETRY_LOOKUPS: u32 = 128;
/// The most cached names of one file.
const MAX_NAMES: usize = 8;
/// The most threads whose walks are remembered.
const MAX_WALKS: usize = 4096;

#[derive(Default)]
struct Node {
    attr: Option<Attr>,
    /// Set if the file can change without notice.
    expires: Option<Instant>,
    names: Vec<(FileId, Bytes)>,
    /// The version of the content at the last open.
    version: Option<u64>,
}

/// Where a thread is in resolving a path.
enum Walk {
    /// It has used cached names since this count of moves.
    Since(u64),
    /// Its call was refused, and it has this many lookups left. Linux repeats a call only once, so the retry must not be
    /// refused.
    Retry(u32),
}

#[derive(Default)]
pub(crate) struct Cache {
    nodes: HashMap<FileId, Node>,
    names: HashMap<(FileId, Bytes), FileId>,
    lease_end: Option<Instant>,
    moves: u64,
    /// When `moves` was raised lately, and from what.
    recent_moves: VecDeque<(Instant, u64)>,
    walks: HashMap<u64, Walk>,
}

impl Cache {
    pub(super) fn has_lease(&self) -> bool {
        self.lease_end.is_some_and(|end| Instant::now() < end)
    }

    pub(super) fn extend_lease(&mut self, end: Instant) {
        self.lease_end = Some(end);
    }

    /// Drops everything, because revocations may be missed from now on.
    pub(super) fn end_lease(&mut self) {
        self.lease_end = None;
        self.clear();
    }

    pub(super) fn clear(&mut self) {
        (self.nodes, self.names) = Default::default();
    }

    pub(super) fn moves(&self) -> u64 {
        self.moves
    }

    pub(super) fn revoke(&mut self, message: &pb::ServerMessage) {
        if message.revoke_all || self.nodes.len() > 2 * MAX_GRANTED_FILES {
            self.clear();
        }
        for file in &message.changed {
            self.nodes.entry(FileId(*file)).and_modify(|node| node.attr = None);
        }
        for node in message.unnamed.iter().filter_map(|file| self.nodes.remove(&FileId(*file))) {
            node.names.iter().for_each(|name| {
                self.names.remove(name);
            });
        }
        if self.moves == 0 {
            // The first session has just begun, and nothing was cached before.
            self.moves = message.moves;
        } else if message.moves > self.moves {
            self.forget_old_moves();
            self.recent_moves.push_back((Instant::now(), std::mem::replace(&mut self.moves, message.moves)));
        }
    }

    pub(super) fn grant(&mut self, grant: &pb::Grant) {
        let Ok(attr) = wire::attr_from_wire(grant.attr.as_ref()) else { return };
        let node = self.nodes.entry(attr.node).or_default();
        let expires = (grant.ttl_ms > 0).then(|| Instant::now() + Duration::from_millis(grant.ttl_ms.into()));
        if node.expires.is_some_and(|end| end <= Instant::now()) {
            node.names.drain(..).for_each(|name| {
                self.names.remove(&name);
            });
        }
        // A name that was not confirmed must not outlive its own grant.
        let is_renewed = !grant.name.is_empty() || node.names.is_empty();
        (node.attr, node.expires) = (Some(attr), if is_renewed { expires } else { node.expires });
        if !grant.name.is_empty() && node.names.len() < MAX_NAMES {
            // A copy, because the name shares the buffer of the whole message.
            let name = (FileId(grant.dir), Bytes::copy_from_slice(&grant.name));
            if !node.names.contains(&name) {
                node.names.push(name.clone());
            }
            self.names.insert(name, attr.node);
        }
    }

    fn node(&self, file: FileId) -> Option<&Node> {
        let is_current = |node: &&Node| node.expires.is_none_or(|end| Instant::now() < end);
        self.nodes.get(&file).filter(is_current).filter(|_| self.has_lease())
    }

    pub(super) fn attr(&self, file: FileId) -> Option<Attr> {
        self.node(file)?.attr
    }

    /// The attributes of a file whose changes the server reports.
    pub(super) fn watched_attr(&self, file: FileId) -> Option<Attr> {
        self.node(file).filter(|node| node.expires.is_none())?.attr
    }

    /// Whether Linux may cache the file's name for [`DIRECTORY_TTL`].
    pub(super) fn is_stable_directory(&self, file: FileId) -> bool {
        let is_named = |node: &&Node| file == FileId::ROOT || !node.names.is_empty();
        self.node(file).filter(is_named).and_then(|node| node.attr).is_some_and(|attr| attr.inode.is_dir())
    }

    /// Whether a path from the root consists of the names of `dir` and the directories above it, and so has no link.
    pub(super) fn is_path_of(&self, mut dir: FileId, path: &Path) -> bool {
        for name in path.iter().rev() {
            match self.node(dir).and_then(|node| node.names.last()) {
                Some((parent, known)) if known == name.as_encoded_bytes() => dir = *parent,
                _ => return false,
            }
        }
        dir == FileId::ROOT
    }

    pub(super) fn version(&self, file: FileId) -> Option<u64> {
        self.nodes.get(&file)?.version
    }

    pub(super) fn set_version(&mut self, file: FileId, version: Option<u64>) {
        self.nodes.entry(file).and_modify(|node| node.version = version);
    }

    /// Resolves a name for a thread. The absence of a name is never cached, so that an open finds every new file.
    pub(super) fn lookup(&mut self, thread: u64, dir: FileId, name: &Bytes) -> Option<Attr> {
        match self.walks.get_mut(&thread) {
            Some(Walk::Retry(0)) => drop(self.walks.remove(&thread)),
            Some(Walk::Retry(left)) => {
                *left -= 1;
                return None;
            }
            _ => {}
        }
        let attr = self.attr(if name == "." { dir } else { *self.names.get(&(dir, name.clone()))? })?;
        if !self.walks.contains_key(&thread) {
            let since = self.moves_known_to_linux();
            self.remember(thread, Walk::Since(since));
        }
        Some(attr)
    }

    /// The value of `Request.resolved_at` for a thread's call. `is_last` means that the call ends its walk.
    pub(super) fn resolved_at(&mut self, thread: u64, is_last: bool) -> Option<u64> {
        let (is_retrying, latest) =
            (matches!(self.walks.get(&thread), Some(Walk::Retry(_))), self.moves_known_to_linux());
        let since = if let Some(Walk::Since(since)) = self.walks.get(&thread) { *since } else { latest };
        if is_last {
            self.walks.remove(&thread);
        }
        (!is_retrying).then_some(since)
    }

    /// Records that a thread's call was refused for its path.
    pub(super) fn refused(&mut self, thread: u64) {
        self.remember(thread, Walk::Retry(RETRY_LOOKUPS));
    }

    fn remember(&mut self, thread: u64, walk: Walk) {
        if self.walks.len() >= MAX_WALKS {
            // Retries go last. They pile up only from threads that have ended.
            self.walks.retain(|_, walk| matches!(walk, Walk::Retry(_)));
            if self.walks.len() >= MAX_WALKS / 2 {
                self.walks.clear();
            }
        }
        self.walks.insert(thread, walk);
    }

    /// The count of moves that the directories in Linux's cache are certain to reflect.
    fn moves_known_to_linux(&mut self) -> u64 {
        self.forget_old_moves();
        self.recent_moves.front().map_or(self.moves, |(_, before)| *before)
    }

    fn forget_old_moves(&mut self) {
        while self.recent_moves.front().is_some_and(|(at, _)| at.elapsed() > DIRECTORY_TTL_ROUNDED) {
            self.recent_moves.pop_front();
        }
    }
}
