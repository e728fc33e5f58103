//! Tests sessions on real mounts, over each transport that the machine supports.
//!
//! They need root and `/dev/fuse`.
#![allow(unreachable_pub, reason = "a program has no API")]
#![allow(clippy::unwrap_used, clippy::panic, reason = "test helpers outside #[test] functions")]

mod common;

use std::fs::{self, File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::{DirEntryExt, FileExt, MetadataExt, OpenOptionsExt};
use std::process::{Command, Stdio};
use std::thread;

use common::{BIG, Mount, each_transport};
use nexus_fuse_transport::Transport;
use nexus_fuse_transport::abi::init;
use parking_lot::Mutex;
use rustix::fs::{FlockOperation, XattrFlags};

#[test]
#[ignore = "needs root"]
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
#[ignore = "needs root"]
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
#[ignore = "needs root"]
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
#[ignore = "needs root"]
fn a_signal_interrupts_the_callers_request() {
    each_transport(|transport| {
        let mount = Mount::new(transport);
        // One close makes Linux stop sending FLUSH. Otherwise the signal could interrupt the exiting reader's FLUSH too.
        fs::read(mount.path("plain")).unwrap();
        let mut reader = Command::new("cat").arg(mount.path("slow-direct")).stdout(Stdio::piped()).spawn().unwrap();
        mount.state().wait_for(|state| state.blocked == 1);
        rustix::process::kill_process(rustix::process::Pid::from_child(&reader), rustix::process::Signal::INT).unwrap();
        let state = mount.state().wait_for(|state| state.interrupted.first().copied().is_some());
        assert_eq!(state.interrupted, state.blocked_requests, "the interrupt names the blocked request");
        assert!(!reader.wait().unwrap().success());
    });
}

#[test]
#[ignore = "needs root"]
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
#[ignore = "needs root"]
fn locks_distinguish_flock_from_fcntl() {
    each_transport(|transport| {
        let mount = Mount::new(transport);
        let file = File::open(mount.path("plain")).unwrap();
        rustix::fs::flock(&file, FlockOperation::LockShared).unwrap();
        assert_eq!(mount.state().get(|state| state.locks.clone()), [true]);
        // Take an fcntl(2) lock through Python, which is installed everywhere.
        let script = "import fcntl,sys; fcntl.lockf(open(sys.argv[1],'r+b'), fcntl.LOCK_EX)";
        let python = Command::new("python3").args(["-c", script]).arg(mount.path("plain")).status().unwrap();
        assert!(python.success());
        assert_eq!(mount.state().get(|state| state.locks.get(1).copied()), Some(false));
    });
}

#[test]
#[ignore = "needs root"]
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
#[ignore = "needs root"]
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
#[ignore = "needs root"]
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

#[test]
#[ignore = "needs root"]
fn a_blocked_lock_request_does_not_delay_others() {
    each_transport(|transport| {
        let mount = Mount::new(transport);
        let file = File::open(mount.path("slow-direct")).unwrap();
        let waiter = thread::spawn(move || rustix::fs::flock(&file, FlockOperation::LockExclusive));
        mount.state().wait_for(|state| state.blocked == 1);
        rustix::fs::flock(File::open(mount.path("plain")).unwrap(), FlockOperation::LockExclusive).unwrap();
        mount.state().release();
        waiter.join().unwrap().unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn an_early_reply_releases_the_caller_while_the_handler_still_runs() {
    each_transport(|transport| {
        if transport == Transport::Ring {
            return;
        }
        let mount = Mount::with(transport, |settings| settings.answers_early = true);
        let path = mount.path("slow-0");
        let caller = thread::spawn(move || fs::remove_file(path));
        let unique = mount.state().wait_for(|state| state.blocked == 1).blocked_requests[0];
        mount.notifier().interrupted(unique).unwrap();
        assert_eq!(caller.join().unwrap().unwrap_err().kind(), std::io::ErrorKind::Interrupted);
        assert_eq!(mount.state().get(|state| state.blocked), 1);
        mount.state().release();
        assert_eq!(fs::read(mount.path("plain")).unwrap(), b"first");
        mount.detach();
        assert_eq!(mount.session().wait(), Ok(()), "the late reply is discarded");
    });
}

#[test]
#[ignore = "needs root"]
fn stat_shows_an_inode_number_that_differs_from_the_node_id() {
    each_transport(|transport| {
        let mount = Mount::new(transport);
        // Plain stat(2) is served from the lookup's attributes if they are still valid.
        assert_eq!(rustix::fs::stat(mount.path("renumbered")).unwrap().st_ino, common::RENUMBERED_INO);
        assert_eq!(fs::metadata(mount.path("renumbered")).unwrap().ino(), common::RENUMBERED_INO);
    });
}

#[test]
#[ignore = "needs root"]
fn entries_without_attributes_are_listed() {
    each_transport(|transport| {
        for disabled in [0, init::DO_READDIRPLUS] {
            let mount = Mount::with(transport, |settings| settings.wanted &= !disabled);
            let entries = fs::read_dir(mount.path("dir")).unwrap().map(Result::unwrap);
            let entries: Vec<_> =
                entries.map(|entry| (entry.file_name(), entry.ino(), entry.file_type().unwrap().is_file())).collect();
            assert_eq!(entries, [("direct".into(), common::DIRECT, true)]);
        }
    });
}

#[test]
#[ignore = "needs root"]
fn each_request_has_a_span() {
    each_transport(|transport| {
        let mount = Mount::new(transport);
        let path = mount.path("slow-0");
        let caller = thread::spawn(move || fs::remove_file(path).map(|()| rustix::thread::gettid().as_raw_nonzero()));
        let unique = mount.state().wait_for(|state| state.blocked == 1).blocked_requests[0];
        mount.state().release();
        let pid = caller.join().unwrap().unwrap();
        let span = format!("request{{unique={unique} opcode=\"unlink\" inode=1 pid={pid}}}");
        assert!(String::from_utf8_lossy(&common::LOG.lock()).contains(&span), "{span}");
    });
}

/// fuser shares no parsing or encoding code with the other transports, so this checks each against the other.
#[test]
#[ignore = "needs root"]
fn all_transports_deliver_the_same_operations_and_results() {
    let first = Mutex::new(None);
    each_transport(|transport| {
        let mount = Mount::with(transport, |settings| settings.wanted |= init::DONT_MASK | init::HANDLE_KILLPRIV_V2);
        change_names(&mount);
        use_an_open_file(&mount);
        let operations = mount.state().get(|state| state.operations.clone());
        let mut first = first.lock();
        let expected = first.get_or_insert_with(|| operations.clone());
        for (actual, expected) in operations.iter().zip(&*expected) {
            assert_eq!(actual, expected);
        }
        assert_eq!(operations.len(), expected.len());
        for name in ["create", "tmpfile", "rename", "setxattr", "fallocate", "lseek", "copy_file_range", "ioctl"] {
            assert!(operations.iter().any(|line| line.starts_with(name)), "no {name} in {operations:#?}");
        }
    });
}

fn change_names(mount: &Mount) {
    use rustix::fs::{Access, CWD, FileType, Mode, OFlags, RenameFlags};
    let path = |name| mount.path(name);
    OpenOptions::new().write(true).create_new(true).mode(0o640).open(path("new-file")).unwrap();
    rustix::fs::open(path("dir"), OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR).unwrap();
    rustix::fs::mkdir(path("new-dir"), Mode::RWXU).unwrap();
    std::os::unix::fs::symlink("target", path("new-symlink")).unwrap();
    assert_eq!(fs::read_link(path("new-symlink")).unwrap().as_os_str(), "target");
    let device = rustix::fs::makedev(5, 1);
    rustix::fs::mknodat(CWD, path("new-device"), FileType::CharacterDevice, Mode::RUSR, device).unwrap();
    let stat = fs::metadata(path("new-device")).unwrap();
    assert_eq!((stat.mode(), stat.rdev()), (0o020_600, device));
    fs::hard_link(path("plain"), path("dir/new-link")).unwrap();
    fs::rename(path("new-file"), path("dir/moved")).unwrap();
    rustix::fs::renameat_with(CWD, path("dir/moved"), CWD, path("plain"), RenameFlags::EXCHANGE).unwrap();
    fs::remove_dir(path("new-dir")).unwrap();
    rustix::fs::access(path("direct"), Access::READ_OK | Access::WRITE_OK).unwrap();
    File::open(path("dir")).unwrap().sync_data().unwrap();
    let stats = rustix::fs::statvfs(path("")).unwrap();
    assert_eq!((stats.f_bsize, stats.f_frsize, stats.f_namemax), (4096, 4096, 255));
}

fn use_an_open_file(mount: &Mount) {
    use rustix::fs::{FallocateFlags, IFlags, SeekFrom, Timespec, Timestamps, UTIME_NOW};
    use rustix::process::{Flock, FlockType};
    let file = OpenOptions::new().read(true).write(true).open(mount.path("direct")).unwrap();
    file.write_all_at(b"data", 7).unwrap();
    file.sync_data().unwrap();
    file.set_len(9).unwrap();
    std::os::unix::fs::fchown(&file, Some(1), Some(2)).unwrap();
    let (before_1970, now) = (Timespec { tv_sec: -2, tv_nsec: 3 }, Timespec { tv_sec: 0, tv_nsec: UTIME_NOW });
    rustix::fs::futimens(&file, &Timestamps { last_access: before_1970, last_modification: now }).unwrap();

    let mut buffer = [0_u8; 16];
    rustix::fs::fsetxattr(&file, "user.a", b"value", XattrFlags::CREATE).unwrap();
    assert_eq!(rustix::fs::fgetxattr_query(&file, "user.a"), Ok(5));
    assert_eq!((rustix::fs::fgetxattr(&file, "user.a", &mut buffer[..]), &buffer[..5]), (Ok(5), &b"value"[..]));
    assert_eq!((rustix::fs::flistxattr(&file, &mut buffer[..]), &buffer[..7]), (Ok(7), &b"user.a\0"[..]));
    rustix::fs::fremovexattr(&file, "user.a").unwrap();

    rustix::fs::fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 3, 5).unwrap();
    assert_eq!(rustix::fs::seek(&file, SeekFrom::Hole(2)), Ok(3));
    let source = File::open(mount.path("renumbered")).unwrap();
    assert_eq!(rustix::fs::copy_file_range(&source, Some(&mut 1), &file, Some(&mut 20), 3), Ok(3));

    rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive).unwrap();
    rustix::fs::fcntl_lock(&file, FlockOperation::LockShared).unwrap();
    let conflict = rustix::process::fcntl_getlk(&file, &Flock::from(FlockType::ReadLock)).unwrap().unwrap();
    assert_eq!((conflict.start, conflict.length, conflict.typ), (3, 7, FlockType::WriteLock));

    assert_eq!(rustix::fs::ioctl_getflags(&file), Ok(IFlags::APPEND));
    rustix::fs::ioctl_setflags(&file, IFlags::IMMUTABLE).unwrap();
}
