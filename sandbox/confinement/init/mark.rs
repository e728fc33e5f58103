//! [`Mark`]: finds and kills all processes that descend from one command of a detached sandbox.
//!
//! A process group misses the children of `timeout` and of shells with job control. A session and the tree of parents
//! miss daemons, and an ordinary user may have no cgroup. So each command gets its own value of `RLIMIT_LOCKS`, which
//! every descendant inherits and which Linux does not enforce. This is no confinement: a process that changes the limit,
//! or hides from /proc, lives until the sandbox ends.

use std::collections::HashSet;
use std::os::fd::AsFd;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::{Pid, PidfdFlags, Resource, Rlimit, Signal, getrlimit, kill_process, pidfd_open};

use crate::{channel, sys};

/// How long init waits for killed processes. It serves no client meanwhile.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
pub(crate) struct Mark(u64);

impl Mark {
    /// Returns the mark of the client with this number. It is below the limit of init, which thus has none.
    pub(super) fn of_client(number: u64) -> Option<Mark> {
        let own = getrlimit(Resource::Locks).current.unwrap_or(u64::from(i32::MAX.unsigned_abs()));
        number.checked_rem(own).map(|offset| Mark(own - 1 - offset))
    }

    pub(super) fn put_on(self, command: &mut Command) {
        sys::set_limit_in(command, Resource::Locks, Rlimit { current: Some(self.0), ..getrlimit(Resource::Locks) });
    }

    /// Kills the marked processes, and waits for their exit, since a write may be in flight.
    pub(super) fn kill_all(self) {
        let deadline = Instant::now() + EXIT_TIMEOUT;
        let mut killed = HashSet::new();
        // A process can fork between the listing and its signal.
        loop {
            let known = killed.len();
            for pid in processes() {
                if self.is_on(pid) && killed.insert(pid) {
                    let _ = kill_process(pid, Signal::KILL);
                }
            }
            if killed.len() == known || Instant::now() > deadline {
                break;
            }
        }
        for pid in killed {
            if let Ok(process) = pidfd_open(pid, PidfdFlags::empty()) {
                let _ = channel::wait(&[process.as_fd()], Some(deadline));
            }
        }
    }

    fn is_on(self, pid: Pid) -> bool {
        let Ok(limits) = std::fs::read_to_string(format!("/proc/{}/limits", pid.as_raw_pid())) else { return false };
        let Some((_, values)) = limits.split_once("Max file locks") else { return false };
        values.split_whitespace().next().is_some_and(|soft| soft.parse() == Ok(self.0))
    }
}

/// The processes of the sandbox, whose /proc shows no others.
fn processes() -> impl Iterator<Item = Pid> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?))
}
