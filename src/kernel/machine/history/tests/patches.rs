//! Tests that a patch applies entirely or not at all, and cannot break the tree.

use super::*;
use crate::command::{Patch, PatchInode, PatchName, Piece, StagingId};
use crate::ids::BlobId;
use crate::model::Protection;
use crate::ports::clock::Timestamp;

pub(super) fn name(parent: Ino, name: &str, ino: Ino) -> PatchName {
    PatchName { parent, name: name.to_owned().into(), ino }
}

fn state_of(zone: &dyn Zone) -> Vec<Pairs> {
    read(zone, |state| Ok(Table::ALL.map(|table| pairs(state, table, &[], &[0xff; 9])).to_vec())).unwrap()
}

fn new_file(zone: &dyn Zone, like: Ino) -> PatchInode {
    let (ino, attributes) = (zone.allocate_ino().unwrap(), zone.inode(like).unwrap().unwrap());
    PatchInode { ino, is_new: true, attributes, target: None, xattrs: None, content: None }
}

#[test]
fn a_patch_that_does_not_fit_changes_nothing() {
    let (zone, root) = (new_zone(), Ino::ROOT);
    let outer = create(&zone, root, "outer", NewKind::Directory);
    let inner = create(&zone, outer, "inner", NewKind::Directory);
    let [file, fixed] = ["file", "fixed"].map(|name| create(&zone, inner, name, NewKind::Regular));
    let protection = Protection { immutable: true, append_only: false };
    zone.propose(&Command::SetProtection { ino: fixed, protection, now: zone.now() }).unwrap();
    let names = |unlink, link| Patch { unlink, link, ..Patch::default() };
    let unknown_blob = Piece::Extent(Extent { len: 1, blob: BlobId(9), blob_offset: 0 });
    let with_content =
        PatchInode { ino: file, is_new: false, content: Some(vec![(0, unknown_blob)]), ..new_file(&zone, file) };
    let cases = [
        (names(vec![name(root, "outer", outer)], vec![name(inner, "cycle", outer)]), Error::Conflict),
        (names(vec![name(outer, "inner", inner)], vec![]), Error::Conflict),
        (names(vec![], vec![name(root, "second", inner)]), Error::Conflict),
        (names(vec![], vec![name(root, "outer", file)]), Error::Conflict),
        (names(vec![name(inner, "file", fixed)], vec![]), Error::Conflict),
        (names(vec![], vec![name(file, "below", file)]), Error::Conflict),
        (names(vec![], vec![name(root, "a/b", file)]), Error::Invalid),
        (names(vec![name(inner, "fixed", fixed)], vec![]), Error::NotPermitted),
        (Patch { expect: vec![(file, Timestamp { sec: -1, nsec: 0 })], ..Patch::default() }, Error::Conflict),
        (Patch { source: Some(SnapshotId(9)), ..Patch::default() }, Error::Conflict),
        (Patch { inodes: vec![new_file(&zone, file)], ..Patch::default() }, Error::Invalid),
        (Patch { inodes: vec![with_content], ..Patch::default() }, Error::Conflict),
    ];
    let before = state_of(&zone);
    for (patch, error) in cases {
        let patch = Patch { snapshot: Some(new_snapshot(root, "undo")), ..patch };
        assert_eq!(run(&zone, HistoryOp::Patch(patch.clone())), Err(error), "{patch:?}");
        assert!(state_of(&zone) == before, "{patch:?}");
    }
}

