//! Inputs that once caused a panic or an unbounded allocation.

use nexus_drivers::disk::SimDisk;
use nexus_history::rules::git::reflog;
use nexus_kernel::Error;
use nexus_kernel::ports::disk::Disk;
use nexus_zone::SpaceClass;
use nexus_zone::cluster::raft::{Entry, Payload, Position};

use crate::targets::{git_config, raft_log, wal};

#[test]
fn a_wal_with_an_exhausted_counter_refuses_records_and_keeps_the_earlier_ones() {
    let (segment_number, first_lsn) = (16..24, 24..32);
    for field in [segment_number, first_lsn] {
        for left in [0, 1] {
            let mut input = wal::seeds().remove(0);
            input[field.clone()].copy_from_slice(&(u64::MAX - left).to_be_bytes());
            let disk = wal::to_disk(&input);
            let log = wal::open(&disk).unwrap();
            // A segment has room for one such record.
            let append = || log.append_group(wal::ZONE, SpaceClass::Normal, &[0; 600]);
            assert!((0..left).all(|_| append().is_ok()));
            assert!(matches!(append(), Err(Error::Unavailable(why)) if why.contains("overflowed")));
            assert_eq!(wal::open(&disk).unwrap().last(), log.last());
        }
    }
}

#[test]
fn a_huge_wal_segment_is_not_read_into_memory() {
    let disk = wal::to_disk(b"a damaged header");
    disk.open(&disk.files()[0].0).unwrap().set_len(1 << 50).unwrap();
    for opened in [wal::open(&disk), wal::repair(&disk)] {
        assert!(matches!(opened, Err(Error::Corrupt(why)) if why.contains("truncate")));
    }
}

#[test]
fn no_raft_entry_follows_the_largest_index() {
    let log = raft_log::open(wal::open(&SimDisk::new()).unwrap()).unwrap();
    let add = |index| log.add(&Entry { position: Position { term: 1, index }, payload: Payload::Blank });
    add(u64::MAX).unwrap();
    for index in [0, u64::MAX] {
        assert!(matches!(add(index), Err(Error::Corrupt(_))));
    }
}

#[test]
fn a_long_section_name_is_not_copied_for_each_setting() {
    let text = format!("[{}]\n{}editor = ./a", "s".repeat(500_000), "k=\n".repeat(150_000));
    assert_eq!(nexus_services::fuzz::named_paths(text.as_bytes()).len(), 1);
}

#[test]
fn an_overlong_gitdir_is_not_followed() {
    let text = format!("gitdir: {}/repository", "/a".repeat(4096));
    assert!(!git_config::leads_to_repository(".git", text.as_bytes()));
}

#[test]
fn a_restored_reflog_entry_without_a_line_break_stays_apart_from_the_next() {
    assert_eq!(reflog::with_dropped(b"0 b\n", b"0 a", b""), b"0 a\n0 b\n");
}
