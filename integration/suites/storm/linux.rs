//! Linux facilities that the storm uses: aborting a FUSE connection, thread stacks and dmesg.

use std::fs;
use std::path::{Path, PathBuf};

use rustix::mount::{MountFlags, UnmountFlags};

use nexus_harness::failure::{Check, During, Stop};
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;

/// A private mount of fusectl, the control files of all FUSE connections.
pub struct Connections(PathBuf);

impl Connections {
    /// Mounts fusectl in `scratch`.
    pub fn new(scratch: &Scratch) -> Check<Connections> {
        let dir = scratch.subdir("connections")?;
        match rustix::mount::mount("fusectl", &dir, "fusectl", MountFlags::empty(), None) {
            Ok(()) => Ok(Connections(dir)),
            Err(error) => Err(Stop::Skipped(format!("cannot mount fusectl: {error}"))),
        }
    }

    /// The connection of the mount with this device number.
    pub fn of(&self, device: u64) -> Connection {
        Connection(self.0.join(rustix::fs::minor(device).to_string()))
    }
}

impl Drop for Connections {
    fn drop(&mut self) {
        if let Err(error) = rustix::mount::unmount(&self.0, UnmountFlags::DETACH) {
            eprintln!("cannot unmount {}: {error}", self.0.display());
        }
    }
}

/// The control files of one FUSE connection.
#[derive(Clone)]
pub struct Connection(PathBuf);

impl Connection {
    /// Fails all its requests.
    pub fn abort(&self) -> Check {
        let path = self.0.join("abort");
        fs::write(&path, "1").during(format!("cannot abort by {}", path.display()))
    }
}

/// Describes the state and in-kernel stack of each thread of a process.
pub fn describe_threads(pid: u32) -> String {
    let tasks: Vec<PathBuf> = fs::read_dir(format!("/proc/{pid}/task"))
        .map(|tasks| tasks.flatten().map(|task| task.path()).collect())
        .unwrap_or_default();
    let describe = |task: &PathBuf| {
        let stat = fs::read_to_string(task.join("stat")).unwrap_or_default();
        let state = stat.rsplit(')').next().and_then(|rest| rest.trim().chars().next()).unwrap_or('?');
        let name = fs::read_to_string(task.join("comm")).unwrap_or_default();
        let stack = fs::read_to_string(task.join("stack")).unwrap_or_default();
        let calls: Vec<&str> =
            stack.lines().filter_map(|line| line.split(' ').nth(1)?.split('+').next()).take(6).collect();
        format!("{} {state} in {}", name.trim(), calls.join(" < "))
    };
    format!("process {pid}: {}", tasks.iter().map(describe).collect::<Vec<_>>().join(", "))
}

/// A position in dmesg.
pub struct Dmesg(Option<String>);

impl Dmesg {
    /// Marks the current end of dmesg.
    pub fn from_now() -> Dmesg {
        Dmesg(read_messages().map(|text| text.lines().last().unwrap_or_default().to_owned()))
    }

    /// Returns the warnings and oopses logged since the mark, or `None` if dmesg is not readable.
    pub fn alarming(&self) -> Option<Vec<String>> {
        let (start, text) = (self.0.as_ref()?, read_messages()?);
        let new: Vec<&str> = match text.lines().position(|line| line == start) {
            Some(at) => text.lines().skip(at + 1).collect(),
            None => text.lines().collect(),
        };
        Some(new.iter().enumerate().filter(|(_, line)| is_alarm(line)).flat_map(|(at, _)| around(&new, at)).collect())
    }
}

fn is_alarm(line: &str) -> bool {
    ["WARNING:", "BUG:", "Oops", "blocked for more than", "refcount_t", "general protection", "lockdep"]
        .iter()
        .any(|word| line.contains(word))
}

/// The line at `at` and the stack trace after it.
fn around(lines: &[&str], at: usize) -> Vec<String> {
    lines.iter().skip(at).take(24).map(|line| (*line).to_owned()).collect()
}

fn read_messages() -> Option<String> {
    Path::new("/dev/kmsg").exists().then(|| Tool::new("dmesg").ok().ok()).flatten()
}
