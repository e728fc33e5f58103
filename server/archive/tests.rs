//! Tests with archives that no tar program writes, and with a file system that fails.

use std::io::Read;
use std::sync::Arc;

use nexus::Fs;
use nexus_errors::CodedResult;
use nexus_kernel::Timestamp;
use parking_lot::Mutex;

use super::tar::{Attributes, Entry, Kind, Reader, Writer};
use super::*;

struct Fixture {
    fs: Fs,
    _data: tempfile::TempDir,
}

type Outcome = (CodedResult<Totals>, Vec<String>);

impl Fixture {
    fn new() -> Fixture {
        let data = tempfile::tempdir().unwrap();
        let fs = Fs::open(data.path()).unwrap();
        fs.create_dir("target").unwrap();
        Fixture { fs, _data: data }
    }

    fn directory<'a>(&self, fs: &'a dyn FileSystem) -> Directory<'a> {
        let root = self.fs.metadata("target").unwrap().file_id();
        Directory { fs, ctx: RequestContext::ROOT, root, obstacle: &|_, _| None }
    }

    fn import(&self, archive: impl Read) -> Outcome {
        let (into, lock, mut messages) = (self.directory(&**self.fs.file_system()), Mutex::new(()), Vec::new());
        let options = ImportOptions { restores_owners: true, keeps_existing: false, temporary_name: &lock };
        (import(&into, &options, archive, &mut |message| messages.push(message.to_owned())), messages)
    }

    fn names(&self, dir: &str) -> Vec<String> {
        let entries = self.fs.read_dir(dir).unwrap();
        let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }
}

fn entry(path: &str, kind: Kind, size: u64) -> Entry {
    let data = (size > 0).then_some(0..size).into_iter().collect();
    Entry { path: path.into(), kind, attributes: Attributes { mode: 0o777, ..Attributes::default() }, size, data }
}

/// An archive whose files consist of the letter x.
fn archive(entries: &[Entry]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut writer = Writer::new(&mut bytes);
    for entry in entries {
        assert!(writer.start(entry).unwrap());
        writer.write(&vec![b'x'; entry.data_bytes() as usize]).unwrap();
    }
    writer.finish().unwrap();
    bytes
}

fn read_all(bytes: &[u8]) -> io::Result<Vec<Entry>> {
    let mut reader = Reader::new(bytes);
    std::iter::from_fn(|| reader.next_entry().transpose()).collect()
}

