//! Starting the change journal that undo relies on, in a zone that has never had a snapshot.

use nexus_kernel::model::NameIndex;
use nexus_kernel::query::history::{head, read};
use nexus_kernel::query::journal::journal_entries;

use super::*;

fn recorded_paths(volume: &Volume) -> Vec<String> {
    let zone = volume.fs().router().zone(FileId::ROOT.zone()).unwrap();
    let entries = read(&*zone, |state| journal_entries(state, 0..u64::MAX, usize::MAX)).unwrap();
    entries.iter().map(|(_, entry)| lossy(&entry.path)).collect()
}

#[test]
fn a_journal_without_snapshots_survives_collection_checks_and_repair() {
    let fixture = Fixture::new();
    let dir = fixture.dir("top", "d/a=1; b=2");
    fixture.snapshots().start_journal(FileId::ROOT.zone(), 1000).unwrap();
    dir.run("chmod 600 d/a; rm b");
    fixture.volume.reclaim().unwrap();
    super::generated::assert_consistent(&fixture);

    let Fixture { volume, _data: data } = fixture;
    volume.close().unwrap();
    drop((dir, volume));
    let config = volume_config(data.path());
    let (repair, check) = nexus::repair::repair(&config, false).unwrap();
    assert_eq!((repair.repairs, check.findings), (vec![], vec![]));
    assert_eq!(recorded_paths(&open_volume(&config)), ["/top/d/a", "/top/b"]);
}

#[test]
fn a_closing_volume_builds_no_index_for_the_journal() {
    let fixture = Fixture::new();
    fixture.snapshots().stop();
    let error = fixture.snapshots().start_journal(FileId::ROOT.zone(), 1000).unwrap_err().to_string();
    assert!(error.contains("the volume is closing"), "{error}");
    let head = read(&*fixture.volume.fs().router().zone(FileId::ROOT.zone()).unwrap(), head).unwrap().unwrap();
    assert!(!head.has_journal && matches!(head.names, NameIndex::Building(..)));
}
