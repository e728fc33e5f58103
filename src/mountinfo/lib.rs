//! Reads the Linux mount table, as proc_pid_mountinfo(5) describes it.
//!
//! The sandbox and the server share this crate. It knows nothing of Nexus, and is not part of the public API.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::{fs, io};

/// One line of the mount table, with its escapes decoded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mount {
    /// The mount id, which is unique across namespaces.
    pub id: u64,
    /// The major and minor device number of the file system.
    pub device: (u32, u32),
    /// The directory of the file system that is mounted.
    pub root: PathBuf,
    /// Where it is mounted.
    pub target: PathBuf,
    /// The options of this mount.
    pub options: String,
    /// The type of the file system, with its subtype.
    pub fs_type: String,
    /// What is mounted.
    pub source: String,
    /// The options of the file system.
    pub super_options: String,
}

/// The mount table of a process.
#[derive(Debug, Default)]
pub struct MountInfo {
    /// The mounts, oldest first.
    pub mounts: Vec<Mount>,
    /// How many lines could not be parsed, and so are missing from `mounts`.
    pub malformed_lines: usize,
}

impl MountInfo {
    /// Reads the table of this process.
    pub fn read() -> io::Result<MountInfo> {
        Ok(MountInfo::parse(&fs::read("/proc/self/mountinfo")?))
    }

    /// Reads the table of the process `pid`.
    pub fn of_process(pid: u32) -> io::Result<MountInfo> {
        Ok(MountInfo::parse(&fs::read(format!("/proc/{pid}/mountinfo"))?))
    }

    /// Parses the content of a mountinfo file.
    pub fn parse(content: &[u8]) -> MountInfo {
        let mut table = MountInfo::default();
        for line in content.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
            match parse_line(line) {
                Some(mount) => table.mounts.push(mount),
                None => table.malformed_lines += 1,
            }
        }
        table
    }
}

/// Parses six fields, any number of tags, a dash, and three more fields:
/// `36 35 98:0 /root /mnt rw,noatime master:1 - ext3 /dev/sda rw,errors=continue`.
fn parse_line(line: &[u8]) -> Option<Mount> {
    let mut fields = line.split(|byte| *byte == b' ');
    let id = text(fields.next()?).parse().ok()?;
    let device = text(fields.nth(1)?);
    let (major, minor) = device.split_once(':')?;
    let root = path(fields.next()?);
    let target = path(fields.next()?);
    let options = text(fields.next()?);
    fields.find(|field| *field == b"-")?;
    Some(Mount {
        id,
        device: (major.parse().ok()?, minor.parse().ok()?),
        root,
        target,
        options,
        fs_type: text(fields.next()?),
        source: text(fields.next()?),
        super_options: fields.next().map(text).unwrap_or_default(),
    })
}

fn path(field: &[u8]) -> PathBuf {
    OsString::from_vec(unescape(field)).into()
}

fn text(field: &[u8]) -> String {
    String::from_utf8_lossy(&unescape(field)).into_owned()
}

/// Decodes the `\ooo` escapes that Linux uses for spaces, newlines and backslashes.
fn unescape(field: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(field.len());
    let mut rest = field;
    while let Some((&byte, tail)) = rest.split_first() {
        match (byte, tail) {
            (b'\\', [a @ b'0'..=b'3', b @ b'0'..=b'7', c @ b'0'..=b'7', after @ ..]) => {
                out.push(((a - b'0') << 6) | ((b - b'0') << 3) | (c - b'0'));
                rest = after;
            }
            _ => {
                out.push(byte);
                rest = tail;
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_with_tags_and_escapes_parses() {
        let line = br"40 22 0:35 /sub /mnt/a\040b\134c ro shared:1 master:2 - fuse.x my\040source rw,sync";
        let expected = Mount {
            id: 40,
            device: (0, 35),
            root: "/sub".into(),
            target: r"/mnt/a b\c".into(),
            options: "ro".into(),
            fs_type: "fuse.x".into(),
            source: "my source".into(),
            super_options: "rw,sync".into(),
        };
        assert_eq!(parse_line(line), Some(expected));
    }

    #[test]
    fn a_source_may_be_empty() {
        let mount = parse_line(b"40 22 0:35 / /mnt rw - tmpfs  ro").unwrap();
        assert_eq!(mount.source, "");
        assert_eq!(mount.super_options, "ro");
    }

    #[test]
    fn malformed_lines_are_skipped_and_counted() {
        let content = b"garbage line\n\
                        40 22 0:35 / /mnt rw\n\
                        41 22 0:x / /bad rw - tmpfs tmpfs rw\n\
                        22 1 254:0 / / rw - ext4 /dev/vda rw\n";
        let table = MountInfo::parse(content);
        assert_eq!(table.mounts.len(), 1);
        assert_eq!(table.malformed_lines, 3);
    }

    #[test]
    fn names_of_any_bytes() {
        assert_eq!(unescape(b"a\\012b\\011\\377\\400\\0"), b"a\nb\t\xff\\400\\0");
        assert_eq!(unescape(b"\xc3\xa4\\"), b"\xc3\xa4\\");
    }

    #[test]
    fn every_mount_of_this_process_parses() {
        for table in [MountInfo::read().unwrap(), MountInfo::of_process(std::process::id()).unwrap()] {
            assert!(table.mounts.iter().any(|mount| mount.fs_type == "proc"));
            assert_eq!(table.malformed_lines, 0);
        }
    }
}
