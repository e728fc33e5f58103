//! Tests sessions on real mounts, over each transport that the machine supports.
//!
//! They need root and `/dev/fuse`. Without those, they print a message and test nothing.
#![allow(clippy::unwrap_used, clippy::panic, reason = "test helpers outside #[test] functions")]

mod common;

use std::fs::{self, File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};
use std::thread;

use common::{BIG, Mount, each_transport};

#[test]
fn blocked_requests_do_not_delay_others() {
    each_transport(|transport| {
        let mount = Mount::new(transport);
        let readers: Vec<_> = (0..20)
            .map(|n| {
                let path = mount.path(&format!("slow-{n}"));
                thread::spawn(move || fs::read(path).unwrap())
            })
            .collect();
        mount.state().wait_for(|state| state.blocked == 20);
        for _ in 0..50 {
            assert_eq!(fs::read(mount.path("plain")).unwrap(), b"first");
            assert_eq!(fs::metadata(mount.path("dir")).unwrap().len(), 0);
        }
        mount.state().release();
        for reader in readers {
            assert_eq!(reader.join().unwrap(), b"slow");
        }
    });
}

#[test]
fn notifications_invalidate_cached_data_and_dentries() {
    each_transport(|transport| {
        let mount = Mount::new(transport);
        let read = || fs::read_to_string(mount.path("plain")).unwrap();
        assert_eq!(read(), "first");
        mount.state().change(|state| state.plain = b"other".to_vec());
        assert_eq!(read(), "first", "the data must be cached for this test to be meaningful");
        assert!(mount.notifier().inode_changed(common::PLAIN, 0, 0).unwrap());
        assert_eq!(read(), "other");
        let lookups = || mount.state().get(|state| state.lookups);
        let before = lookups();
        fs::metadata(mount.path("plain")).unwrap();
        assert_eq!(lookups(), before, "the dentry is cached");
        mount.notifier().entry_expired(1, b"plain").unwrap();
        fs::metadata(mount.path("plain")).unwrap();
        assert_eq!(lookups(), before + 1, "the dentry was revalidated");
        mount.notifier().entry_changed(1, b"plain").unwrap();
        fs::metadata(mount.path("plain")).unwrap();
        assert_eq!(lookups(), before + 2);
        mount.notifier().entry_changed(1, b"never looked up").unwrap();
        assert!(!mount.notifier().inode_changed(12_345, -1, 0).unwrap(), "an inode that Linux has not cached");
        mount.notifier().deleted(1, common::PLAIN, b"plain").unwrap();
        let too_long = mount.notifier().entry_changed(1, &[b'x'; 300]).unwrap_err();
        assert_eq!(too_long.kind(), std::io::ErrorKind::InvalidInput);
    });
}

/// A caller that modifies a directory holds its lock until the reply arrives. A thread that waited for that lock could
/// not be killed, and neither could the daemon.
#[test]
fn an_inode_is_pruned_while_its_directory_is_locked() {
    each_transport(|transport| {
        let mount = Mount::new(transport);
        fs::metadata(mount.path("plain")).unwrap();
        let path = mount.path("slow-0");
        let unlinks = thread::spawn(move || fs::remove_file(path));
        mount.state().wait_for(|state| state.blocked == 1);
        if mount.notifier().prune(common::PLAIN).unwrap() {
            let state = mount.state().wait_for(|state| state.forgotten.contains_key(&common::PLAIN));
            assert_eq!(state.blocked, 1, "the directory stayed locked throughout");
        } else {
            println!("this version of Linux cannot prune inodes");
        }
        assert!(mount.notifier().prune(12_345).is_ok(), "an inode that Linux has not cached");
        mount.state().release();
        unlinks.join().unwrap().unwrap();
    });
}

#[test]
fn a_signal_interrupts_the_callers_request() {
    each_transport(|transport| {
        let mount = Mount::new(transport);
        let mut reader = Command::new("cat").arg(mount.path("slow-direct")).stdout(Stdio::piped()).spawn().unwrap();
        mount.state().wait_for(|state| state.blocked == 1);
        rustix::process::kill_process(rustix::process::Pid::from_child(&reader), rustix::process::Signal::INT).unwrap();
        let state = mount.state().wait_for(|state| state.interrupted.first().copied().is_some());
        assert_eq!(state.interrupted, state.blocked_requests, "the interrupt names the blocked request");
        assert!(!reader.wait().unwrap().success());
    });
}

