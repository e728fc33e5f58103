//! Tests of when each consistency level runs a read barrier.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use super::*;
use crate::command::{Outcome, ReadSet};
use crate::error::Error;
use crate::fs::Consistency;
use crate::ids::Ino;
use crate::model::Name;
use crate::model::{Dentry, Inode, Usage, ZoneInfo};
use crate::ports::metastore::MetaRead;
use crate::ports::zone::{Zone, ZoneStats};
use crate::vfs::{FileSystem as _, RequestContext};

/// A fake replicated zone, in which another node's change becomes visible only after a read barrier.
struct Shared {
    here: DirectZone,
    /// Another node's change that has not been applied here yet.
    unapplied: parking_lot::Mutex<Option<Command>>,
    barriers: AtomicUsize,
    is_partitioned: AtomicBool,
}

impl Zone for Shared {
    fn propose(&self, command: &Command) -> crate::Result<Outcome> {
        self.read_barrier(ReadSet::Anything)?;
        self.here.propose(command)
    }

    fn read(&self, read: &mut dyn FnMut(&dyn MetaRead) -> crate::Result<()>) -> crate::Result<()> {
        self.here.read(read)
    }

    fn inode(&self, ino: Ino) -> crate::Result<Option<Inode>> {
        self.here.inode(ino)
    }

    fn lookup(&self, parent: Ino, name: Name<'_>) -> crate::Result<Option<(u64, Dentry)>> {
        self.here.lookup(parent, name)
    }

    fn sync(&self) -> crate::Result<()> {
        self.here.sync()
    }

    fn try_read_barrier(&self, read_set: ReadSet<'_>) -> crate::Result<bool> {
        let _ = self.read_barrier(read_set);
        Ok(true)
    }

    fn read_barrier(&self, _: ReadSet<'_>) -> crate::Result<()> {
        self.barriers.fetch_add(1, Ordering::SeqCst);
        if self.is_partitioned.load(Ordering::SeqCst) {
            return Err(Error::Unavailable("cut off".into()));
        }
        if let Some(command) = self.unapplied.lock().take() {
            self.here.propose(&command)?;
        }
        Ok(())
    }

    fn is_replicated(&self) -> bool {
        true
    }

    fn may_go_offline(&self) -> bool {
        true
    }

    fn checkpoint(&self) -> crate::Result<()> {
        self.here.checkpoint()
    }

    fn allocate_ino(&self) -> crate::Result<Ino> {
        self.here.allocate_ino()
    }

    fn now(&self) -> Timestamp {
        self.here.now()
    }

    fn info(&self) -> ZoneInfo {
        self.here.info()
    }

    fn usage(&self) -> crate::Result<Usage> {
        self.here.usage()
    }

    fn stats(&self) -> crate::Result<ZoneStats> {
        self.here.stats()
    }
}

fn shared() -> (Arc<Shared>, NexusFs) {
    shared_with(FsOptions { caching_client: true, ..FsOptions::default() })
}

fn shared_with(options: FsOptions) -> (Arc<Shared>, NexusFs) {
    let content = TestContent::new();
    let store = Arc::new(TestMetastore::default());
    let here = DirectZone::open_or_format_as(store, content.clone(), TestClock::new(), &FORMAT).unwrap();
    let zone = Arc::new(Shared {
        here,
        unapplied: Default::default(),
        barriers: Default::default(),
        is_partitioned: Default::default(),
    });
    let fs = NexusFs::with_zone(zone.clone(), content, options).unwrap();
    (zone, fs)
}

impl Shared {
    fn change_remotely(&self, command: Command) {
        *self.unapplied.lock() = Some(command);
    }

    fn barriers(&self, call: impl FnOnce()) -> usize {
        let before = self.barriers.load(Ordering::SeqCst);
        call();
        self.barriers.load(Ordering::SeqCst) - before
    }
}

fn unlink(name: &str) -> Command {
    Command::Unlink { parent: Ino::ROOT, name: name.as_bytes().into(), keep: false, now: Timestamp { sec: 1, nsec: 0 } }
}

