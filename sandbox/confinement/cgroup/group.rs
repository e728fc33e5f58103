//! Creates and removes the directory of a cgroup, and reads and writes its files.

use std::fmt::Display;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::sys::signal::kill;
use nix::unistd::Pid;

const PREFIX: &str = "nexus-run-";

/// A cgroup that is removed on drop, if it is empty.
pub(super) struct Group {
    pub dir: PathBuf,
}

impl Group {
    /// Creates the cgroup for `init`, and removes those that killed supervisors left in `parent`.
    pub(super) fn create(parent: &Path, init: Pid) -> io::Result<Group> {
        remove_stale(parent);
        let dir = parent.join(name(init));
        // An earlier run may have had the same process ids.
        let _ = fs::remove_dir(&dir);
        create_dir(&dir)?;
        Ok(Group { dir })
    }

    pub(super) fn set(&self, file: &str, value: impl Display) -> io::Result<()> {
        write(&self.dir.join(file), value)
    }

    pub(super) fn has(&self, file: &str) -> bool {
        self.dir.join(file).exists()
    }

    pub(super) fn counter(&self, file: &str, key: &'static str) -> Counter {
        Counter { file: self.dir.join(file), key }
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.dir);
    }
}

/// One line of a file whose lines are a key and a number.
pub(super) struct Counter {
    file: PathBuf,
    key: &'static str,
}

impl Counter {
    pub(super) fn is_positive(&self) -> bool {
        let text = read(&self.file).unwrap_or_default();
        text.lines().filter_map(|line| line.split_once(' ')).any(|(key, count)| key == self.key && count != "0")
    }
}

/// The name of a sandbox's cgroup, which includes the id of this process.
pub(super) fn name(init: Pid) -> String {
    format!("{PREFIX}{}-{init}", Pid::this())
}

/// Linux refuses to remove a cgroup that has processes, so this cannot lift a limit.
fn remove_stale(parent: &Path) {
    let supervisor = |name: &str| name.strip_prefix(PREFIX)?.split_once('-')?.0.parse().ok().map(Pid::from_raw);
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        if entry.file_name().to_str().and_then(supervisor).is_some_and(|pid| kill(pid, None) == Err(Errno::ESRCH)) {
            let _ = fs::remove_dir(entry.path());
        }
    }
}

pub(super) fn create_dir(dir: &Path) -> io::Result<()> {
    fs::create_dir(dir).map_err(|error| failure("create", dir, &error))
}

pub(super) fn read(file: &Path) -> io::Result<String> {
    let bytes = fs::read(file).map_err(|error| failure("read", file, &error))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns `None` if the file is missing, or says that there is no limit.
pub(super) fn read_number(file: &Path) -> Option<u64> {
    read(file).ok()?.trim().parse().ok()
}

/// Never creates the file: a missing one means that the limit would not be in force.
pub(super) fn write(file: &Path, value: impl Display) -> io::Result<()> {
    let text = value.to_string();
    let opened = fs::File::options().write(true).truncate(true).open(file);
    let written = opened.and_then(|mut opened| opened.write_all(text.as_bytes()));
    written.map_err(|error| failure(&format!("write {text} to"), file, &error))
}

fn failure(action: &str, path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("failed to {action} {}: {error}", path.display()))
}
