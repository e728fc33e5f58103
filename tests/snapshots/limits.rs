//! The stated limits: the number of snapshots, and the depth of branches.

use std::time::{Duration, Instant};

use nexus::snapshots::{MAX_BRANCH_DEPTH, MAX_SNAPSHOTS};
use nexus_drivers::disk::SimDisk;
use nexus_kernel::FileId;
use nexus_kernel::command::NewKind;
use nexus_kernel::fs::Caller;

use crate::action::merge_options;
use crate::common::model::names_in;
use crate::reference::{VOLUME, difference};
use crate::system::{Host, Sizes, System};

fn create(system: &System, dir: FileId, name: &str, kind: NewKind) -> FileId {
    system.volume.fs().mknod(&Caller::ROOT, dir, name.as_bytes(), kind, 0o755).unwrap().node
}

fn lookup(system: &System, dir: FileId, name: &str) -> FileId {
    system.volume.fs().lookup(dir, name.as_bytes()).unwrap().node
}

fn write(system: &System, file: FileId, offset: u32, text: &str) {
    assert_eq!(system.volume.fs().write(file, 0, offset.into(), text.as_bytes(), false).unwrap(), text.len());
}

fn median(times: &[Duration]) -> Duration {
    let mut times = times.to_vec();
    times.sort();
    times[times.len() / 2]
}

/// Without `NEXUS_TEST_FULL` this stops well before the limit.
#[test]
fn snapshots_up_to_the_limit_stay_correct_and_take_constant_time() {
    let count = if crate::is_full() { MAX_SNAPSHOTS } else { 500 };
    let host = Host::new(Sizes::Normal);
    let system = host.start(SimDisk::new());
    let (fs, manager) = (system.volume.fs(), system.volume.snapshots());
    let dir = create(&system, FileId::ROOT, "dir", NewKind::Directory);
    let counter = create(&system, dir, "counter", NewKind::Regular);
    let mut times = Vec::new();
    for number in 0..count {
        write(&system, counter, 0, &format!("{number:8}"));
        create(&system, dir, &format!("file{number}"), NewKind::Regular);
        number.checked_sub(1).into_iter().for_each(|last| fs.unlink(dir, format!("file{last}").as_bytes()).unwrap());
        let began = Instant::now();
        manager.create(dir, Some(&format!("s{number}"))).unwrap();
        times.push(began.elapsed());
    }
    let (early, late) = (median(&times[..200]), median(&times[times.len() - 200..]));
    println!("a snapshot takes {early:?} at first, and {late:?} with {count}");
    // The first ones are read from the memtable alone. Linear growth up to the limit would be a factor of over 100.
    assert!(late < early * 20, "a snapshot took {early:?} at first, and {late:?} at the end");
    if count == MAX_SNAPSHOTS {
        let errors = [
            manager.create(dir, Some("more")).unwrap_err(),
            manager.create_branch(Some(dir), "more", None).unwrap_err(),
        ];
        errors
            .iter()
            .for_each(|error| assert!(error.to_string().contains(&format!("the limit is {count}")), "{error}"));
        let error = manager.restore(&"s0".into(), None).unwrap_err();
        assert!(error.to_string().contains("the limit is"), "{error}");
        assert_eq!(system.content(counter), format!("{:8}", count - 1).as_bytes());
    }
    assert_eq!(names_in(fs, lookup(&system, dir, ".snapshots")).unwrap().len(), count as usize);
    assert_eq!(manager.list(true).unwrap().len(), count as usize);

    let verify = |system: &System, number: u32| {
        let top = system.snapshot(VOLUME, &format!("s{number}"));
        let mut names: Vec<_> = names_in(system.volume.fs(), top).unwrap().into_iter().map(|(name, _)| name).collect();
        names.sort();
        assert_eq!(names, ["counter".to_owned(), format!("file{number}")]);
        assert_eq!(system.content(lookup(system, top, "counter")), format!("{number:8}").as_bytes());
    };
    let samples = || (0..count).step_by(count as usize / 100 * 2);
    samples().for_each(|number| verify(&system, number));
    let remove = |system: &System, number| {
        system.volume.snapshots().remove(&format!("s{number}").as_str().into(), false).unwrap()
    };
    (1..count).step_by(2).for_each(|number| remove(&system, number));
    system.volume.reclaim().unwrap();
    let disk = system.disk.fork();
    drop(system);

    let system = host.start(disk);
    samples().for_each(|number| verify(&system, number));
    (0..count).step_by(2).for_each(|number| remove(&system, number));
    let fs = system.volume.fs();
    names_in(fs, dir).unwrap().iter().for_each(|(name, _)| fs.unlink(dir, name.as_bytes()).unwrap());
    fs.rmdir(FileId::ROOT, b"dir").unwrap();
    system.check_empty();
}

/// Without `NEXUS_TEST_FULL` this stops well before the limit.
#[test]
fn the_deepest_chain_of_branches_merges_all_the_way_back() {
    let deepest = if crate::is_full() { MAX_BRANCH_DEPTH } else { 8 };
    let host = Host::new(Sizes::Normal);
    let mut system = host.start(SimDisk::new());
    let name = |depth: u32| if depth == 0 { VOLUME.to_owned() } else { format!("b{depth}") };
    create(&system, FileId::ROOT, "shared", NewKind::Regular);
    (1..=deepest).for_each(|depth| {
        create(&system, FileId::ROOT, &format!("old{depth}"), NewKind::Regular);
    });
    for depth in 1..=deepest {
        system.volume.snapshots().create_branch(Some(system.file(&name(depth - 1), 0)), &name(depth), None).unwrap();
        system.open_branch(&name(depth)).unwrap();
        let top = system.file(&name(depth), 0);
        write(&system, lookup(&system, top, "shared"), (depth - 1) * 4, &format!("{depth:3}\n"));
        write(&system, create(&system, top, &format!("new{depth}"), NewKind::Regular), 0, &name(depth));
        system.volume.fs().unlink(top, format!("old{depth}").as_bytes()).unwrap();
    }
    if deepest == MAX_BRANCH_DEPTH {
        let error =
            system.volume.snapshots().create_branch(Some(system.file(&name(deepest), 0)), "more", None).unwrap_err();
        assert!(error.to_string().contains(&format!("at most {deepest} deep")), "{error}");
    }
    system.volume.reclaim().unwrap();
    let disk = system.disk.fork();
    drop(system);

    let mut system = host.start(disk);
    system.check();
    let expected = system.read(system.file(&name(deepest), 0)).model;
    let lines: String = (1..=deepest).map(|depth| format!("{depth:3}\n")).collect();
    assert_eq!(**expected.content(expected.dir(0)["shared"]), lines.as_bytes());
    assert_eq!(expected.dir(0).len(), deepest as usize + 1);
    for depth in (1..=deepest).rev() {
        assert_eq!(system.volume.snapshots().merge(&name(depth), &merge_options(None)).unwrap().conflicts, []);
        system.branches.remove(&name(depth));
        system.volume.snapshots().remove_branch(&name(depth)).unwrap();
    }
    system.volume.reclaim().unwrap();
    assert_eq!(difference(&expected, &system.read(FileId::ROOT).model), None);
    expected.dir(0).keys().for_each(|name| system.volume.fs().unlink(FileId::ROOT, name.as_bytes()).unwrap());
    // The last merge can be undone for a day.
    host.clock.advance_ms(25 * 3600 * 1000);
    system.check_empty();
}
