//! [`Dir`]: file operations and checks by paths relative to a mount.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::tool::{Tool, wait_until};
use rustix::fs::XattrFlags;
use rustix::io::Errno;

use super::TIMEOUT;
pub use crate::snapshots::fixture::fails_with;
use crate::snapshots::fixture::{has_content, has_names, write_files};

/// The owner's mount, or a view.
pub struct Dir(pub PathBuf);

impl Dir {
    pub fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.0.join(name)
    }

    /// Creates files and their directories. Each file holds its own name.
    pub fn create(&self, names: &[&str]) -> Check {
        names.iter().try_for_each(|name| self.write(name, name))
    }

    pub fn write(&self, name: &str, content: &str) -> Check {
        write_files(&self.0, &[(name, content)])
    }

    /// Runs a bash script here.
    pub fn sh(&self, script: &str) -> Check<String> {
        Tool::shell(script).within(&self.0).timeout_s(TIMEOUT.as_secs()).ok().during(script)
    }

    pub fn open(&self, name: &str) -> io::Result<File> {
        File::open(self.path(name))
    }

    pub fn open_to_write(&self, name: &str) -> io::Result<File> {
        OpenOptions::new().read(true).write(true).open(self.path(name))
    }

    pub fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path(from), self.path(to))
    }

    pub fn link(&self, from: &str, to: &str) -> io::Result<()> {
        fs::hard_link(self.path(from), self.path(to))
    }

    pub fn has(&self, name: &str, content: &str) -> Check {
        has_content(&self.path(name), content)
    }

    /// Checks that files hold their own names, as [`Dir::create`] made them.
    pub fn shows(&self, names: &[&str]) -> Check {
        names.iter().try_for_each(|name| self.has(name, name))
    }

    /// Checks the listing of a directory. `names` are sorted.
    pub fn lists(&self, dir: &str, names: &[&str]) -> Check {
        has_names(&self.path(dir), names)
    }

    /// Checks that names do not exist for open, for stat, and in the listing of their directory if that exists.
    pub fn hides(&self, names: &[&str]) -> Check {
        for name in names {
            let path = self.path(name);
            fails_with(Errno::NOENT, File::open(&path)).during(format!("open {name}"))?;
            fails_with(Errno::NOENT, fs::symlink_metadata(&path)).during(format!("lstat {name}"))?;
            let mut entries = path.parent().and_then(|dir| fs::read_dir(dir).ok()).into_iter().flatten().flatten();
            ensure!(entries.all(|entry| entry.path() != path), "{name} is listed");
        }
        Ok(())
    }

    /// Checks that a file can be read, and that every way to change it fails with EACCES.
    pub fn protects_file(&self, name: &str) -> Check {
        let path = self.path(name);
        let before = fs::read(&path).during(name)?;
        let truncating = rustix::fs::OFlags::TRUNC.bits().cast_signed();
        let mut truncate = OpenOptions::new();
        std::os::unix::fs::OpenOptionsExt::custom_flags(truncate.read(true), truncating);
        all_denied(
            name,
            [
                ("open to write", self.open_to_write(name).map(drop)),
                ("open with O_TRUNC", truncate.open(&path).map(drop)),
                ("chmod", fs::set_permissions(&path, PermissionsExt::from_mode(0o600))),
                ("futimens", File::open(&path)?.set_modified(std::time::UNIX_EPOCH)),
                ("setxattr", rustix::fs::setxattr(&path, "user.a", b"", XattrFlags::empty()).map_err(Into::into)),
                ("unlink", fs::remove_file(&path)),
            ],
        )?;
        ensure!(fs::read(&path)? == before, "{name} has changed");
        Ok(())
    }

    /// Checks that changing a directory, or adding to it, fails with EACCES.
    pub fn protects_dir(&self, name: &str) -> Check {
        let (dir, new) = (self.path(name), self.path(name).join("new"));
        all_denied(
            name,
            [
                ("create", File::create(&new).map(drop)),
                ("mkdir", fs::create_dir(&new)),
                ("symlink", symlink("target", &new)),
                ("chmod", fs::set_permissions(&dir, PermissionsExt::from_mode(0o700))),
            ],
        )
    }

    /// Waits until opening a file fails with `errno`.
    pub fn await_error(&self, name: &str, errno: Errno) -> Check {
        let what = format!("opening {name} fails with {errno}");
        wait_until(&what, TIMEOUT, || {
            Ok(self.open(name).is_err_and(|error| Errno::from_io_error(&error) == Some(errno)))
        })
    }

    /// Waits until a file can be opened.
    pub fn await_file(&self, name: &str) -> Check {
        wait_until(&format!("{name} can be opened"), TIMEOUT, || Ok(self.open(name).is_ok()))
    }
}

fn all_denied<const N: usize>(name: &str, results: [(&str, io::Result<()>); N]) -> Check {
    results
        .into_iter()
        .try_for_each(|(call, result)| fails_with(Errno::ACCESS, result).during(format!("{call} {name:?}")))
}
