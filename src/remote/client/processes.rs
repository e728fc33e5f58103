//! [`Processes`]: tells whether a file is being closed because a signal has killed its program.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;

use rustix::fs::{Mode, OFlags, ResolveFlags};

/// The index of `exit_code` among the fields of /proc/PID/stat that follow the program's name.
const EXIT_CODE_FIELD: usize = 49;

/// The /proc of a mount's callers.
pub(crate) struct Processes {
    dir: OwnedFd,
    /// Most closes come from the same thread as the last, and then cost one read.
    last: Option<Thread>,
}

struct Thread {
    id: u32,
    statm: File,
}

impl Thread {
    /// A thread that exits gives up its memory before it closes its files.
    fn is_exiting(&self) -> Option<bool> {
        let mut start = [0; 2];
        self.statm.read_exact_at(&mut start, 0).ok()?;
        Some(start == *b"0 ")
    }
}

impl Processes {
    pub(super) fn new(dir: OwnedFd) -> Processes {
        Processes { dir, last: None }
    }

    pub(super) fn was_killed(&mut self, thread: u32) -> bool {
        // Reading `stat` waits for an exec, which may be what closes the file, so `statm` comes first.
        if self.is_exiting(thread) != Some(true) {
            return false;
        }
        let Some(status) = self.wait_status(thread) else { return false };
        if libc::WIFSIGNALED(status) {
            // SIGPIPE is how the first part of a pipeline usually ends.
            return libc::WTERMSIG(status) != libc::SIGPIPE;
        }
        // The JVM and many entry points of containers catch the signal, and report it as a shell does.
        matches!(libc::WEXITSTATUS(status) - 128, libc::SIGINT | libc::SIGKILL | libc::SIGTERM)
    }

    fn is_exiting(&mut self, id: u32) -> Option<bool> {
        if let Some(known) = self.last.as_ref().filter(|last| last.id == id).and_then(Thread::is_exiting) {
            return Some(known);
        }
        let statm = self.open(id, "statm")?;
        self.last.insert(Thread { id, statm }).is_exiting()
    }

    fn wait_status(&self, thread: u32) -> Option<i32> {
        let mut stat = [0; 2048];
        let length = self.open(thread, "stat")?.read_at(&mut stat, 0).ok()?;
        let stat = String::from_utf8_lossy(stat.get(..length)?);
        stat.rsplit(')').next()?.split_whitespace().nth(EXIT_CODE_FIELD)?.parse().ok()
    }

    fn open(&self, thread: u32, name: &str) -> Option<File> {
        let confined = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        rustix::fs::openat2(&self.dir, format!("{thread}/{name}"), flags, Mode::empty(), confined).ok().map(File::from)
    }
}
