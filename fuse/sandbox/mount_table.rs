//! Finds every place at which a file or a type of file system is mounted.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, Statx, StatxFlags};

/// One line of /proc/self/mountinfo.
#[derive(Debug, PartialEq)]
struct Mount {
    id: u64,
    device: Vec<u8>,
    /// The directory of the file system that is mounted.
    root: PathBuf,
    target: PathBuf,
    fs_type: Vec<u8>,
}

/// The mounts of this process's namespace.
pub struct MountTable(Vec<Mount>);

impl MountTable {
    pub fn read() -> io::Result<MountTable> {
        let text = std::fs::read("/proc/self/mountinfo")?;
        let mounts = text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).map(parse);
        mounts.collect::<Option<_>>().map(MountTable).ok_or_else(|| io::Error::other("a line is malformed"))
    }

    /// The mount points of a type of file system.
    pub fn of_type(&self, fs_type: &str) -> impl Iterator<Item = PathBuf> {
        self.0.iter().filter(move |mount| mount.fs_type == fs_type.as_bytes()).map(|mount| mount.target.clone())
    }

    /// The mount points at and beneath `dir`.
    pub fn beneath(&self, dir: &Path) -> impl Iterator<Item = &Path> {
        self.0.iter().map(|mount| mount.target.as_path()).filter(move |target| target.starts_with(dir))
    }

    /// The other paths at which the canonical `path`, or a part of it, appears.
    pub fn aliases(&self, path: &Path) -> Vec<PathBuf> {
        let mount_id = |path: &Path| stat(path).ok().map(|stat| stat.stx_mnt_id);
        let Some(own) = mount_id(path).and_then(|id| self.0.iter().find(|mount| mount.id == id)) else {
            return Vec::new();
        };
        let in_file_system = own.root.join(path.strip_prefix(&own.target).unwrap_or(path));
        let alias_in = |other: &Mount| {
            let alias: PathBuf = match in_file_system.strip_prefix(&other.root) {
                Ok(rest) => other.target.components().chain(rest.components()).collect(),
                Err(_) if other.root.starts_with(&in_file_system) => other.target.clone(),
                Err(_) => return None,
            };
            // Another mount may cover it.
            (mount_id(&alias) == Some(other.id)).then_some(alias)
        };
        self.0.iter().filter(|other| other.device == own.device && other.id != own.id).filter_map(alias_in).collect()
    }
}

/// Examines `path` without asking its file system, whose server may be dead or another user's.
fn stat(path: &Path) -> rustix::io::Result<Statx> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::STATX_DONT_SYNC;
    rustix::fs::statx(CWD, path, flags, StatxFlags::empty())
}

/// The type of `path`. The root of another user's FUSE mount tells none, and counts as a directory.
pub fn file_type(path: &Path) -> rustix::io::Result<FileType> {
    match FileType::from_raw_mode(stat(path)?.stx_mode.into()) {
        FileType::Unknown => Ok(FileType::Directory),
        known => Ok(known),
    }
}

fn parse(line: &[u8]) -> Option<Mount> {
    let mut fields = line.split(|byte| *byte == b' ');
    Some(Mount {
        id: str::from_utf8(fields.next()?).ok()?.parse().ok()?,
        device: fields.nth(1)?.to_vec(),
        root: unescape(fields.next()?)?,
        target: unescape(fields.next()?)?,
        fs_type: fields.skip_while(|field| *field != b"-").nth(1)?.to_vec(),
    })
}

/// Decodes a path in which every backslash starts three octal digits.
fn unescape(field: &[u8]) -> Option<PathBuf> {
    let mut parts = field.split(|byte| *byte == b'\\');
    let mut bytes = parts.next()?.to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(3)?;
        bytes.push(u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok()?);
        bytes.extend(rest);
    }
    Some(OsString::from_vec(bytes).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_with_tags_and_escapes_parses() {
        let mount = parse(br"40 22 0:35 /sub /mnt/a\040b\134c ro shared:1 master:2 - fuse.x source rw").unwrap();
        let (root, target) = ("/sub".into(), r"/mnt/a b\c".into());
        assert_eq!(mount, Mount { id: 40, device: b"0:35".to_vec(), root, target, fs_type: b"fuse.x".to_vec() });
        assert_eq!(parse(b"40 22 0:35 / /mnt rw"), None);
    }
}