#[test]
fn the_largest_transfers_arrive_whole() {
    each_transport(|transport| {
        let mount = Mount::new(transport);
        let bytes: Vec<u8> = (0..BIG).map(|n| (n * 7 % 251) as u8).collect();
        let file = OpenOptions::new().read(true).write(true).open(mount.path("direct")).unwrap();
        for (offset, len) in [(0, BIG), (1, BIG - 1), (4096, 1 << 20), (5, 3)] {
            file.write_all_at(&bytes[..len], offset as u64).unwrap();
            let mut back = vec![0; len];
            file.read_exact_at(&mut back, offset as u64).unwrap();
            assert!(back == bytes[..len], "{len} bytes at {offset}");
        }
        assert!(mount.state().get(|state| state.largest_write) >= 1 << 20, "one request carried 1 MiB");
    });
}

#[test]
fn locks_distinguish_flock_from_fcntl() {
    each_transport(|transport| {
        let mount = Mount::new(transport);
        let file = File::open(mount.path("plain")).unwrap();
        rustix::fs::flock(&file, rustix::fs::FlockOperation::LockShared).unwrap();
        assert_eq!(mount.state().get(|state| state.locks.clone()), [true]);
        // Take an fcntl(2) lock through Python, which is installed everywhere.
        let script = "import fcntl,sys; fcntl.lockf(open(sys.argv[1],'r+b'), fcntl.LOCK_EX)";
        let python = Command::new("python3").args(["-c", script]).arg(mount.path("plain")).status().unwrap();
        assert!(python.success());
        assert_eq!(mount.state().get(|state| state.locks.get(1).copied()), Some(false));
    });
}

#[test]
fn an_abort_ends_the_session_without_an_error() {
    each_transport(|transport| {
        let mount = Mount::new(transport);
        let path = mount.path("slow-direct");
        let reader = thread::spawn(move || File::open(path).and_then(|mut file| file.read_to_end(&mut Vec::new())));
        mount.state().wait_for(|state| state.blocked == 1);
        mount.abort();
        assert!(reader.join().unwrap().is_err());
        assert!(fs::metadata(mount.path("plain")).is_err());
        // `Handler::ended` unblocks the pending request, so the session can end.
        assert_eq!(mount.session().wait(), Ok(()));
        assert!(!mount.session().is_served());
    });
}

#[test]
fn a_lazy_unmount_under_load_ends_with_the_last_user() {
    each_transport(|transport| {
        let mount = Mount::new(transport);
        let mut file = OpenOptions::new().write(true).open(mount.path("direct")).unwrap();
        mount.detach();
        file.write_all(&[1; 5000]).unwrap();
        assert!(mount.session().is_served());
        drop(file);
        assert_eq!(mount.session().wait(), Ok(()));
    });
}

#[test]
fn timestamps_and_lookup_counts_are_exact() {
    use std::os::linux::fs::MetadataExt;
    each_transport(|transport| {
        let mount = Mount::new(transport);
        let stat = fs::metadata(mount.path("plain")).unwrap();
        let born = stat.created().unwrap().duration_since(std::time::UNIX_EPOCH).unwrap();
        assert_eq!((born.as_secs(), born.subsec_nanos()), (1_000_000_007, 5));
        assert_eq!(stat.st_atime(), -77);
        for _ in 0..3 {
            fs::metadata(mount.path("plain")).unwrap();
        }
        assert_eq!(fs::read_dir(mount.path("")).unwrap().count(), 2);
        mount.unmount();
        assert_eq!(mount.session().wait(), Ok(()));
        // Linux need not send FORGETs on unmount, but it must never forget more lookups than it received.
        mount.state().get(|state| {
            for (node, forgotten) in &state.forgotten {
                assert!(*forgotten <= state.lookup_counts.get(node).copied().unwrap_or(0), "node {node}");
            }
        });
    });
}
