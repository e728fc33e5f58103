//! [`Runner`]: how the services have a front end start confined commands.

use crate::api::{Connection, Exit, Launch};
use crate::namespaces::View;

/// Starts commands in a sandbox.
pub trait Runner: Send + Sync {
    /// Runs a command on `view`. When this returns, all its processes have ended and the view is no longer served.
    fn run(&self, launch: &Launch, view: &View, watcher: &mut dyn Watcher) -> Exit;
}

/// An output stream of a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stream {
    /// Standard output.
    Output,
    /// Standard error.
    Error,
}

/// Follows a running command.
pub trait Watcher {
    /// Takes what the command has written.
    fn output(&mut self, stream: Stream, bytes: &[u8]);
    /// Whether the command may go on. It is asked at least ten times a second.
    fn may_continue(&mut self) -> bool;
    /// Takes a connection that the command has made or was denied under network rules.
    fn connection(&mut self, _connection: Connection) {}
    /// Learns that the command has hit a resource limit, in words such as "the memory limit".
    fn limit_hit(&mut self, _limit: &str) {}
}

/// A [`Watcher`] that keeps the start of standard output, and the end of standard error.
pub(crate) struct Capture<'a> {
    pub output: Vec<u8>,
    pub errors: Vec<u8>,
    /// Whether standard output was longer than the limit.
    pub is_truncated: bool,
    limit: usize,
    may_continue: &'a dyn Fn() -> bool,
}

impl<'a> Capture<'a> {
    const MAX_ERROR_BYTES: usize = 8 << 10;

    pub(crate) fn new(limit: usize, may_continue: &'a dyn Fn() -> bool) -> Capture<'a> {
        Capture { output: Vec::new(), errors: Vec::new(), is_truncated: false, limit, may_continue }
    }
}

impl Watcher for Capture<'_> {
    fn output(&mut self, stream: Stream, bytes: &[u8]) {
        if stream == Stream::Error {
            self.errors.extend_from_slice(bytes);
            self.errors.drain(..self.errors.len().saturating_sub(Capture::MAX_ERROR_BYTES));
        } else {
            self.output.extend_from_slice(bytes);
            self.is_truncated |= self.output.len() > self.limit;
            self.output.truncate(self.limit);
        }
    }

    fn may_continue(&mut self) -> bool {
        (self.may_continue)()
    }
}
