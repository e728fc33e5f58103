//! The program that copies a file into or out of a detached sandbox, and reports a failure as an errno.
//!
//! `nexus-transfer read PATH` prints a file. `nexus-transfer write PATH` stores its input, and creates the directories
//! above it. After a failure, the exit status is 1 and standard error has a line such as `{"errno":2}`.
//!
//! It is the caller's own executable under another name, so a sandbox needs no other tool, and it runs like any other
//! command, under the same rules. Init does not do this itself, because a symbolic link into `/proc/self` would then
//! lead to the caller's environment. Nor is it started as `/proc/self/exe`, which would show the other commands the
//! executable on a writable mount.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, BufReader, Read, Write};
use std::path::Path;
use std::process::ExitCode;

use rustix::io::Errno;

/// The file name in `argv[0]` under which a program has to call [`main`].
pub const PROCESS_NAME: &str = "nexus-transfer";
/// Where the sandbox has the program. Its commands cannot change `/dev`.
pub(crate) const PATH: &str = "/dev/nexus-transfer";
const BUFFER_BYTES: usize = 128 << 10;

/// Runs as the program. `arguments` are those after its name.
pub fn main(arguments: &[OsString]) -> ExitCode {
    let result = match arguments {
        [verb, path] if verb == "read" => read(Path::new(path), &mut io::stdout()),
        [verb, path] if verb == "write" => write(Path::new(path), &mut io::stdin()),
        _ => Err(Errno::INVAL.into()),
    };
    let Err(error) = result else { return ExitCode::SUCCESS };
    let errno = error.raw_os_error().unwrap_or(libc::EIO);
    let _ = writeln!(io::stderr(), "{}", serde_json::json!({ "errno": errno }));
    ExitCode::FAILURE
}

fn read(path: &Path, output: &mut dyn Write) -> io::Result<()> {
    refuse_special(path)?;
    let mut file = File::open(path)?;
    copy(&mut file, output)
}

fn write(path: &Path, input: &mut dyn Read) -> io::Result<()> {
    refuse_special(path)?;
    // If the parent is a file, creating it would report EEXIST instead of ENOTDIR.
    if let Some(parent) = path.parent()
        && !parent.exists()
    {
        fs::create_dir_all(parent)?;
    }
    let mut file = File::create(path)?;
    copy(input, &mut file)?;
    // An attached bucket or a server reports a failed write only here, and dropping the file would ignore that.
    nix::unistd::close(file).map_err(io::Error::from)
}

/// A named pipe or a device might never end. Any other problem shows when the file is opened.
fn refuse_special(path: &Path) -> io::Result<()> {
    if fs::metadata(path).is_ok_and(|found| !found.is_file() && !found.is_dir()) {
        return Err(Errno::INVAL.into());
    }
    Ok(())
}

fn copy(from: &mut dyn Read, to: &mut dyn Write) -> io::Result<()> {
    io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, from), to)?;
    to.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_creates_directories_and_replaces_content() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new/dir/file");
        for content in [vec![0xff_u8; 2 * BUFFER_BYTES + 1], b"short".to_vec(), Vec::new()] {
            write(&path, &mut content.as_slice()).unwrap();
            let mut found: Vec<u8> = Vec::new();
            read(&path, &mut found).unwrap();
            assert_eq!(found, content);
        }
    }

    #[test]
    fn a_failure_has_its_errno() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("file"), "").unwrap();
        for (link, target) in [("loop", "loop"), ("dangling", "missing/file"), ("device", "/dev/null")] {
            std::os::unix::fs::symlink(target, dir.path().join(link)).unwrap();
        }
        for (name, errno) in [
            (".", libc::EISDIR),
            ("file/x", libc::ENOTDIR),
            ("file/x/y", libc::ENOTDIR),
            ("loop", libc::ELOOP),
            ("dangling", libc::ENOENT),
            ("device", libc::EINVAL),
        ] {
            let path = dir.path().join(name);
            assert_eq!(read(&path, &mut io::sink()).unwrap_err().raw_os_error(), Some(errno), "{name}");
            assert_eq!(write(&path, &mut io::empty()).unwrap_err().raw_os_error(), Some(errno), "{name}");
        }
    }
}
