//! Tests of the acknowledged changes of a member whose write delegation is revoked while it is cut off.

use nexus_kernel::command::RenameMode;

use super::delegation::{acquire, three};
use super::*;

#[derive(Default)]
pub(super) struct Kept(pub Mutex<Vec<Command>>);

impl RejectedChanges for Kept {
    fn keep(&self, commands: &[Command], _: &str) {
        self.0.lock().extend_from_slice(commands);
    }
}

pub(super) fn write(zone: &RaftZone, ino: Ino, len: u64) -> Command {
    let pieces = [BlobSlice { len, blob: BlobId(len), blob_offset: 0, crc: 1 }].into_iter().collect();
    Command::Write { ino, offset: 0, pieces, store: StoreId(0), kill_privileges: false, now: zone.now() }
}

fn rename(zone: &RaftZone, from: &str, to: &str) -> Command {
    Command::Rename {
        parent: Ino::ROOT,
        name: SmallBytes::from(from.as_bytes()),
        new_parent: Ino::ROOT,
        new_name: SmallBytes::from(to.as_bytes()),
        mode: RenameMode::Replace,
        whiteout: None,
        keep: false,
        now: zone.now(),
    }
}

/// The holder is cut off, and makes `changes` of the file `report`. Another member revokes its delegation and does
/// `meanwhile`. Returns how many of the changes are rejected, and the size of the file `name` afterwards.
fn revoke(changes: fn(&RaftZone, Ino) -> Vec<Command>, meanwhile: fn(&RaftZone, Ino), name: &str) -> (usize, u64) {
    let cluster = Cluster::new();
    let [leader, holder, other] = three(&cluster);
    let kept = Arc::new(Kept::default());
    assert!(holder.replica().rejected.set(kept.clone()).is_ok());
    acquire(&holder, "early");
    let report = create(&holder, "report").unwrap();
    let draft = create(&holder, "draft").unwrap();
    holder.propose(&write(&holder, draft, 20)).unwrap();
    holder.sync().unwrap();
    // A delegation for the whole zone, or for its root and the holder's new files, covers all the changes.
    let cut = cluster.net.cut_of(MemberId(2));
    let changes = changes(&holder, report);
    acquire(&holder, "late");
    holder.sync().unwrap();
    create(&holder, "keeps the delegation in use").unwrap();
    // This renews the lease.
    holder.confirm_quorum().unwrap();
    cut.store(true, Ordering::SeqCst);
    for command in &changes {
        holder.propose(command).unwrap();
    }
    other.read_barrier(ReadSet::Anything).unwrap();
    assert_eq!(other.inode(report).unwrap().unwrap().size, 0);
    meanwhile(&other, report);
    cut.store(false, Ordering::SeqCst);
    holder.sync().unwrap();
    await_convergence(&[&leader, &holder, &other]);
    let kept = kept.0.lock().clone();
    assert!(changes.ends_with(&kept), "{kept:?}");
    let (_, entry) = holder.lookup(Ino::ROOT, nexus_kernel::Name::new(name.as_bytes()).unwrap()).unwrap().unwrap();
    let size = holder.inode(entry.ino).unwrap().unwrap().size;
    [leader, holder, other].iter().for_each(|zone| zone.close().unwrap());
    (kept.len(), size)
}

fn save_in_place(zone: &RaftZone, report: Ino) -> Vec<Command> {
    vec![write(zone, report, 10)]
}

fn save_by_rename(zone: &RaftZone, _: Ino) -> Vec<Command> {
    vec![rename(zone, "draft", "report"), rename(zone, "early 0", "afterwards")]
}

fn edit(zone: &RaftZone, report: Ino) {
    zone.propose(&write(zone, report, 3)).unwrap();
}

fn work_elsewhere(zone: &RaftZone, _: Ino) {
    create(zone, "unrelated").unwrap();
}

#[test]
fn a_write_commits_if_its_file_is_unchanged() {
    assert_eq!(revoke(save_in_place, work_elsewhere, "report"), (0, 10));
}

#[test]
fn a_write_follows_a_rename() {
    let moves = |zone: &RaftZone, _: Ino| {
        zone.propose(&rename(zone, "report", "moved")).unwrap();
    };
    assert_eq!(revoke(save_in_place, moves, "moved"), (0, 10));
}

#[test]
fn a_write_never_overwrites_another_members() {
    assert_eq!(revoke(save_in_place, edit, "report"), (1, 3));
}

#[test]
fn a_write_to_a_replaced_file_is_kept() {
    let replaces = |zone: &RaftZone, _: Ino| {
        zone.propose(&rename(zone, "draft", "report")).unwrap();
    };
    assert_eq!(revoke(save_in_place, replaces, "report"), (1, 20));
}

#[test]
fn a_rename_commits_if_only_its_directory_has_changed() {
    assert_eq!(revoke(save_by_rename, work_elsewhere, "report"), (0, 20));
}

#[test]
fn a_rename_never_replaces_an_edited_file_and_no_later_change_overtakes_it() {
    assert_eq!(revoke(save_by_rename, edit, "report"), (2, 3));
}

/// The holder writes 10 bytes to a file, and after the revocation another member writes 3. Calls `check` once the holder
/// knows of that, while none of its proposals reaches the leader.
fn before_the_replay(check: fn(&RaftZone, Ino, &Kept)) {
    let journal = tempfile::tempdir().unwrap();
    let cluster = Cluster::new();
    *cluster.folder.lock() = Some(journal.path().to_owned());
    let [leader, holder, other] = three(&cluster);
    let kept = Arc::new(Kept::default());
    assert!(holder.replica().rejected.set(kept.clone()).is_ok());
    let cut = cluster.net.cut_of(MemberId(2));
    acquire(&holder, "early");
    let report = create(&holder, "report").unwrap();
    holder.sync().unwrap();
    create(&holder, "keeps the delegation in use").unwrap();
    // This renews the lease.
    holder.confirm_quorum().unwrap();
    cut.store(true, Ordering::SeqCst);
    holder.propose(&write(&holder, report, 10)).unwrap();
    edit(&other, report);

    let (sender, _held_back) = std::sync::mpsc::channel();
    *cluster.net.held_back.lock() = Some(sender);
    cut.store(false, Ordering::SeqCst);
    wait_until("the holder has caught up", Duration::from_secs(30), || {
        Ok(holder.replica().applied() >= other.replica().applied())
    })
    .unwrap();
    check(&holder, report, &kept);
    [leader, holder, other].iter().for_each(|zone| zone.close().unwrap());
}

#[test]
fn a_revoked_write_never_hides_another_members_from_a_reader() {
    before_the_replay(|holder, report, _| {
        let size = holder.read_barrier(ReadSet::Inode(report)).map(|()| holder.inode(report).unwrap().unwrap().size);
        assert!(matches!(size, Ok(3) | Err(Error::NoQuorum(_) | Error::Unavailable(_))), "{size:?}");
    });
}

#[test]
fn a_shutdown_before_the_replay_leaves_the_write_in_the_journal() {
    before_the_replay(|holder, report, kept| {
        holder.close().unwrap();
        wait_until("the worker is done", Duration::from_secs(30), || {
            Ok(holder.replica().revocation.record().is_none())
        })
        .unwrap();
        holder.reject_uncommitted().unwrap();
        let kept = kept.0.lock();
        assert!(kept.iter().any(|it| matches!(it, Command::Write { ino, .. } if *ino == report)), "{kept:?}");
    });
}
