//! What the cases of this suite share: a mounted volume with a small project, and checks of files.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::scratch::Scratch;
use nexus_harness::status;
use nexus_harness::tool::Tool;
use rustix::io::Errno;
use rustix::mount::UnmountFlags;
use serde_json::Value;

/// The longest that a command may take, in seconds.
const TIMEOUT_S: u64 = 120;

/// A running daemon whose volume has the directory `project`, with the files `a` and `sub/b`.
pub struct Fixture {
    // Fields are dropped in this order.
    pub mount: Mount,
    pub scratch: Scratch,
    /// The volume's mount point.
    pub root: PathBuf,
    /// The directory `project` in it.
    pub project: PathBuf,
}

impl Fixture {
    pub fn new(lab: &Lab) -> Check<Fixture> {
        Fixture::with(lab, |mount| mount)
    }

    /// A fixture whose daemon has the options and arguments that `configure` adds.
    pub fn with(lab: &Lab, configure: impl FnOnce(Mount) -> Mount) -> Check<Fixture> {
        let scratch = Scratch::new(&lab.scratch, "snapshots")?;
        let mut mount = configure(lab.mount_on(&scratch.path().join("data"), &scratch)?);
        mount.start()?;
        let (root, project) = (mount.point().to_owned(), mount.point().join("project"));
        write_files(&project, &[("a", "one\n"), ("sub/b", "two\n")])?;
        Ok(Fixture { mount, scratch, root, project })
    }

    /// The program under test, run in the volume's root, so that `project` names the project.
    pub fn command(&self, words: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Tool {
        self.mount.program().args(words).within(&self.root).timeout_s(TIMEOUT_S)
    }

    /// Runs a command whose words are separated by spaces, and returns its output.
    pub fn ok(&self, line: &str) -> Check<String> {
        self.command(line.split(' ')).ok().during(line)
    }

    /// Runs a command with `--json`.
    pub fn json(&self, line: &str) -> Check<Value> {
        status::parse(&self.ok(&format!("{line} --json"))?)
    }

    /// Checks that a command exits with 1, and that its error contains `message`.
    pub fn refuses(&self, line: &str, message: &str) -> Check {
        let ended = self.command(line.split(' ')).run()?;
        ensure!(ended.code == 1 && ended.err.contains(message), "{line}: expected {message:?}, got {ended:?}");
        Ok(())
    }

    /// A path outside the volume.
    pub fn outside(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    /// Creates a branch of `dir`, and returns its mount point, which is outside the volume.
    pub fn branch(&self, dir: &Path, name: &str) -> Check<PathBuf> {
        let point = self.outside(name);
        self.command(["branch", "create"]).arg(dir).args([name, "--at"]).arg(&point).ok()?;
        Ok(point)
    }

    /// Adds a further mount of the volume, and returns its mount point.
    pub fn add_mount(&mut self, name: &str, options: &str) -> Check<PathBuf> {
        let point = self.outside(name);
        self.mount.add(&point, options).during(format!("mounting {name}"))?;
        Ok(point)
    }

    /// Unmounts the volume and its branches, and checks the log and the volume.
    pub fn finish(mut self) -> Check {
        self.mount.stop()?;
        let left = mounts_below(self.scratch.path())?;
        ensure!(left.is_empty(), "the daemon left mounts behind: {left:?}");
        self.mount.check_log()?;
        self.mount.fsck()
    }
}

impl Drop for Fixture {
    /// Detaches what a failed case has left mounted, so that the scratch directory can be removed.
    fn drop(&mut self) {
        for point in mounts_below(self.scratch.path()).unwrap_or_default().iter().rev() {
            let _ = rustix::mount::unmount(point, UnmountFlags::DETACH);
        }
    }
}

/// The mount points below `dir`, oldest first.
pub fn mounts_below(dir: &Path) -> Check<Vec<PathBuf>> {
    let table = String::from_utf8_lossy(&fs::read("/proc/self/mounts")?).into_owned();
    let points = table.lines().filter_map(|line| line.split(' ').nth(1)).map(PathBuf::from);
    Ok(points.filter(|point| point.starts_with(dir)).collect())
}

/// Writes files below `dir`, and creates their directories.
pub fn write_files(dir: &Path, files: &[(&str, &str)]) -> Check {
    for (name, content) in files {
        let path = dir.join(name);
        fs::create_dir_all(path.parent().unwrap_or(dir))?;
        fs::write(&path, content).during(path.display())?;
    }
    Ok(())
}

pub fn has_content(path: &Path, expected: &str) -> Check {
    let content = fs::read_to_string(path).during(path.display())?;
    ensure!(content == expected, "{} holds {content:?}, not {expected:?}", path.display());
    Ok(())
}

/// Checks the listing of a directory. `expected` is sorted.
pub fn has_names(dir: &Path, expected: &[&str]) -> Check {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).during(dir.display())? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    ensure!(names == expected, "{} lists {names:?}, not {expected:?}", dir.display());
    Ok(())
}

#[track_caller]
pub fn fails_with<T: std::fmt::Debug>(errno: Errno, result: io::Result<T>) -> Check {
    let (found, caller) = (result.as_ref().err().and_then(Errno::from_io_error), std::panic::Location::caller());
    ensure!(found == Some(errno), "{caller}: expected {errno}, got {result:?}");
    Ok(())
}

/// The value of `key` in each object of a JSON array, as text.
pub fn column(list: &Value, key: &str) -> Vec<String> {
    let cells = list.as_array().into_iter().flatten().filter_map(|row| row.get(key));
    cells.map(|cell| cell.as_str().map_or_else(|| cell.to_string(), str::to_owned)).collect()
}
