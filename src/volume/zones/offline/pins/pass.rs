//! [`Pass`]: one walk through pinned paths, in short steps.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::{ControlFlow, Range};

use nexus_content::{Cursor, OthersContent, Residency};
use nexus_kernel::model::{self, Dentry, FileKind, keys};
use nexus_kernel::query::scan::pages_between;
use nexus_kernel::{BlobId, Error, Ino, Result, Table, Zone};
use nexus_zone::cluster::node::JoinedZone;
use nexus_zone::cluster::replication::SharedContent;

use super::{Pins, as_path, find};
use crate::volume::engine::Engine;
use crate::volume::zones::replicas::Replicas;

/// The directory entries that one step lists.
const STEP_ENTRIES: usize = 256;
/// The approximate number of bytes that one step fetches.
const STEP_BYTES: u64 = 4 << 20;

/// What a pass does about content that is not on this node.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Task {
    #[default]
    Fetch,
    /// It only reports it, and so needs no network.
    Check,
}

/// Why pinned content is not on this node.
#[derive(Clone)]
pub(in crate::volume::zones) enum Shortfall {
    Offline,
    ReadOnly,
    /// This node's own content is in a remote store, and did not stay in its cache.
    Evicted,
    Failed(Error),
}

impl From<Error> for Shortfall {
    fn from(error: Error) -> Shortfall {
        if error == Error::Remote { Shortfall::Offline } else { Shortfall::Failed(error) }
    }
}

impl fmt::Display for Shortfall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Shortfall::Offline => f.write_str("it could not be fetched while this node was offline"),
            Shortfall::ReadOnly => f.write_str("a read-only mount does not fetch it"),
            Shortfall::Evicted => f.write_str(
                "the cache has no room for what this node wrote to its store. Raise `mount --store-cache`, or pin less",
            ),
            Shortfall::Failed(error) => error.fmt(f),
        }
    }
}

enum Work {
    /// The entries of a directory, from a position.
    List(Ino, u64),
    Fetch(Vec<Ino>, Cursor),
    Check(Vec<Ino>),
}

#[derive(Default)]
pub(super) struct Pass {
    task: Task,
    pending: Vec<Work>,
    /// Batches of files to check at the end, since fetching later ones may evict them from the cache.
    fetched: Vec<Vec<Ino>>,
    /// The content that it has fetched or found.
    pub bytes: u64,
    /// Why the last missing content is missing. A file that cannot be fetched does not hold up the others.
    pub shortfall: Option<Shortfall>,
}

impl Pass {
    pub(crate) fn new(zone: &dyn Zone, pins: &Pins, task: Task) -> Result<Pass> {
        let mut pass = Pass { task, ..Pass::default() };
        for pin in pins {
            match find(zone, as_path(pin))? {
                Some((ino, FileKind::Directory)) => pass.pending.push(Work::List(ino, 0)),
                Some((ino, FileKind::Regular)) => pass.add(vec![ino]),
                _ => {}
            }
        }
        Ok(pass)
    }

    /// Does one step. Returns false if there was none left.
    pub(super) fn step(&mut self, engine: &Engine, shared: &SharedContent, joined: &JoinedZone) -> bool {
        let zone = joined.served();
        let stepped = match self.pending.pop() {
            Some(Work::List(dir, from)) => self.list(&*zone, dir, from),
            Some(Work::Fetch(files, from)) => self.fetch(engine, &Missing { shared, joined }, files, from),
            Some(Work::Check(files)) => {
                let found = engine.content.residency(&*zone, &mut Replicas::new(shared, joined.index()), &files);
                found.map(|found| self.note(found, Shortfall::Offline))
            }
            None if self.shortfall.is_some() || !engine.content.has_remote_store() => return false,
            None => {
                let Some(files) = self.fetched.pop() else { return false };
                let found = engine.content.residency(&*zone, &mut NeverEvicted, &files);
                found.map(|found| self.note(found, Shortfall::Evicted))
            }
        };
        stepped.unwrap_or_else(|error| self.shortfall = Some(error.into()));
        true
    }

