//! Tests of taking and releasing segments during failures and concurrent reads.

use super::*;

/// If a segment cannot be released, no later one is: the gap would make the WAL look corrupt.
#[test]
fn segments_are_released_in_order_despite_failures() {
    let mut failed = 0;
    for operation in 0..12 {
        let disk = SimDisk::new();
        let log = open(&disk).unwrap();
        append_all(&log, 1..=100);
        log.sync().unwrap();
        disk.fail_once_after(operation, Error::NoSpace);
        failed += usize::from(log.checkpointed(ZONE, Lsn(100)).is_err());
        disk.heal();
        append_all(&log, 101..=200);
        log.sync().unwrap();
        log.checkpointed(ZONE, Lsn(150)).unwrap();
        let found = open(&disk.fork()).unwrap_or_else(|error| panic!("failed at operation {operation}: {error}"));
        assert_eq!(replay(&found, ZONE, 150).unwrap(), expected(151..=200), "failed at operation {operation}");
        assert!(records(&disk)[0].2.lsn.0 > 100, "a segment whose release failed was never retried");
    }
    assert!(failed > 3, "only {failed} failures");
}

#[test]
fn segments_are_not_released_during_replay() {
    let disk = SimDisk::new();
    let log = open(&disk).unwrap();
    append(&log, 1).unwrap();
    std::thread::scope(|scope| {
        // This is what opening a new zone's Raft log does.
        let reader = scope.spawn(|| (0..300).try_for_each(|_| log.replay_group(ZoneIndex(9), &mut |_, _| Ok(()))));
        let mut next = 2;
        while !reader.is_finished() {
            append_all(&log, next..next + 60);
            next += 60;
            log.sync().unwrap();
            log.checkpointed(ZONE, Lsn(next - 1)).unwrap();
        }
        assert_eq!(reader.join().unwrap(), Ok(()));
    });
}

/// A failed append must not lose the spare that is reserved for commands that free space.
#[test]
fn spare_is_kept_when_switching_to_it_fails() {
    let taken = |operation: u64| {
        let disk = SimDisk::new();
        let log = open(&disk).unwrap();
        append(&log, 1).unwrap();
        disk.set_capacity(Some(disk.used_bytes()));
        disk.fail_once_after(operation, Error::NoSpace);
        let (mut taken, mut refused) = (0, 0);
        while refused < 3 {
            match log.append(ZONE, SpaceClass::Reserved, &command(2).encode().unwrap()) {
                Ok(_) => taken += 1,
                Err(Error::NoSpace) => refused += 1,
                Err(error) => panic!("failed at operation {operation}: {error}"),
            }
        }
        taken
    };
    let all = taken(u64::MAX);
    assert!(all > 30, "{all}");
    for operation in 0..100 {
        assert_eq!(taken(operation), all, "failed at operation {operation}");
    }
}

#[test]
fn records_are_retained_for_a_backup_until_the_next_or_a_full_disk() {
    let disk = SimDisk::new();
    let (mut log, mut next, mut copied) = (open(&disk).unwrap(), 1, 0);
    log.keep_after(Some(Lsn(copied)));
    for round in 0..30 {
        append_all(&log, next..next + 17);
        next += 17;
        log.sync().unwrap();
        log.checkpointed(ZONE, Lsn(next - 1)).unwrap();
        if round % 4 == 3 {
            assert!(log.kept_segments() >= 2);
            copied = next - 20;
            log.keep_after(Some(Lsn(copied)));
            log.trim().unwrap();
            assert!(log.kept_segments() <= 2 && log.first().unwrap() > Lsn(copied - 40), "round {round}");
        }
        if round % 7 == 6 {
            drop(log);
            log = open(&disk).unwrap();
            log.keep_after(Some(Lsn(copied)));
        }
        assert_eq!(Wal::first_of(&disk, dir()), Ok(Some(log.first().unwrap())));
        let log = open(&disk.fork()).unwrap();
        assert_eq!(replay(&log, ZONE, copied).unwrap(), expected(copied + 1..next), "round {round}");
    }
    append_all(&log, next..next + 60);
    next += 60;
    log.sync().unwrap();
    log.checkpointed(ZONE, Lsn(next - 1)).unwrap();
    disk.set_capacity(Some(disk.used_bytes()));
    let kept = log.kept_segments();
    while log.keeps_more() {
        assert_eq!(append(&log, next), Ok(Lsn(next)), "rejected although {kept} unneeded segments are retained");
        next += 1;
    }
    assert!(kept > 1 && log.kept_segments() == 0 && replay(&log, ZONE, copied).is_err());
}