/// Replaces a field of the header at `start`, and corrects its checksum.
fn patch(bytes: &mut [u8], start: usize, offset: usize, field: &[u8]) {
    let header = &mut bytes[start..start + 512];
    header[offset..offset + field.len()].copy_from_slice(field);
    header[148..156].fill(b' ');
    let sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
    header[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
}

fn unusual_entries() -> Vec<Entry> {
    let attributes = Attributes {
        mode: 0o6755,
        uid: u32::MAX - 1,
        gid: 1 << 21,
        mtime: Timestamp { sec: -7, nsec: 1 },
        xattrs: [(b"user.a=%3D\xff".to_vec(), b"\0\n".to_vec()), (b"user.empty".to_vec(), Vec::new())].into(),
        ..Attributes::default()
    };
    vec![
        Entry { attributes, size: 1 << 40, data: vec![512..1024, 4096..4608], ..entry("sparse", Kind::File, 0) },
        entry(&"long/".repeat(40), Kind::Directory, 0),
        entry("link", Kind::Symlink(vec![0xff; 300]), 0),
        entry("device", Kind::BlockDevice((4095, (1 << 20) - 1)), 0),
        entry("file", Kind::File, 700),
    ]
}

#[test]
fn values_beyond_the_limits_of_ustar_are_read_back() {
    assert_eq!(read_all(&archive(&unusual_entries())).unwrap(), unusual_entries());
    assert_eq!(join_device((259, 70_000)).map(split_device), Some((259, 70_000)));
}

#[test]
fn an_archive_that_is_cut_before_its_end_marker_is_an_error() {
    let bytes = archive(&unusual_entries());
    for length in (0..bytes.len() - 512).step_by(64) {
        assert!(read_all(&bytes[..length]).is_err(), "{length}");
    }
    assert!(read_all(&bytes.repeat(2)).unwrap_err().to_string().contains("follows its end marker"));
}

#[test]
fn only_other_programs_may_leave_out_the_end_marker() {
    let bytes = archive(&[entry("file", Kind::File, 700)]);
    let (totals, messages) = Fixture::new().import(&bytes[..3 * 512]);
    assert_eq!(totals.unwrap(), Totals { entries: 1, bytes: 700, problems: 0 });
    assert!(matches!(&messages[..], [warning] if warning.contains("no end marker")), "{messages:?}");
}

#[test]
fn damaged_archives_never_panic() {
    let (mut random, original) = (fastrand::Rng::with_seed(1), archive(&unusual_entries()));
    for _ in 0..5000 {
        let (mut bytes, block) = (original.clone(), 512 * random.usize(..original.len() / 512));
        let field = vec![*random.choice(b"0179\n\0\x80\xffSLxg-").unwrap(); random.usize(1..13)];
        let offsets = [random.usize(..500), 124, 156];
        let offset = random.choice(offsets).unwrap();
        match &original[block + 257..block + 262] {
            b"ustar" => patch(&mut bytes, block, offset, &field),
            _ => bytes[block + offset..][..field.len()].copy_from_slice(&field),
        }
        for entry in read_all(&bytes).unwrap_or_default() {
            assert!(entry.data.iter().all(|range| range.start < range.end && range.end <= entry.size));
        }
    }
}

#[test]
fn an_oversized_extended_header_is_refused_before_it_is_read() {
    for flag in [b"x", b"g", b"L"] {
        let mut bytes = archive(&[entry("a", Kind::File, 0)]);
        patch(&mut bytes, 0, 124, b"77777777777");
        patch(&mut bytes, 0, 156, flag);
        assert!(read_all(&bytes).unwrap_err().to_string().contains("MiB of extended headers"));
    }
}

#[test]
fn no_entry_lands_outside_the_target() {
    let fixture = Fixture::new();
    fixture.fs.write("secret", "old").unwrap();
    fixture.fs.hard_link("secret", "target/shared").unwrap();
    let refused = [
        entry("../escaped", Kind::File, 1),
        entry("a/../../escaped", Kind::File, 1),
        entry("root/escaped", Kind::File, 1),
        entry("up/escaped", Kind::File, 1),
        entry("up/escaped/", Kind::Directory, 0),
        entry("loop/escaped", Kind::File, 1),
        entry("around/escaped", Kind::File, 1),
        entry("one", Kind::HardLink(b"../secret".into()), 0),
        entry("two", Kind::HardLink(b"/secret".into()), 0),
        entry("three", Kind::HardLink(b"up/secret".into()), 0),
    ];
    let links =
        [("up", ".."), ("link", "../secret"), ("root", "/"), ("loop", "loop"), ("here", "."), ("around", "here/..")];
    let links = links.map(|(name, target)| entry(name, Kind::Symlink(target.into()), 0));
    let replacements = [entry("link", Kind::File, 1), entry("shared", Kind::File, 1)];
    let (totals, messages) =
        fixture.import(archive(&[&links[..], &refused[..], &replacements[..]].concat()).as_slice());
    assert_eq!((totals.unwrap().problems, messages.len()), (10, 10), "{messages:?}");
    assert_eq!(fixture.names("/"), ["secret", "target"]);
    assert_eq!(fixture.names("target"), ["around", "here", "link", "loop", "root", "shared", "up"]);
    assert_eq!(["secret", "target/link"].map(|path| fixture.fs.read_to_string(path).unwrap()), ["old", "x"]);
}

#[test]
fn a_failed_import_keeps_the_file_that_another_writer_created_meanwhile() {
    struct OtherWriter<'a>(&'a Fixture);
    impl Read for OtherWriter<'_> {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            assert!(self.0.names("target").is_empty());
            self.0.fs.write("target/file", "theirs").map(|()| 0)
        }
    }
    let (fixture, bytes) = (Fixture::new(), archive(&[entry("file", Kind::File, 3 << 20)]));
    let (totals, _) = fixture.import(bytes[..2 << 20].chain(OtherWriter(&fixture)));
    assert!(
        totals.unwrap_err().to_string().starts_with("cannot import file: the archive ends early; the import stopped")
    );
    assert_eq!(fixture.names("target"), ["file"]);
    assert_eq!(fixture.fs.read_to_string("target/file").unwrap(), "theirs");
}

