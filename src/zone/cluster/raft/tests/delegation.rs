//! Tests of write delegations: the holder acknowledges changes at once, and no member misses a change.

use std::ops::ControlFlow;

use fastrand::Rng;
use nexus_kernel::command::{COMMAND_VERSION, RenameMode};
use nexus_kernel::model::{self, keys};
use nexus_kernel::ports::direct_zone::DirectZone;
use nexus_kernel::{MetaRead, Outcome, Table};

use super::revocation::write;
use super::*;
use crate::testing::Ticks;

/// Collects the inodes whose changes were lost.
#[derive(Default)]
struct Undone(Mutex<Vec<Ino>>);

impl Listener for Undone {
    fn applied(&self, _change: &Change<'_>) {}
    fn replaced(&self) {}
    fn undone(&self, inodes: &[Ino]) {
        self.0.lock().extend(inodes);
    }
}

/// Three members that may all take delegations.
pub(super) fn three(cluster: &Cluster) -> [RaftZone; 3] {
    three_with_listener(cluster, Arc::new(NoopListener))
}

/// Three members that may all take delegations, with `listener` and the cluster's intent journal on the second.
fn three_with_listener(cluster: &Cluster, listener: Arc<dyn Listener>) -> [RaftZone; 3] {
    cluster.alone.store(true, Ordering::SeqCst);
    let journal = cluster.folder.lock().take();
    let a = cluster.found(1);
    *cluster.folder.lock() = journal;
    let (b, c) = (cluster.join_with_listener(&a, 2, listener), cluster.join(&a, 3));
    announce_versions(&a);
    [a, b, c]
}

/// Records that the members 1 to 3 support all commands.
pub(super) fn announce_versions(zone: &RaftZone) {
    for id in 1..=3 {
        let value = Some(model::encode(&COMMAND_VERSION).unwrap().to_vec());
        zone.propose(&Command::SetSys { key: version_key(MemberId(id)), value }).unwrap();
    }
}

fn is_delegated(zone: &RaftZone) -> bool {
    zone.replica().held.by(zone.replica().me()).is_some()
}

/// Creates files until the member holds a delegation. Returns how many it created.
pub(super) fn acquire(zone: &RaftZone, name: &str) -> usize {
    let until = Instant::now() + Duration::from_secs(20);
    for n in 0.. {
        create(zone, &format!("{name} {n}")).unwrap();
        if is_delegated(zone) {
            // This is the first speculative create.
            create(zone, &format!("{name} {}", n + 1)).unwrap();
            return n + 2;
        }
        assert!(Instant::now() < until, "no delegation was acquired");
        std::thread::sleep(Duration::from_millis(5));
    }
    unreachable!()
}

fn sees(zone: &RaftZone, name: &str) -> bool {
    zone.try_read_barrier(ReadSet::Anything).unwrap();
    has(zone, name)
}

fn await_release(zone: &RaftZone) {
    wait_until("the delegation is released", Duration::from_secs(20), || Ok(!is_delegated(zone))).unwrap();
}

#[test]
fn delegated_changes_are_visible_to_others_and_conflicts_are_detected() {
    let cluster = Cluster::new();
    let [a, b, c] = three(&cluster);
    let count = acquire(&b, "b");
    let last = create(&b, "last").unwrap();
    assert!(has(&b, "last") && b.inode(last).unwrap().is_some());
    assert!(sees(&c, "last") && sees(&c, &format!("b {}", count - 1)));
    // The delegation was recalled. Other members may apply its release before the holder does.
    await_release(&b);
    acquire(&b, "again");
    assert_eq!(create(&c, "last"), Err(Error::Exists));
    create(&c, "c").unwrap();
    assert_eq!(create(&b, "c"), Err(Error::Exists));
    // The holder releases its delegation when idle, and before a command that affects the whole zone.
    acquire(&a, "a");
    await_release(&a);
    acquire(&a, "once more");
    a.propose(&Command::Pause { expect: None, mark: Some(b"mark".to_vec()) }).unwrap();
    assert!(!is_delegated(&a));
    a.propose(&Command::Pause { expect: Some(b"mark".to_vec()), mark: None }).unwrap();
    await_convergence(&[&a, &b, &c]);
    [a, b, c].iter().for_each(|zone| zone.close().unwrap());
}

#[test]
fn revocation_keeps_synced_changes_and_reports_lost_ones() {
    let (cluster, undone) = (Cluster::new(), Arc::new(Undone::default()));
    let [a, b, c] = three_with_listener(&cluster, undone.clone());
    acquire(&b, "b");
    let synced = create(&b, "synced").unwrap();
    b.sync_file(synced).unwrap();
    // The holder is not the leader, so nothing that it does from here on commits. Its delegation stays valid until its
    // lease expires.
    cluster.net.cut_of(MemberId(2)).store(true, Ordering::SeqCst);
    let lost = create(&b, "lost").unwrap();
    assert!(has(&b, "lost"));
    let since = Instant::now();
    assert!(sees(&c, "synced"));
    println!("the delegation was revoked after {:?}", since.elapsed());
    create(&c, "lost").unwrap();
    cluster.net.cut_of(MemberId(2)).store(false, Ordering::SeqCst);
    wait_until("the lost file is reported", Duration::from_secs(20), || Ok(undone.0.lock().contains(&lost))).unwrap();
    assert!(!undone.0.lock().contains(&synced));
    assert!(sees(&b, "lost") && b.inode(lost) == Ok(None));
    await_convergence(&[&a, &b, &c]);
    [a, b, c].iter().for_each(|zone| zone.close().unwrap());
}

#[test]
fn fsync_fails_if_a_shutdown_leaves_its_changes_uncommitted() {
    let cluster = Cluster::new();
    let [leader, holder, other] = three(&cluster);
    acquire(&holder, "early");
    let (sender, _held_back) = std::sync::mpsc::channel();
    *cluster.net.held_back.lock() = Some(sender);
    let file = create(&holder, "uncommitted").unwrap();
    std::thread::scope(|scope| {
        let fsync = scope.spawn(|| holder.sync_file(file));
        holder.stop_waiting();
        assert!(fsync.join().unwrap().is_err());
    });
    // Nothing is speculative any more, but the file has still not committed.
    assert!(holder.sync_file(file).is_err());
    assert!(holder.sync().is_err());
    [leader, holder, other].iter().for_each(|zone| zone.close().unwrap());
}

#[test]
fn an_inode_leaves_the_scope_only_after_its_changes_have_committed() {
    let cluster = Cluster::new();
    let [other, holder, third] = three(&cluster);
    cluster.alone.store(false, Ordering::SeqCst);
    let files: Vec<Ino> = (0..200).map(|n| create(&other, &format!("file {n}")).unwrap()).collect();
    let dir = create_in(&holder, Ino::ROOT, "dir", NewKind::Directory).unwrap();
    // Writes now stay queued until something waits for them.
    cluster.commits_on_close.store(true, Ordering::SeqCst);
    let scope = || holder.replica().held.by(MemberId(2)).map(|record| record.scope).unwrap_or_default();
    let mut files = files.into_iter();
    let mut make_next_file_hot = || {
        let file = files.next().unwrap();
        // While another member is active, the holder does not request the whole zone.
        create(&other, &format!("beside {file}")).unwrap();
        for _ in 0..4 {
            holder.propose(&write(&holder, file, 1)).unwrap();
        }
    };
    while scope().inodes.len() < 64 {
        make_next_file_hot();
    }
    make_next_file_hot();
    let evicted = *scope().inodes.last().unwrap();
    holder.propose(&write(&holder, evicted, 10)).unwrap();

    // A create beyond the delegated range requests a new scope, which also takes in the hot file.
    let ino = std::iter::repeat_with(|| holder.allocate_ino().unwrap()).find(|ino| !scope().has(*ino)).unwrap();
    holder.write_behind().unwrap().opened(ino, 1);
    let name = SmallBytes::from(b"new");
    let kind = NewKind::Regular;
    let now = holder.now();
    holder
        .propose(&Command::Create { parent: dir, name, ino, kind, mode: 0o644, umask: 0, uid: 0, gid: 0, now })
        .unwrap();
    assert!(!scope().has(evicted));

    other.read_barrier(ReadSet::Inode(evicted)).unwrap();
    assert_eq!(other.inode(evicted).unwrap().unwrap().size, 10);
    [other, holder, third].iter().for_each(|zone| zone.close().unwrap());
}

#[test]
fn flushed_writes_under_a_delegation_are_visible_to_others() {
    let cluster = Cluster::new();
    let [a, b, c] = three(&cluster);
    acquire(&b, "b");
    for n in 0..50 {
        let ino = create(&b, &format!("written {n}")).unwrap();
        let piece = BlobSlice { len: 5, blob: BlobId(n + 1), blob_offset: 0, crc: 1 };
        let (pieces, now) = ([piece].into_iter().collect(), b.now());
        let (store, pin) = (StoreId(0), Box::new(()));
        let write = FileWrite { ino, handle: 1, offset: 0, pieces, store, kill_privileges: false, now, pin };
        let behind = b.write_behind().unwrap();
        assert_eq!(behind.write(write).unwrap().size, 5);
        behind.flush(ino, 1).unwrap();
        assert_eq!(b.inode(ino).unwrap().unwrap().size, 5);
        if n % 10 == 0 {
            c.try_read_barrier(ReadSet::Inode(ino)).unwrap();
            assert_eq!(c.inode(ino).unwrap().unwrap().size, 5);
        }
    }
    b.sync().unwrap();
    await_convergence(&[&a, &b, &c]);
    [a, b, c].iter().for_each(|zone| zone.close().unwrap());
}

fn entries(zone: &RaftZone, dir: Ino) -> usize {
    let ((start, end), mut count) = (keys::prefix(dir.0), 0);
    let read = &mut |state: &dyn MetaRead| {
        state.scan(Table::Dentry, &start, &end, &mut |_, _| {
            count += 1;
            ControlFlow::Continue(())
        })
    };
    zone.read(read).unwrap();
    count
}

/// A member that works in its own directory gets a delegation even while others work elsewhere in the zone.
#[test]
fn members_hold_delegations_for_separate_directories() {
    let cluster = Cluster::new();
    let [a, b, c] = three(&cluster);
    let dirs = ["of a", "of b"].map(|name| create_in(&a, Ino::ROOT, name, NewKind::Directory).unwrap());
    c.try_read_barrier(ReadSet::Anything).unwrap();
    let until = Instant::now() + Duration::from_secs(30);
    let (both, done) = (AtomicBool::new(false), AtomicBool::new(false));
    let counts = std::thread::scope(|scope| {
        let work = |zone, dir| {
            let done = &done;
            move || {
                let (mut count, mut inner) = (0usize, None);
                while !done.load(Ordering::SeqCst) {
                    assert!(Instant::now() < until);
                    create_in(zone, dir, &format!("{count}"), NewKind::Regular).unwrap();
                    // A new directory is covered by its creator's delegation.
                    if count % 50 == 0 {
                        inner = Some(create_in(zone, dir, &format!("dir {count}"), NewKind::Directory).unwrap());
                    }
                    create_in(zone, inner.unwrap(), &format!("{count}"), NewKind::Regular).unwrap();
                    count += 1;
                }
                count
            }
        };
        let workers = [scope.spawn(work(&a, dirs[0])), scope.spawn(work(&b, dirs[1]))];
        while !both.load(Ordering::SeqCst) {
            assert!(Instant::now() < until, "the members never held delegations at the same time");
            both.store(is_delegated(&a) && is_delegated(&b), Ordering::SeqCst);
            std::thread::sleep(Duration::from_millis(1));
        }
        std::thread::sleep(Duration::from_millis(500));
        done.store(true, Ordering::SeqCst);
        workers.map(|worker| worker.join().unwrap())
    });
    println!("{counts:?} files in each");
    // A reader on another member sees each directory in full.
    for (dir, count) in dirs.into_iter().zip(counts) {
        c.try_read_barrier(ReadSet::Inode(dir)).unwrap();
        assert_eq!(entries(&c, dir), count + count.div_ceil(50));
    }
    // rmdir must fail on a non-empty directory, even if only the holder knows of its entries.
    let remove = |zone: &RaftZone, name: &str| {
        let (parent, name, now) = (Ino::ROOT, SmallBytes::from(name.as_bytes()), zone.now());
        zone.propose(&Command::RemoveDir { parent, name, keep: false, now })
    };
    assert_eq!(remove(&c, "of a"), Err(Error::NotEmpty));
    let empty = create_in(&c, Ino::ROOT, "empty", NewKind::Directory).unwrap();
    for round in 0..40 {
        create_in(&b, empty, &format!("{round}"), NewKind::Regular).unwrap();
        create_in(&a, dirs[0], &format!("again {round}"), NewKind::Regular).unwrap();
    }
    assert_eq!(remove(&c, "empty"), Err(Error::NotEmpty));
    await_convergence(&[&a, &b, &c]);
    [a, b, c].iter().for_each(|zone| zone.close().unwrap());
}

/// Members take turns changing the same few names. Each gets the results that a single machine would give.
#[test]
fn alternating_members_get_single_machine_results() {
    const NOBODY: Timestamp = Timestamp { sec: 1, nsec: 0 };
    let cluster = Cluster::new();
    let zones = three(&cluster);
    let format = Command::Format { id: [5; 16], hash_seed: 9, mode: 0o755, uid: 0, gid: 0, now: NOBODY };
    let clock = Arc::new(Ticks::default());
    let model = DirectZone::open_or_format_as(Arc::new(MemoryMetastore::new()), Arc::new(NoContent), clock, &format);
    let (model, mut random, mut alone) = (model.unwrap(), Rng::with_seed(7), 0);
    for turn in 0..14 {
        let zone = &zones[random.usize(..3)];
        let until = Instant::now() + Duration::from_millis(200 + random.u64(..900));
        while Instant::now() < until {
            let mut name = || SmallBytes::from([b'a' + random.u8(..8)]);
            let (parent, name, new_name, now) = (Ino::ROOT, name(), name(), NOBODY);
            let command = match random.u64(..4) {
                0 => Command::Unlink { parent, name, keep: false, now },
                1 => {
                    let (new_parent, mode) = (parent, RenameMode::Replace);
                    Command::Rename { parent, name, new_parent, new_name, mode, whiteout: None, keep: false, now }
                }
                _ => {
                    let (ino, kind) = (zone.allocate_ino().unwrap(), NewKind::Regular);
                    Command::Create { parent, name, ino, kind, mode: 0o644, umask: 0, uid: 0, gid: 0, now }
                }
            };
            let summary =
                |answer: Result<Outcome>| answer.map(|outcome| (outcome.inode.map(|(ino, _)| ino), outcome.removed));
            assert_eq!(summary(zone.propose(&command)), summary(model.propose(&command)), "turn {turn}: {command:?}");
            alone += usize::from(is_delegated(zone));
            std::thread::sleep(Duration::from_micros(random.u64(..1500)));
        }
    }
    println!("{alone} commands ran under a delegation");
    assert!(alone > 100);
    await_convergence(&zones.each_ref());
    zones.iter().for_each(|zone| zone.close().unwrap());
}

/// An idle member of an eventual zone goes offline only after a delegation could have been revoked, unless a call waits.
#[test]
fn an_acknowledged_change_counts_as_a_waiting_call_until_it_commits() {
    let cluster = Cluster::new();
    let zones = three(&cluster);
    let holder = &zones[1];
    let is_waiting = || {
        let (started, returned) = holder.switch().activity();
        returned < started
    };
    acquire(holder, "early");
    let was_waiting = (0..1000).any(|number| {
        create(holder, &format!("late {number}")).unwrap();
        is_waiting()
    });
    assert!(was_waiting);
    holder.sync().unwrap();
    assert!(!is_waiting());
    zones.iter().for_each(|zone| zone.close().unwrap());
}
