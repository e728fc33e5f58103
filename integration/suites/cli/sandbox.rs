//! A temporary directory for one test. Its mounts, daemons and files are removed however the test ends.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use nexus_harness::janitor::Janitor;
use nexus_harness::mount::is_all;
use nexus_harness::tool::wait_until;
use rustix::mount::UnmountFlags;
use rustix::process::{Pid, Signal};

/// The program under test.
pub const PROGRAM: &str = env!("CARGO_BIN_EXE_nexus-fuse");

/// The longest that anything is waited for.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// A temporary directory that cleans up its mounts and daemons on drop.
pub struct Sandbox {
    dir: Janitor,
}

/// The exit status and output of a command.
#[derive(Debug)]
pub struct Ended {
    /// Exit status; -1 if a signal ended it.
    pub status: i32,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

impl Sandbox {
    /// Creates a sandbox. Panics unless the user is root.
    pub fn new() -> Sandbox {
        assert!(rustix::process::geteuid().is_root(), "these tests mount, which needs root");
        Sandbox { dir: Janitor::temporary().unwrap() }
    }

    /// The sandbox's directory.
    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// A path in the sandbox.
    pub fn at(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// A command that inherits none of the user's Nexus settings.
    pub fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new(program);
        for name in
            ["DATA", "METASTORE", "OBJECT_STORE", "MEMORY", "CACHE", "LOG", "OPTIONS", "RECORD_STORE", "CACHE_STORE"]
        {
            command.env_remove(format!("NEXUS_{name}"));
        }
        for name in ["TOKEN", "TOKEN_FILE", "SOCKET", "SHARED_SOCKET"] {
            command.env_remove(format!("NEXUS_{name}"));
        }
        command.env("HOME", self.path()).stdin(Stdio::null()).current_dir(self.path());
        command
    }

    /// Runs the program, with the sandbox as its working directory.
    pub fn run(&self, words: &[&str]) -> Ended {
        let mut command = self.command(PROGRAM);
        command.args(words);
        Ended::of(command.output().unwrap())
    }

    /// Runs the program, which must succeed, and returns its standard output.
    pub fn ok(&self, words: &[&str]) -> String {
        let ended = self.run(words);
        assert_eq!(ended.status, 0, "{words:?}: {ended:?}");
        ended.out
    }

    /// Runs a shell script, with `$PROGRAM` and `$BOX` set.
    pub fn script(&self, text: &str) -> Ended {
        let mut command = self.command("sh");
        command.args(["-euc", text]).env("PROGRAM", PROGRAM).env("BOX", self.path());
        Ended::of(command.output().unwrap())
    }

    /// Starts the program without waiting for it.
    pub fn start(&self, words: &[&str]) -> Child {
        self.command(PROGRAM).args(words).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    }

    /// Whether a Nexus volume is mounted at `name`.
    pub fn is_mounted(&self, name: &str) -> bool {
        let target = self.at(name);
        mounts().iter().any(|(at, kind, _)| *at == target && kind == "fuse.nexus")
    }

    /// The daemon that has the data directory `name` open.
    pub fn pid(&self, name: &str) -> Option<Pid> {
        daemon_of(&self.at(name))
    }

    /// Kills the daemon of the data directory `name` with SIGKILL.
    pub fn crash(&self, name: &str) {
        let pid = self.pid(name).expect("a daemon to kill");
        rustix::process::kill_process(pid, Signal::KILL).unwrap();
        wait_until("the daemon exits", TIMEOUT, || Ok(!is_alive(pid))).unwrap();
    }
}

impl Ended {
    pub fn of(output: Output) -> Ended {
        Ended {
            status: output.status.code().unwrap_or(-1),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    /// Asserts that the command failed with `status`, and that its error contains all `parts`.
    pub fn failed(&self, status: i32, parts: &[&str]) {
        assert_eq!(self.status, status, "{self:?}");
        for part in parts {
            assert!(self.err.contains(part), "no {part:?} in {:?}", self.err);
        }
        assert!(!self.err.contains("panicked"), "{}", self.err);
    }
}

/// The janitor finds processes by the directory in their arguments, so it would miss daemons with relative paths.
impl Drop for Sandbox {
    fn drop(&mut self) {
        for (target, _, _) in mounts().iter().rev().filter(|(target, _, _)| target.starts_with(self.path())) {
            let _ = rustix::mount::unmount(target, UnmountFlags::DETACH);
        }
        let mut dirs = vec![self.path().to_owned()];
        while let Some(dir) = dirs.pop() {
            if let Some(pid) = daemon_of(&dir) {
                let _ = rustix::process::kill_process(pid, Signal::KILL);
                wait_until("the daemon exits", TIMEOUT, || Ok(!is_alive(pid))).unwrap();
            }
            let entries = fs::read_dir(&dir).into_iter().flatten().flatten();
            dirs.extend(entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|e| e.path()));
        }
    }
}

/// Target, type and source of every mount.
pub fn mounts() -> Vec<(PathBuf, String, String)> {
    let text = fs::read_to_string("/proc/self/mounts").unwrap();
    let fields = |line: &str| {
        let mut words = line.split(' ').map(str::to_owned);
        let (source, target, kind) = (words.next()?, words.next()?, words.next()?);
        Some((PathBuf::from(target), kind, source))
    };
    text.lines().filter_map(fields).collect()
}

/// Whether a process is running. A zombie is not.
fn is_alive(pid: Pid) -> bool {
    !is_all(pid.as_raw_nonzero().get().unsigned_abs(), &['Z', 'X']).unwrap_or(true)
}

/// The daemon whose data directory is `dir`, if it runs the program under test.
fn daemon_of(dir: &Path) -> Option<Pid> {
    let text = fs::read_to_string(dir.join("LOCK")).ok()?;
    let pid = text.lines().find_map(|line| line.strip_prefix("pid ")?.parse().ok()).and_then(Pid::from_raw)?;
    let exe = fs::read_link(format!("/proc/{}/exe", pid.as_raw_nonzero())).ok()?;
    (exe.file_name() == Path::new(PROGRAM).file_name() && is_alive(pid)).then_some(pid)
}