/// Fails to read from an offset on.
struct Unreadable {
    inner: Arc<dyn FileSystem>,
    from: u64,
}

impl FileSystem for Unreadable {
    nexus_kernel::forward!(inner: lookup, forget, getattr, setattr, set_protection, readlink, mknod, link, unlink, rmdir,
        rename, open, create, tmpfile, write, flush, release, fsync, fallocate, seek, copy_file_range, opendir, readdir,
        releasedir, fsyncdir, statfs, getxattr, setxattr, listxattr, removexattr, test_lock, lock, unlock, errno, cache);

    fn read(&self, ctx: &RequestContext, id: FileId, handle: Handle, at: u64, out: &mut [u8]) -> Result<usize, Error> {
        if at >= self.from { Err(Error::Io("lost".into())) } else { self.inner.read(ctx, id, handle, at, out) }
    }
}

#[test]
fn a_read_error_never_yields_an_entry_with_wrong_content() {
    let fixture = Fixture::new();
    fixture.fs.write("target/file", vec![1; 3 << 20]).unwrap();
    let export_failing = |from| {
        let (fs, mut bytes) = (Unreadable { inner: fixture.fs.file_system().clone(), from }, Vec::new());
        let totals = export(&fixture.directory(&fs), &[], &mut bytes, &mut |message| assert!(message.contains("lost")));
        (totals, read_all(&bytes))
    };
    let (totals, entries) = export_failing(0);
    assert_eq!((totals.unwrap().problems, entries.unwrap().len()), (1, 1));
    let (totals, entries) = export_failing(1 << 20);
    assert!(totals.unwrap_err().to_string().starts_with("cannot export file") && entries.is_err());
}

#[test]
fn capabilities_are_restored_only_together_with_owners() {
    const NAME: &[u8] = b"security.capability";
    let mut program = entry("program", Kind::File, 1);
    program.attributes.xattrs.extend([(NAME.to_vec(), [&[1, 0, 0, 2, 0x80][..], &[0; 15]].concat())]);
    let bytes = archive(&[program]);
    for restores_owners in [true, false] {
        let (fixture, lock) = (Fixture::new(), Mutex::new(()));
        let into = fixture.directory(&**fixture.fs.file_system());
        let options = ImportOptions { restores_owners, keeps_existing: false, temporary_name: &lock };
        import(&into, &options, &bytes[..], &mut |message| panic!("{message}")).unwrap();
        let file = fixture.fs.metadata("target/program").unwrap().file_id();
        assert_eq!(into.fs.getxattr(&into.ctx, file, NAME).is_ok(), restores_owners);
    }
}

#[test]
fn a_hard_link_to_a_refused_entry_replaces_nothing() {
    let fixture = Fixture::new();
    fixture.fs.write("target/a", "old a").unwrap();
    fixture.fs.write("target/b", "old b").unwrap();
    let entries = [entry("a", Kind::Symlink(Vec::new()), 0), entry("b", Kind::HardLink(b"./a".to_vec()), 0)];
    let (_, messages) = fixture.import(&archive(&entries)[..]);
    assert!(messages.iter().any(|message| message.contains("was not imported")), "{messages:?}");
    assert_eq!(fixture.fs.read("target/b").unwrap(), b"old b");
}
