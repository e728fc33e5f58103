//! [`Listener`]: callbacks for the changes that a zone's entries make on this node.

use nexus_kernel::{Command, Ino, Outcome};

/// Receives change notifications. No other entry is applied while a callback runs.
pub trait Listener: Send + Sync {
    /// Called after a command was applied.
    fn applied(&self, change: &Change<'_>);

    /// Called before applying a command that an earlier process on this node proposed. The local disk may have lost the
    /// content written for it.
    fn inherited(&self, _command: &Command) {}

    /// Called before the content of another member's command becomes visible in the state. `None` means that any
    /// content may become visible, as with a Raft snapshot.
    fn publishes(&self, _command: Option<&Command>) {}

    /// Called before a Raft snapshot that has snapshots of directories replaces the state.
    fn receives_history(&self) {}

    /// Called after a Raft snapshot replaced the state, so that anything may have changed.
    fn replaced(&self);

    /// Called when buffered writes to this file were lost.
    fn lost(&self, _ino: Ino) {}

    /// Called when changes to these inodes, acknowledged under a write delegation, were lost.
    fn undone(&self, _inodes: &[Ino]) {}

    /// Called once all entries before `next` are applied, or included in an installed Raft snapshot.
    fn reached(&self, _next: u64) {}
}

/// Receives the changes that this node has acknowledged, and that the zone has not accepted.
pub(crate) trait RejectedChanges: Send + Sync {
    /// Keeps the changes for the user. Their content may be deleted once this returns.
    fn keep(&self, commands: &[Command], cause: &str);
}

/// A command that was applied.
pub struct Change<'a> {
    /// The command.
    pub command: &'a Command,
    /// Its result.
    pub outcome: &'a Outcome,
    /// The inodes that it changed.
    pub inodes: &'a [Ino],
    /// Whether this process proposed it.
    pub ours: bool,
}

/// A [`Listener`] that ignores all notifications.
pub struct NoopListener;

impl Listener for NoopListener {
    fn applied(&self, _change: &Change<'_>) {}
    fn replaced(&self) {}
}