    /// Returns the blobs that hold the files' content, and fetches nothing.
    pub(super) fn blobs(mut self, engine: &Engine, zone: &dyn Zone) -> Result<BTreeSet<BlobId>> {
        let mut found = BTreeSet::new();
        while let Some(work) = self.pending.pop() {
            match work {
                Work::List(dir, from) => self.list(zone, dir, from)?,
                Work::Fetch(files, _) | Work::Check(files) => found.extend(engine.content.blobs_of(zone, &files)?),
            }
        }
        Ok(found)
    }

    fn note(&mut self, found: Residency, why: Shortfall) {
        if found.cached + found.only_here < found.bytes {
            self.shortfall = Some(why);
        }
    }

    fn add(&mut self, files: Vec<Ino>) {
        self.pending.push(match self.task {
            Task::Fetch => Work::Fetch(files, Cursor::default()),
            Task::Check => Work::Check(files),
        });
    }

    fn fetch(&mut self, engine: &Engine, missing: &Missing<'_>, files: Vec<Ino>, from: Cursor) -> Result<()> {
        match engine.content.warm(&*missing.joined.served(), missing, &files, from, STEP_BYTES) {
            Ok((bytes, next)) => {
                self.bytes += bytes;
                match next {
                    Some(next) => self.pending.push(Work::Fetch(files, next)),
                    None => self.fetched.push(files),
                }
            }
            Err(_) if files.len() > 1 => {
                let mut done = files;
                done.split_off(from.file.min(done.len())).into_iter().for_each(|file| self.add(vec![file]));
                self.fetched.push(done);
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn list(&mut self, zone: &dyn Zone, dir: Ino, from: u64) -> Result<()> {
        let (mut files, mut seen) = (Vec::new(), 0);
        pages_between(
            zone,
            Table::Dentry,
            keys::dentry(dir, from).to_vec(),
            &keys::prefix(dir.0).1,
            &mut |key, value| {
                if seen == STEP_ENTRIES {
                    self.pending.push(Work::List(dir, keys::parse_pair(key)?.1));
                    return Ok(ControlFlow::Break(()));
                }
                seen += 1;
                let entry: Dentry = model::decode("dentry", value)?;
                match entry.kind {
                    FileKind::Directory => self.pending.push(Work::List(entry.ino, 0)),
                    FileKind::Regular => files.push(entry.ino),
                    _ => {}
                }
                Ok(ControlFlow::Continue(()))
            },
        )?;
        self.add(files);
        Ok(())
    }
}

/// Counts all that other members wrote as present, because it is kept as replicas and not in the cache.
struct NeverEvicted;

impl OthersContent for NeverEvicted {
    fn has(&mut self, _: BlobId, range: Range<u64>) -> Result<u64> {
        Ok(range.end - range.start)
    }

    fn keep(&self, _: Vec<(BlobId, Range<u64>)>) -> Result<()> {
        Ok(())
    }
}

/// Fetches only ranges that are incomplete, because even a complete one would cost a sync of its blob.
struct Missing<'a> {
    shared: &'a SharedContent,
    joined: &'a JoinedZone,
}

impl OthersContent for Missing<'_> {
    fn has(&mut self, blob: BlobId, range: Range<u64>) -> Result<u64> {
        Replicas::new(self.shared, self.joined.index()).has(blob, range)
    }

    fn keep(&self, ranges: Vec<(BlobId, Range<u64>)>) -> Result<()> {
        let (mut replicas, mut missing) = (Replicas::new(self.shared, self.joined.index()), Vec::new());
        for (blob, range) in ranges {
            if replicas.has(blob, range.clone())? < range.end - range.start {
                missing.push((blob, range));
            }
        }
        replicas.keep(missing)
    }
}
