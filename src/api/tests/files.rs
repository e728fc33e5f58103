//! Tests of what the comparison with `std::fs` leaves out: the root, large files and directories, and closing.

use std::fs::Permissions;
use std::io::{ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use nexus_kernel::ZoneIndex;
use rustix::io::Errno;

use super::{errno, kind, names, volume};
use crate::{File, Fs, OpenOptions, VolumeBuilder};

#[test]
fn no_path_leads_above_the_root() {
    let (_dir, fs) = volume();
    fs.create_dir_all("jail/sub").unwrap();
    fs.write("secret", "outside").unwrap();
    let jail = fs.subtree("jail").unwrap();
    jail.symlink("/secret", "sub/absolute").unwrap();
    jail.symlink("../../../secret", "sub/relative").unwrap();
    for path in ["../secret", "/../secret", "sub/absolute", "sub/relative"] {
        assert_eq!(errno(jail.read(path)), Errno::NOENT, "{path}");
        jail.write(path, "inside").unwrap();
        assert_eq!(jail.canonicalize(path).unwrap(), Path::new("/secret"));
        fs.remove_file("jail/secret").unwrap();
    }
    assert_eq!(fs.read_to_string("secret").unwrap(), "outside");
    assert!(jail.volume().is_none());
    assert_eq!(kind(jail.snapshots()), ErrorKind::Unsupported);
}

#[test]
fn bad_paths_are_refused_and_change_nothing() {
    let (_dir, fs) = volume();
    fs.create_dir("d").and(fs.write("d/f", [0xff])).unwrap();
    for root in ["/", ".", "d/..", "d/."] {
        assert_eq!(errno(fs.remove_dir_all(root)), Errno::INVAL);
        assert_eq!(errno(fs.create_dir(root)), Errno::EXIST);
        assert_eq!(errno(fs.write(root, "")), Errno::ISDIR);
        fs.create_dir_all(root).unwrap();
    }
    assert_eq!(errno(fs.write("", "")), Errno::NOENT);
    assert_eq!(errno(fs.write("a\0b", "")), Errno::INVAL);
    assert_eq!(errno(fs.symlink("a\0b", "l")), Errno::INVAL);
    assert_eq!(errno(fs.write("x".repeat(256), "")), Errno::NAMETOOLONG);
    assert_eq!(errno(fs.rename_no_replace("d/f", "d")), Errno::EXIST);
    assert_eq!(kind(fs.read_to_string("d/f")), ErrorKind::InvalidData);
    assert_eq!((names(&fs, "/"), names(&fs, "d")), (vec!["d".to_owned()], vec!["f".to_owned()]));
}

#[test]
fn a_file_larger_than_one_request_is_written_resized_and_read() {
    let (_dir, fs) = volume();
    let content: Vec<u8> = (0..3_000_001_u32).map(|at| (at % 251) as u8).collect();
    fs.write("f", &content).unwrap();
    assert!(fs.read("f").unwrap() == content);
    assert_eq!(errno(File::open(&fs, "f").unwrap().set_len(0)), Errno::INVAL);

    let mut file = OpenOptions::new().read(true).write(true).open(&fs, "f").unwrap();
    file.set_len(2).and(file.set_len(4)).and(file.sync_all()).unwrap();
    assert_eq!(fs.read("f").unwrap(), [0, 1, 0, 0]);
    assert_eq!(errno(file.seek(SeekFrom::Start(u64::MAX))), Errno::INVAL);
    file.seek(SeekFrom::Start(i64::MAX as u64)).unwrap();
    assert_eq!(errno(file.write(b"x")), Errno::FBIG);
    file.set_len(i64::MAX as u64).unwrap();
    assert_eq!(kind(fs.read("f")), ErrorKind::OutOfMemory);
}

#[test]
fn modes_are_set_and_checked_as_for_the_process() {
    let (dir, fs) = volume();
    OpenOptions::new().write(true).create_new(true).mode(0o400).open(&fs, "f").unwrap().write_all(b"x").unwrap();
    let found = fs.metadata("f").unwrap();
    assert_eq!((found.mode(), found.uid()), (0o100_400, rustix::process::geteuid().as_raw()));
    assert!(found.modified().unwrap() >= dir.path().metadata().unwrap().modified().unwrap());
    assert_eq!(fs.write("f", "y").is_ok(), found.uid() == 0);
    fs.set_permissions("f", Permissions::from_mode(0o666)).unwrap();
    assert_eq!(fs.metadata("f").unwrap().permissions().mode(), 0o666);
}

#[test]
fn a_directory_of_several_pages_is_listed_and_removed() {
    let (_dir, fs) = volume();
    fs.create_dir_all("d/sub/deep").and(fs.create_dir("kept")).and(fs.write("kept/f", "")).unwrap();
    fs.symlink("/kept", "d/sub/link").unwrap();
    (0..1200).for_each(|number| fs.write(format!("d/{number}"), "ab").unwrap());
    let files = fs.read_dir("d").unwrap().map(Result::unwrap).filter(|entry| entry.file_type().is_file());
    assert_eq!(files.map(|entry| entry.metadata().unwrap().len()).sum::<u64>(), 2400);
    fs.remove_dir_all("d").unwrap();
    assert_eq!((names(&fs, "/"), names(&fs, "kept")), (vec!["kept".to_owned()], vec!["f".to_owned()]));
}

#[test]
fn threads_that_create_and_append_to_one_file_lose_nothing() {
    let (_dir, fs) = volume();
    let append = |round| {
        fs.create_dir_all(format!("{round}/a/b")).unwrap();
        let file = OpenOptions::new().append(true).create(true).open(&fs, format!("{round}/a/b/log"));
        file.unwrap().write_all(b"x").unwrap();
    };
    std::thread::scope(|scope| (0..4).for_each(|_| drop(scope.spawn(|| (0..50).for_each(append)))));
    (0..50).for_each(|round| assert_eq!(fs.read(format!("{round}/a/b/log")).unwrap(), b"xxxx"));
}

#[test]
fn an_unlinked_file_is_readable_until_it_is_closed_and_then_freed() {
    let (_dir, fs) = volume();
    let inodes = || {
        let kernel = fs.volume().unwrap().fs();
        kernel.reap_now().unwrap();
        kernel.router().zone(ZoneIndex(0)).unwrap().usage().unwrap().inodes
    };
    let before = inodes();
    fs.write("open", "content").and(fs.write("closed", "content")).unwrap();
    let (mut file, mut content) = (File::open(&fs, "open").unwrap(), String::new());
    fs.remove_file("open").and(fs.remove_file("closed")).unwrap();
    assert_eq!(inodes(), before + 1);
    file.read_to_string(&mut content).unwrap();
    assert_eq!(content, "content");
    drop(file);
    assert_eq!(inodes(), before);
}

#[test]
fn the_last_handle_closes_the_volume() {
    let (dir, fs) = volume();
    let (mut file, kernel) = (File::create(&fs, "f").unwrap(), fs.volume().unwrap().fs().clone());
    fs.close().unwrap();
    assert_eq!(kind(Fs::open(dir.path())), ErrorKind::ResourceBusy);
    file.write_all(b"after close").unwrap();
    assert!(!kernel.is_read_only());
    drop(file);
    assert!(kernel.is_read_only(), "only closing makes a volume read-only");
    drop(kernel);
    assert_eq!(Fs::open(dir.path()).unwrap().read("f").unwrap(), b"after close");
}

#[test]
fn a_directory_with_other_files_is_not_made_a_volume() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("mine"), "").unwrap();
    assert_eq!(kind(Fs::open(dir.path())), ErrorKind::DirectoryNotEmpty);
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
}

/// The limits use WAL segments of different sizes.
#[test]
fn a_volume_that_was_not_closed_opens_with_another_memory_limit() {
    let dir = tempfile::tempdir().unwrap();
    for (round, limit) in [0, 256 << 20, 0, 256 << 20].into_iter().enumerate() {
        let volume = VolumeBuilder::new(dir.path()).unwrap().memory_limit(limit).open().unwrap();
        let fs = Fs::new(volume.fs().clone(), nexus_kernel::FileId::ROOT);
        (0..round).for_each(|earlier| assert_eq!(fs.read(earlier.to_string()).unwrap(), [earlier as u8; 5000]));
        let mut file = File::create(&fs, round.to_string()).unwrap();
        file.write_all(&[round as u8; 5000]).and(file.sync_all()).unwrap();
    }
}