#[test]
fn a_patch_can_invert_two_directories_and_its_snapshot_has_the_state_before() {
    let (zone, root) = (new_zone(), Ino::ROOT);
    let outer = create(&zone, root, "outer", NewKind::Directory);
    let inner = create(&zone, outer, "inner", NewKind::Directory);
    let file = create(&zone, inner, "file", NewKind::Regular);
    let before = read(&zone, |state| Ok(copy_tree(state, root))).unwrap();
    let patch = Patch {
        snapshot: Some(new_snapshot(root, "undo")),
        unlink: vec![name(root, "outer", outer), name(outer, "inner", inner), name(inner, "file", file)],
        link: vec![name(inner, "outer", outer), name(root, "inner", inner)],
        ..Patch::default()
    };
    run(&zone, HistoryOp::Patch(patch)).unwrap();
    let shape =
        [root, inner, outer].map(|ino| zone.inode(ino).unwrap().map(|dir| (dir.parent, dir.nlink, dir.size)).unwrap());
    assert_eq!(shape, [(root, 3, 1), (root, 3, 1), (inner, 2, 0)]);
    assert_eq!(crate::query::scan::orphans(&zone, Ino(0), 9), Ok(vec![file]));
    check_snapshot(&zone, &(SnapshotId(1), root, before), false);
}

#[test]
fn a_large_patch_is_staged_and_leaves_no_parts() {
    let zone = new_zone();
    let file = create(&zone, Ino::ROOT, "file", NewKind::Regular);
    let xattrs = Some(vec![(Bytes::from_static(b"user.big"), Bytes::from(vec![7; 60_000]))]);
    let inodes: Vec<_> = (0..20).map(|_| PatchInode { xattrs: xattrs.clone(), ..new_file(&zone, file) }).collect();
    let link: Vec<_> = inodes.iter().map(|new| name(Ino::ROOT, &new.ino.to_string(), new.ino)).collect();
    let command = Command::from(HistoryOp::Patch(Patch { inodes, link: link.clone(), ..Patch::default() }));
    zone.propose_large(&command).unwrap();
    assert!(link.iter().all(|new| find(&zone, Ino::ROOT, &new.ino.to_string()) == Some(new.ino)));
    let applied = state_of(&zone);
    assert_eq!(zone.propose_large(&command), Err(Error::Conflict));
    assert!(state_of(&zone) == applied && count(&zone, history_keys::STAGED) == 0);

    let id = StagingId { started_secs: 1, nonce: 2 };
    let bytes = Command::from(HistoryOp::Patch(Patch::default())).encode().unwrap().into();
    run(&zone, HistoryOp::Stage { id, number: 1, bytes }).unwrap();
    assert_eq!(run(&zone, HistoryOp::RunStaged { id, pieces: Vec::new() }), Err(Error::Conflict), "a part is missing");
}

#[test]
fn only_the_latest_attempt_of_a_job_merges_and_only_once() {
    use crate::model::{Attempt, AttemptState::*};
    let zone = new_zone();
    let file = create(&zone, Ino::ROOT, "file", NewKind::Regular);
    let mark = |number, state| Attempt { job: 7, number, state };
    let raise = |number, state| zone.propose(&HistoryOp::SetAttempt(mark(number, state)).into()).map(drop);
    let merge = |number: u64, link: &str| {
        let (link, completes) = (vec![name(Ino::ROOT, link, file)], Some(mark(number, Running)));
        zone.propose(&HistoryOp::Patch(Patch { link, completes, ..Patch::default() }).into()).map(drop)
    };
    assert_eq!(merge(1, "unmarked"), Err(Error::Conflict));
    raise(1, Running).and_then(|()| raise(1, Revoked)).unwrap();
    assert_eq!((merge(1, "revoked"), raise(1, Running)), (Err(Error::Conflict), Err(Error::Conflict)));
    raise(2, Running).and_then(|()| raise(3, Running)).unwrap();
    assert_eq!(merge(2, "replaced"), Err(Error::Conflict));
    assert_eq!(merge(3, "file"), Err(Error::Conflict), "a patch that fails leaves the mark");
    assert_eq!((merge(3, "result"), merge(3, "again")), (Ok(()), Err(Error::Conflict)));
    assert_eq!((raise(3, Revoked), raise(4, Running)), (Err(Error::Exists), Err(Error::Exists)));
    assert_eq!(zone.inode(file).unwrap().unwrap().nlink, 2);
    zone.propose(&HistoryOp::ForgetJobs { jobs: vec![7] }.into()).unwrap();
    assert_eq!(merge(3, "forgotten"), Err(Error::Conflict));
}
