//! Tar archives. An entry that was read must survive being written and read again.

use std::io;

use nexus_archive::tar::{Attributes, Entry, Kind, Reader, Writer, acl};
use nexus_kernel::Timestamp;
use nexus_kernel::model::{Acl, XATTR_ACL_ACCESS};

const BLOCK_BYTES: usize = 512;
const TYPE_AT: usize = 156;

pub fn seeds() -> Vec<Vec<u8>> {
    let entry = |kind| Entry { path: b"name".into(), kind, attributes: Attributes::default(), size: 0, data: vec![] };
    let attributes = Attributes {
        mode: 0o6755,
        uid: 1 << 30,
        gid: 1 << 21,
        mtime: Timestamp { sec: -7, nsec: 1 },
        xattrs: [(b"user.a=b".into(), b"value".into())].into(),
        acls: [(XATTR_ACL_ACCESS, b"user::rw-,user:7:r-x,group::r--,mask::r--,other::---".into())].into(),
    };
    let entries = [
        entry(Kind::File),
        entry(Kind::Symlink(vec![0xff; 101])),
        entry(Kind::HardLink(b"other".into())),
        entry(Kind::CharDevice((1, 3))),
        Entry { path: b"long/".repeat(21), attributes, ..entry(Kind::Directory) },
        Entry { size: 1 << 40, data: vec![0..5, 4096..4100], ..entry(Kind::File) },
    ];
    let mut seeds: Vec<_> = entries.iter().map(write).collect();
    // Only other programs write these headers. Each starts as a file and then gets its type.
    let foreign: [(u8, &[u8]); 5] = [
        (b'S', b""),
        (b'L', b"long name"),
        (b'g', b"8 uid=7\n"),
        (b'x', b"29 LIBARCHIVE.xattr.a%20b=eA\n"),
        (b'x', b"21 GNU.sparse.size=9\n22 GNU.sparse.map=9,0\n"),
    ];
    for (flag, body) in foreign {
        let size = body.len() as u64;
        let mut bytes = write(&Entry { size, data: std::iter::once(0..size).collect(), ..entry(Kind::File) });
        bytes[TYPE_AT] = flag;
        bytes[BLOCK_BYTES..][..body.len()].copy_from_slice(body);
        seeds.push([&bytes[..], &seeds[0]].concat());
    }
    seeds
}

/// An archive of one entry, without the end marker.
fn write(entry: &Entry) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut writer = Writer::new(&mut bytes);
    assert!(writer.start(entry).unwrap());
    writer.write(&vec![0; entry.data_bytes() as usize]).unwrap();
    writer.finish().unwrap();
    bytes.truncate(bytes.len() - 2 * BLOCK_BYTES);
    bytes
}

/// Adds the end marker, and corrects the checksum of each block in which that field ends as it does in a header.
fn seal(input: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0; input.len().next_multiple_of(BLOCK_BYTES) + BLOCK_BYTES];
    bytes[..input.len()].copy_from_slice(input);
    for block in bytes.chunks_mut(BLOCK_BYTES).filter(|block| block[154..156] == *b"\0 ") {
        block[148..156].fill(b' ');
        let sum: u32 = block.iter().map(|byte| u32::from(*byte)).sum();
        block[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
    }
    bytes
}

pub fn run(input: &[u8]) -> bool {
    let bytes = seal(input);
    let mut reader = Reader::new(&*bytes);
    let entries: io::Result<Vec<Entry>> = std::iter::from_fn(|| reader.next_entry().transpose()).collect();
    entries.map(|entries| entries.iter().for_each(check)).is_ok()
}

fn check(entry: &Entry) {
    assert!(entry.data.iter().flat_map(|range| [range.start, range.end]).chain([entry.size]).is_sorted());
    for text in entry.attributes.acls.values().filter(|text| !may_look_up_a_name(text)) {
        if let Ok(Some(value)) = acl::from_text(text, &mut |_| {}) {
            let text = acl::to_text(&Acl::parse(&value).unwrap().unwrap());
            assert_eq!(acl::from_text(&text, &mut |_| {}), Ok(Some(value)));
        }
    }
    if could_be_exported(entry) {
        assert_eq!(Reader::new(&*write(entry)).next_entry().unwrap().as_ref(), Some(entry));
    }
}

/// Whether parsing an ACL could query the machine's user database, which may be on the network.
fn may_look_up_a_name(acl: &[u8]) -> bool {
    String::from_utf8_lossy(acl).split([',', '\n']).any(|entry| match *entry.split(':').collect::<Vec<_>>() {
        [_] | [_, _] | [_, "", ..] => false,
        [_, id, _] => id.parse::<u32>().is_err(),
        _ => true,
    })
}

/// The writer gets only what a file system can hold.
fn could_be_exported(entry: &Entry) -> bool {
    let is_path = |path: &[u8]| !path.is_empty() && !path.contains(&0);
    let is_valid = match &entry.kind {
        Kind::File => !entry.path.ends_with(b"/") && entry.data.is_sorted_by(|a, b| a.end < b.start),
        Kind::Symlink(target) | Kind::HardLink(target) => is_path(target),
        Kind::CharDevice((major, minor)) | Kind::BlockDevice((major, minor)) => *major < 1 << 12 && *minor < 1 << 20,
        Kind::Directory | Kind::Fifo => true,
        Kind::Unsupported(_) => false,
    };
    is_valid && is_path(&entry.path)
}
