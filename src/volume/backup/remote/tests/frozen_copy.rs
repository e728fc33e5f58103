//! Point-in-time copies of a data directory that is in use.
//!
//! An open volume's threads create, rename and delete files at any time, so `cp` fails or makes a torn copy. A test
//! that needs a copy runs in a child process, and the parent stops all of the child's threads while it copies.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

/// Set in the child process.
const CHILD: &str = "NEXUS_TEST_SNAPSHOT_CHILD";
/// Starts a line on the child's standard error that asks for a copy. The two paths follow, separated by NUL.
const REQUEST: &str = "snapshot\0";

/// Takes snapshots for the test that it was passed to.
pub(crate) struct Snapshots(());

impl Snapshots {
    /// Copies `from` to `to` while every thread of this process is stopped.
    pub(super) fn copy(&self, from: &Path, to: &Path) {
        let request = format!("{REQUEST}{}\0{}\n", from.display(), to.display());
        std::io::stderr().write_all(request.as_bytes()).unwrap();
        let mut reply = String::new();
        std::io::stdin().read_line(&mut reply).unwrap();
        assert_eq!(reply.trim(), "true", "cannot copy {}", from.display());
    }
}

/// Runs `body`, which must be the whole of the calling test, in a child process.
pub(super) fn with_snapshots(body: impl FnOnce(&Snapshots)) {
    if std::env::var_os(CHILD).is_some() {
        return body(&Snapshots(()));
    }
    let name = std::thread::current().name().unwrap().to_owned();
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", &name, "--nocapture"]).env(CHILD, "1");
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let (pid, mut replies, mut copies) = (Pid::from_child(&child), child.stdin.take().unwrap(), 0);
    for line in BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap) {
        let Some(paths) = line.strip_prefix(REQUEST) else {
            eprintln!("{line}");
            continue;
        };
        kill_process(pid, Signal::STOP).unwrap();
        // Returns once the last thread has stopped.
        waitid(WaitId::Pid(pid), WaitIdOptions::STOPPED).unwrap();
        let copied = Command::new("cp").arg("-a").args(paths.split('\0')).status();
        kill_process(pid, Signal::CONT).unwrap();
        writeln!(replies, "{}", copied.is_ok_and(|status| status.success())).unwrap();
        copies += 1;
    }
    assert!(child.wait().unwrap().success(), "{name} failed in its child process");
    assert!(copies > 0, "the child process did not run {name}");
}
