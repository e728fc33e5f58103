//! [`RequestContext`]: the identity of a caller.

use super::Handle;
use crate::fs::{Caller, LockTicket};
use crate::util::interrupt;

/// The identity and circumstances of one call. It is cheap to build and to copy.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct RequestContext<'a> {
    /// The authenticated user or agent, such as `user:bob`. `None` for the volume's owner.
    pub principal: Option<&'a str>,
    /// Effective user id.
    pub uid: u32,
    /// Effective group id.
    pub gid: u32,
    /// Supplementary groups.
    pub groups: Groups<'a>,
    /// The calling thread, or 0 if it is unknown or on another machine.
    pub pid: u32,
    /// Bits to clear from the mode of new files.
    pub umask: u32,
    /// Whether changing a file's content clears its setuid and setgid bits and its capabilities. True for a caller
    /// without `CAP_FSETID`.
    pub drops_privileges: bool,
    /// Ends a wait for a lock.
    pub cancel: Option<&'a LockTicket>,
    /// Makes `open` restore this handle, which an earlier process has allowed and recorded.
    pub reopens: Option<Handle>,
    /// Whether Linux is writing back cached pages. The program that has changed them takes that for done.
    pub is_writeback: bool,
}

/// Where a caller's supplementary groups come from.
#[derive(Clone, Copy, Debug)]
pub enum Groups<'a> {
    /// Exactly these.
    List(&'a [u32]),
    /// Those of the thread `pid`, read from `/proc` when needed. FUSE requests do not carry them.
    OfProcess,
}

impl<'a> RequestContext<'a> {
    /// The superuser, for calls that the system makes on its own behalf.
    pub const ROOT: RequestContext<'static> = RequestContext::new(0, 0);

    /// A caller with no supplementary groups and an empty umask.
    pub const fn new(uid: u32, gid: u32) -> RequestContext<'static> {
        RequestContext {
            principal: None,
            uid,
            gid,
            groups: Groups::List(&[]),
            pid: 0,
            umask: 0,
            drops_privileges: uid != 0,
            cancel: None,
            reopens: None,
            is_writeback: false,
        }
    }

    /// Returns this caller as a thread on this machine, with that thread's supplementary groups.
    pub fn with_process(self, pid: u32) -> Self {
        RequestContext { pid, groups: Groups::OfProcess, ..self }
    }

    /// Returns this caller with another umask.
    pub fn with_umask(self, umask: u32) -> Self {
        RequestContext { umask, ..self }
    }

    /// Returns this caller with or without `CAP_FSETID`.
    pub fn with_drops_privileges(self, drops_privileges: bool) -> Self {
        RequestContext { drops_privileges, ..self }
    }

    /// Returns this caller with a cancellation token.
    pub fn with_cancel(self, token: &'a LockTicket) -> Self {
        RequestContext { cancel: Some(token), ..self }
    }

    /// Whether the caller is the superuser.
    pub fn is_root(&self) -> bool {
        self.uid == 0
    }

    /// Whether the caller belongs to `gid`. `None` if its process has exited or is in another pid namespace.
    pub fn in_group(&self, gid: u32) -> Option<bool> {
        match self.groups {
            _ if gid == self.gid => Some(true),
            Groups::List(groups) => Some(groups.contains(&gid)),
            Groups::OfProcess if self.pid == 0 => None,
            Groups::OfProcess => {
                std::fs::read_to_string(format!("/proc/{}/status", self.pid)).ok().map(|status| lists(&status, gid))
            }
        }
    }

    /// Whether the caller has stopped waiting: it was cancelled, or its process got a fatal signal.
    pub fn is_cancelled(&self) -> bool {
        self.cancel.is_some_and(LockTicket::is_cancelled) || interrupt::is_cancelled()
    }

    /// The part of the context that decides the owner and mode of a new file.
    pub fn caller(&self) -> Caller {
        Caller { uid: self.uid, gid: self.gid, umask: self.umask }
    }
}

/// Whether the `Groups:` line of a `/proc/PID/status` file names `gid`.
fn lists(status: &str, gid: u32) -> bool {
    status
        .lines()
        .find_map(|line| line.strip_prefix("Groups:"))
        .is_some_and(|groups| groups.split_whitespace().any(|group| group.parse() == Ok(gid)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_groups_line_is_parsed() {
        let status = "Name:\tcat\nUid:\t0\t0\t0\t0\nGid:\t4\t4\t4\t4\nGroups:\t4 24 1000 \nVmPeak:\t1 kB\n";
        assert!(lists(status, 24));
        assert!(lists(status, 1000));
        assert!(!lists(status, 100));
        assert!(!lists("Name:\tGroups\nGroups:\t\n", 0));
        assert!(!lists("", 0));
    }

    #[test]
    fn the_groups_of_an_unknown_process_are_unknown() {
        for pid in [0, u32::MAX] {
            let ctx = RequestContext { pid, groups: Groups::OfProcess, ..RequestContext::new(1, 1) };
            assert_eq!((ctx.in_group(0), ctx.in_group(1)), (None, Some(true)));
        }
    }
}
