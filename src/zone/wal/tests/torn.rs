//! Tests of torn and unsynced records.

use super::*;

/// A process that dies while copying a record into a mapped segment may leave any part of it: the start, the end, or
/// both without the middle. The rest keeps its previous bytes.
#[test]
fn last_record_with_any_part_missing_is_truncated() {
    for left_over in [0x00, 0xa5] {
        let disk = SimDisk::new();
        let log = open(&disk).unwrap();
        append_all(&log, 1..=8);
        let (path, offset, last) = records(&disk).pop().unwrap();
        let (start, end) = (offset, offset + 32 + u64::from(last.len));
        for from in start..end {
            for to in [from + 1, from + 8, from + 16, end].map(|to| to.min(end)) {
                let torn = disk.fork();
                let file = torn.open(&path).unwrap();
                let mut whole = vec![0; (to - from) as usize];
                file.read_at(&mut whole, from).unwrap();
                if whole.iter().all(|byte| *byte == left_over) {
                    continue;
                }
                file.write_at(&vec![left_over; (to - from) as usize], from).unwrap();
                let log = open(&torn).unwrap();
                assert_eq!(log.last(), Lsn(7), "{left_over:#x} at {from}..{to} of {start}..{end}");
                append(&log, 8).unwrap();
                assert_eq!(replay(&open(&torn.fork()).unwrap(), ZONE, 0).unwrap(), expected(1..=8));
            }
        }
    }
}

/// After a failed sync, Linux's page cache still shows the unwritten data. If recovery trusted it, the WAL would look
/// corrupt after the next power cut.
#[test]
fn records_whose_sync_failed_are_truncated() {
    let disk = SimDisk::new();
    let log = open(&disk).unwrap();
    append_all(&log, 1..=3);
    log.sync().unwrap();
    append_all(&log, 4..=6);
    disk.lose_at_sync(&records(&disk)[0].0).unwrap();
    assert!(log.sync().is_err());
    let again = open(&disk).unwrap();
    append(&again, 4).unwrap();
    again.sync().unwrap();
    let found = open(&disk.power_cut(1)).unwrap();
    assert_eq!(replay(&found, ZONE, 0).unwrap(), expected(1..=4));
}
