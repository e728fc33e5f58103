//! Tests that parse operations from the structures of `linux/fuse.h`.

use super::message;
use crate::abi::{self, fattr, opcode};
use crate::protocol::attr::Time;
use crate::protocol::operation::*;
use crate::protocol::request::{ParseError, Request};

/// Concatenates integers in native byte order, each with the size of its type.
macro_rules! fields {
    ($($value:expr),* $(,)?) => {{
        let mut bytes: Vec<u8> = Vec::new();
        $(bytes.extend($value.to_ne_bytes());)*
        bytes
    }};
}

fn with_parsed(opcode: u32, arguments: &[u8], check: impl FnOnce(Result<Operation<'_>, ParseError>)) {
    let bytes = message(opcode, 5, arguments);
    check(Request::from_message(&bytes).and_then(|request| Operation::parse(&request)));
}

fn expect(opcode: u32, arguments: &[u8], expected: Operation<'_>) {
    with_parsed(opcode, arguments, |parsed| assert_eq!(parsed, Ok(expected)));
}

#[test]
fn names_are_nul_terminated() {
    expect(opcode::LOOKUP, b"a b\0", Operation::Lookup { name: b"a b" });
    expect(opcode::UNLINK, b"\xff\x01\0", Operation::Unlink { name: b"\xff\x01" });
    expect(opcode::SYMLINK, b"n\0to/where\0", Operation::Symlink { name: b"n", target: b"to/where", groups: None });
    with_parsed(opcode::LOOKUP, b"no end", |parsed| assert_eq!(parsed, Err(ParseError::NoEnd)));
    with_parsed(opcode::SYMLINK, b"n\0no end", |parsed| assert_eq!(parsed, Err(ParseError::NoEnd)));
}

#[test]
fn create_and_mknod_are_parsed() {
    let mut create = fields![0o102_u32, 0o100_644_u32, 0o22_u32, 1_u32];
    create.extend(b"f\0");
    let expected = Operation::Create {
        name: b"f",
        mode: 0o100_644,
        umask: 0o22,
        flags: 0o102,
        kill_privileges: true,
        groups: None,
    };
    expect(opcode::CREATE, &create, expected);
    let mut mknod = fields![0o20_600_u32, 0x501_u32, 0o77_u32, 0_u32];
    mknod.extend(b"dev\0");
    let expected = Operation::Mknod { name: b"dev", mode: 0o20_600, rdev: 0x501, umask: 0o77, groups: None };
    expect(opcode::MKNOD, &mknod, expected);
}

#[test]
fn setattr_reads_only_the_fields_marked_valid() {
    let set = |valid: u32| {
        fields![
            valid, 0_u32, 11_u64, 12_u64, 13_u64, -14_i64, 15_u64, 16_u64, 17_u32, 18_u32, 19_u32, 0o600_u32, 0_u32,
            1_u32, 2_u32, 0_u32
        ]
    };
    expect(opcode::SETATTR, &set(0), Operation::Setattr(SetAttr::default()));
    let all = fattr::MODE | fattr::UID | fattr::GID | fattr::SIZE | fattr::ATIME | fattr::FH | fattr::KILL_SUIDGID;
    let expected = SetAttr {
        mode: Some(0o600),
        uid: Some(1),
        gid: Some(2),
        size: Some(12),
        atime: Some(SetTime::At(Time { sec: -14, nsec: 17 })),
        mtime: None,
        handle: Some(11),
        kill_privileges: true,
    };
    expect(opcode::SETATTR, &set(all), Operation::Setattr(expected));
    let now = SetAttr { mtime: Some(SetTime::Now), ..SetAttr::default() };
    expect(opcode::SETATTR, &set(fattr::MTIME | fattr::MTIME_NOW), Operation::Setattr(now));
}

#[test]
fn size_fields_must_match_the_payload() {
    let opened_with = |size: u32, flags: u32, open: u32| {
        let mut bytes = fields![7_u64, 4096_u64, size, flags, 0_u64, open, 0_u32];
        bytes.extend(b"data");
        bytes
    };
    let write = |size, flags| opened_with(size, flags, 0);
    let expected =
        |append, kill_privileges| Operation::Write { handle: 7, offset: 4096, data: b"data", append, kill_privileges };
    expect(opcode::WRITE, &write(4, abi::WRITE_KILL_SUIDGID), expected(false, true));
    expect(opcode::WRITE, &opened_with(4, 0, abi::O_APPEND | 1), expected(true, false));
    expect(opcode::WRITE, &opened_with(4, abi::WRITE_CACHE, abi::O_APPEND), expected(false, false));
    for size in [0, 3, 5, u32::MAX] {
        with_parsed(opcode::WRITE, &write(size, 0), |parsed| assert_eq!(parsed, Err(ParseError::Length)));
    }
    let setxattr = |size: u32| {
        let mut bytes = fields![size, 1_u32, 1_u32, 0_u32];
        bytes.extend(b"user.a\0value");
        bytes
    };
    let expected = XattrSet { name: b"user.a", value: b"value", flags: 1, kill_setgid: true };
    expect(opcode::SETXATTR, &setxattr(5), Operation::Setxattr(expected));
    with_parsed(opcode::SETXATTR, &setxattr(6), |parsed| assert_eq!(parsed, Err(ParseError::Length)));
}

#[test]
fn setxattr_without_the_extension_has_shorter_arguments() {
    let arguments = [&fields![5_u32, 1_u32][..], b"user.a\0value"].concat();
    let bytes = message(opcode::SETXATTR, 5, &arguments);
    let parsed = Request::from_older_message(&bytes).and_then(|request| Operation::parse(&request));
    let expected = XattrSet { name: b"user.a", value: b"value", flags: 1, kill_setgid: false };
    assert_eq!(parsed, Ok(Operation::Setxattr(expected)));
    let bytes = message(opcode::LOOKUP, 5, b"name\0");
    let parsed = Request::from_older_message(&bytes).and_then(|request| Operation::parse(&request));
    assert_eq!(parsed, Ok(Operation::Lookup { name: b"name" }));
}

#[test]
fn locks_distinguish_flock_from_fcntl() {
    let lock = |flags: u32| fields![1_u64, 2_u64, 3_u64, 4_u64, 1_u32, 77_u32, flags, 0_u32];
    let expected =
        |flock| LockRequest { handle: 1, owner: 2, lock: FileLock { start: 3, end: 4, kind: 1, pid: 77 }, flock };
    expect(opcode::SETLK, &lock(0), Operation::Setlk { request: expected(false), wait: false });
    expect(opcode::SETLKW, &lock(1), Operation::Setlk { request: expected(true), wait: true });
}

#[test]
fn other_operations_are_parsed() {
    let rename = [&fields![9_u64, 2_u32, 0_u32][..], b"a\0b\0"].concat();
    expect(opcode::RENAME2, &rename, Operation::Rename { name: b"a", new_parent: 9, new_name: b"b", flags: 2 });
    expect(opcode::GETATTR, &fields![1_u32, 0_u32, 8_u64], Operation::Getattr { handle: Some(8) });
    expect(
        opcode::STATX,
        &fields![0_u32, 0_u32, 8_u64, 0_u32, 0x800_u32],
        Operation::Statx { handle: None, mask: 0x800 },
    );
    expect(opcode::FSYNC, &fields![8_u64, 1_u32, 0_u32], Operation::Fsync { handle: 8, data_only: true });
    let copy = fields![1_u64, 2_u64, 3_u64, 4_u64, 5_u64, 6_u64, 0_u64];
    let expected = CopyRange {
        handle_in: 1,
        offset_in: 2,
        node_out: 3,
        handle_out: 4,
        offset_out: 5,
        len: 6,
        flags: 0,
        wide: true,
    };
    expect(opcode::COPY_FILE_RANGE_64, &copy, Operation::CopyFileRange(expected));
    expect(
        opcode::IOCTL,
        &fields![1_u64, 0_u32, 0x5401_u32, 0_u64, 0_u32, 0_u32],
        Operation::Ioctl { command: 0x5401 },
    );
    expect(48, b"whatever", Operation::Unknown);
    let bulk = message(opcode::READ, 5, &fields![1_u64, 2_u64, 3_u32, 0_u32, 0_u64, 0_u32, 0_u32]);
    let bulk = Bulk::parse(&Request::from_message(&bulk).unwrap()).unwrap();
    assert_eq!(bulk, Some(Bulk::Read { handle: 1, offset: 2, size: 3 }));
}

/// The parser may reject a truncated request, but must not panic.
#[test]
fn truncated_requests_never_panic() {
    for opcode in 0..60 {
        let whole = message(opcode, 5, &[1; 120]);
        for len in 0..=whole.len() {
            let mut cut = whole[..len].to_vec();
            if let Some(field) = cut.get_mut(..4) {
                field.copy_from_slice(&(len as u32).to_ne_bytes());
            }
            let _ = Request::from_message(&cut).and_then(|request| {
                Bulk::parse(&request)?;
                Operation::parse(&request).map(drop)
            });
        }
    }
}