#[test]
fn strict_reads_are_current_and_relaxed_reads_use_no_barrier() {
    let (zone, fs) = shared();
    for name in [b"a", b"b", b"c"] {
        fs.mknod(&USER, ROOT, name, NewKind::Regular, 0o644).unwrap();
    }
    zone.change_remotely(unlink("a"));
    let found = fs.lookup(ROOT, b"a");
    assert!(found.is_ok(), "by default a lookup may find a stale name");
    assert_eq!(fs.open(found.unwrap().node, OpenOptions::default()), Err(Error::Stale), "but the open fails");
    assert_eq!(fs.lookup(ROOT, b"a").unwrap_err(), Error::NotFound);

    fs.set_consistency(Consistency::Strict);
    zone.change_remotely(unlink("b"));
    assert_eq!(fs.lookup(ROOT, b"b").unwrap_err(), Error::NotFound);
    assert_eq!(zone.barriers(|| drop(fs.lookup(ROOT, b"b"))), 1, "a negative lookup needs only one barrier");
    let file_id = fs.lookup(ROOT, b"c").unwrap().node;
    zone.change_remotely(unlink("c"));
    assert_eq!(fs.getattr(file_id).unwrap_err(), Error::Stale);

    fs.set_consistency(Consistency::Relaxed);
    zone.change_remotely(unlink("d"));
    let barriers = zone.barriers(|| {
        assert_eq!(fs.lookup(ROOT, b"d").unwrap_err(), Error::NotFound);
        fs.opendir(&RequestContext::ROOT, ROOT).unwrap();
    });
    assert_eq!(barriers, 0);
}

#[test]
fn a_partitioned_node_reads_locally_unless_strict() {
    let (zone, fs) = shared();
    let file_id = fs.mknod(&USER, ROOT, b"a", NewKind::Regular, 0o644).unwrap().node;
    zone.is_partitioned.store(true, Ordering::SeqCst);
    fs.open(file_id, OpenOptions::default()).unwrap();
    assert_eq!(fs.lookup(ROOT, b"b").unwrap_err(), Error::NotFound);
    fs.set_consistency(Consistency::Strict);
    for failed in [
        fs.open(file_id, OpenOptions::default()).map(drop),
        fs.lookup(ROOT, b"a").map(drop),
        fs.lookup(ROOT, b"b").map(drop),
        fs.getattr(file_id).map(drop),
    ] {
        assert!(matches!(failed, Err(Error::Unavailable(_))), "{failed:?}");
    }
}

fn unlink_and_keep(name: &str) -> Command {
    Command::Unlink { parent: Ino::ROOT, name: name.as_bytes().into(), keep: true, now: Timestamp { sec: 1, nsec: 0 } }
}

#[test]
fn a_save_does_not_go_to_a_file_that_was_replaced_while_its_truncation_waited() {
    let (zone, fs) = shared();
    let file = fs.mknod(&USER, ROOT, b"a", NewKind::Regular, 0o644).unwrap().node;
    // An offline member runs no barrier either.
    fs.set_consistency(Consistency::Relaxed);
    zone.change_remotely(unlink_and_keep("a"));
    assert_eq!(fs.open(file, OpenOptions { truncate: true, ..OpenOptions::default() }), Err(Error::Stale));
}

#[test]
fn a_nameless_file_is_opened_only_while_something_holds_it() {
    let (zone, fs) = shared_with(FsOptions::default());
    let file = fs.mknod(&USER, ROOT, b"a", NewKind::Regular, 0o644).unwrap().node;
    let first = fs.open(file, OpenOptions::default()).unwrap();
    zone.propose(&unlink_and_keep("a")).unwrap();
    let second = fs.open(file, OpenOptions::default()).unwrap();
    [first, second].into_iter().for_each(|handle| fs.release(file, handle).unwrap());
    assert_eq!(fs.open(file, OpenOptions::default()), Err(Error::Stale));
}
