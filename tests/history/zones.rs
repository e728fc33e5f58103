//! Merging and restoring in a replicated zone, and around one.

use nexus_kernel::Table;
use nexus_kernel::model::{self, Extent, keys};
use nexus_kernel::query::history::{head, read};
use nexus_kernel::query::journal::journal_state;

use super::*;

/// Turns a directory into a zone, and returns the zone's root.
fn share(fixture: &Fixture, dir: &Dir) -> Dir {
    let zones = fixture.volume.zone_manager();
    zones.listen("127.0.0.1:0".parse().unwrap(), Vec::new()).unwrap();
    let index = zones.sharing().share(dir.id, "zone", Default::default(), &|_| {}).unwrap().index();
    Dir { fs: dir.fs.clone(), id: FileId::new(index, nexus_kernel::Ino::ROOT), _branch: None }
}

#[test]
fn a_merge_into_a_zone_copies_only_what_the_branch_wrote() {
    let fixture = Fixture::new();
    let zone = share(&fixture, &fixture.dir("shared", "a=1,2,3"));
    let mut large = vec![1; 1 << 20];
    zone.write("large", &large).unwrap();
    let branch = fixture.branch(&zone, "b");
    zone.run("a=o,2,3");
    branch.run("a=1,2,t; d/n=t");
    branch.write_at("large", 1000, &[2; 100], false).unwrap();
    large[1000..1100].fill(2);
    let first_extent = || {
        let shared = fixture.volume.fs().router().zone(zone.id.zone()).unwrap();
        let key = keys::extent(zone.stat("large").node.ino(), 0);
        let value = read(&*shared, |state| state.get(Table::Extent, &key)).unwrap().unwrap();
        model::decode::<Extent>("extent", &value).unwrap()
    };
    let before = first_extent();

    fixture.merge(default());
    assert_eq!(first_extent(), before.part(0, 1000));
    assert_eq!(fixture.diff("b", default()).changes, []);
    drop(branch);
    fixture.snapshots().remove_branch("b").unwrap();
    fixture.volume.reclaim().unwrap();
    assert_eq!((zone.read("a"), zone.read("d/n")), (b"o\n2\nt".to_vec(), b"t".to_vec()));
    assert!(zone.read("large") == large);
    fixture.volume.close().unwrap();
}

#[test]
fn a_restore_leaves_a_zone_in_the_directory_alone() {
    let fixture = Fixture::new();
    let dir = fixture.dir("top", "a=1; d/shared/x=1");
    let zone = share(&fixture, &dir.at("d/shared"));
    fixture.snapshot(&dir, "s");
    dir.run("rm a");
    zone.run("x=2");
    let diff = fixture.diff("s", default());
    assert_eq!((statuses(&diff.changes), diff.left_out), ("D:a".into(), vec!["d/shared".into()]));
    fixture.restore("s", None);
    assert_eq!((dir.read("a"), zone.show()), (b"1".to_vec(), "x=2".into()));
    let error = fixture.snapshots().restore(&"s".into(), Some("d/shared/x".as_ref())).unwrap_err().to_string();
    assert!(error.contains("another zone"), "{error}");
    fixture.volume.close().unwrap();
}

#[test]
fn a_shared_directory_starts_without_the_journal_and_supports_undo() {
    let fixture = Fixture::new();
    fixture.snapshots().start_journal(FileId::ROOT.zone(), 1000).unwrap();
    let shared = share(&fixture, &fixture.dir("shared", "a=1; b=2; c=3"));
    let zone = shared.fs.router().zone(shared.id.zone()).unwrap();
    assert_eq!(read(&*zone, |state| Ok((head(state)?, journal_state(state)?))).unwrap(), Default::default());

    let run = super::undo::Run::start(&fixture, shared);
    run.agent.run("rm a; b=A; c=A");
    run.owner.run("b=O");
    assert_eq!(run.undo(false).kept, [PathBuf::from("/b")]);
    assert_eq!(run.owner.show(), "a=1 b=O c=3");
    super::generated::assert_consistent(&fixture);
    fixture.volume.close().unwrap();
}

#[test]
fn branches_that_have_lost_their_base_hinder_nothing_and_can_be_removed() {
    use nexus_kernel::command::HistoryOp;

    let fixture = Fixture::new();
    let (local, shared) = (fixture.dir("local", "a=1"), share(&fixture, &fixture.dir("shared", "a=1")));
    drop(fixture.branch(&fixture.branch(&shared, "b"), "child"));
    // As another member would.
    let removal = HistoryOp::RemoveSnapshot { id: nexus_kernel::SnapshotId(1), force: true };
    fixture.volume.fs().router().zone(shared.id.zone()).unwrap().propose(&removal.into()).unwrap();

    fixture.snapshot(&local, "s");
    assert_eq!((fixture.snapshots().list(true).unwrap().len(), fixture.snapshots().branches().unwrap().len()), (1, 2));
    let error = fixture.snapshots().open_branch("b").err().unwrap().to_string();
    assert!(error.contains("another member has removed it"), "{error}");
    ["child", "b"].into_iter().for_each(|name| fixture.snapshots().remove_branch(name).unwrap());
    fixture.volume.reclaim().unwrap();
    assert_eq!(fixture.snapshots().branches().unwrap(), []);
    fixture.volume.close().unwrap();
}
