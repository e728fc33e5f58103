//! Reads a skill's folder, with the rights of the caller.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nexus_errors::{CodedError, CodedResult, Context, ErrorCode, OrCode, error};
use nexus_kernel::util::text::printable;
use nexus_services::api::Bundle;
use nexus_services::api::skills::{MAX_BYTES, MAX_DEPTH, MAX_FILES, SkillInfo, check_files};
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, openat, statat};
use serde::Serialize;

/// How a skill's folder compares with the version that was added last.
#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Folder {
    Unchanged,
    Changed,
    /// It may be on another machine.
    Missing,
}

impl Folder {
    pub(super) fn of(skill: &SkillInfo) -> Option<Folder> {
        let dir = &skill.folder.as_ref()?.0;
        let version = skill.newest()?;
        Some(match read(dir) {
            Ok(files) if files.digest().is_ok_and(|digest| digest == version.digest) => Folder::Unchanged,
            _ if std::fs::read_dir(dir).is_err() => Folder::Missing,
            _ => Folder::Changed,
        })
    }
}

/// The absolute path of a folder, which can also be given by its SKILL.md. A symbolic link keeps its own name.
pub(super) fn locate(typed: &Path) -> CodedResult<PathBuf> {
    let failed = |error: std::io::Error| CodedError::from(error).context(format!("cannot read {}", printable(typed)));
    let mut dir = std::path::absolute(typed).map_err(failed)?;
    if !dir.metadata().map_err(failed)?.is_dir() {
        if !dir.file_name().is_some_and(|name| name.eq_ignore_ascii_case("SKILL.md")) {
            return Err(error!(InvalidInput, "{} is neither a folder nor a SKILL.md", printable(typed)));
        }
        dir.pop();
    }
    if dir.file_name().is_some() { Ok(dir) } else { dir.canonicalize().map_err(failed) }
}

/// Reads and checks a folder.
pub(super) fn read(dir: &Path) -> CodedResult<Bundle> {
    let mut walk = Walk { at: PathBuf::new(), files: Bundle::default(), entries: 0, bytes: 0 };
    let top = rustix::fs::open(dir, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
    let walked = top.map_err(io::Error::from).and_then(|top| walk.directory(&top.into()));
    walked.with_context(|| format!("cannot read {}", printable(&dir.join(&walk.at))))?;
    check_files(dir, &walk.files).map(|_| walk.files).or_code(ErrorCode::InvalidInput)
}

struct Walk {
    /// The path of the entry that is being read.
    at: PathBuf,
    files: Bundle,
    entries: usize,
    bytes: usize,
}

impl Walk {
    /// It goes by descriptors, so that a symbolic link that appears meanwhile cannot lead it to other files.
    fn directory(&mut self, dir: &File) -> io::Result<()> {
        let too_large = || {
            io::Error::from(error!(
                LimitExceeded,
                "a skill has at most {MAX_FILES} files, 8 MiB and {MAX_DEPTH} levels"
            ))
        };
        for entry in Dir::read_from(dir)? {
            let entry = entry?;
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if matches!(name.as_bytes(), b"." | b".." | b".git") {
                continue;
            }
            self.at.push(name);
            self.entries += 1;
            if self.entries > MAX_FILES * MAX_DEPTH || self.at.iter().count() > MAX_DEPTH {
                return Err(too_large());
            }
            let mode = statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?.st_mode;
            let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
            let open = || openat(dir, name, flags, Mode::empty()).map(File::from);
            match FileType::from_raw_mode(mode) {
                FileType::Directory => self.directory(&open()?)?,
                FileType::RegularFile => {
                    let mut content = Vec::new();
                    self.bytes += open()?.take(MAX_BYTES as u64 + 1).read_to_end(&mut content)?;
                    self.files.add(&self.at, mode & 0o111 != 0, content);
                }
                _ => {
                    return Err(io::Error::from(error!(
                        InvalidInput,
                        "a skill cannot have symbolic links or special files"
                    )));
                }
            }
            if self.bytes > MAX_BYTES || self.files.0.len() > MAX_FILES {
                return Err(too_large());
            }
            self.at.pop();
        }
        Ok(())
    }
}
