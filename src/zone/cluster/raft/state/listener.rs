//! [`Listener`]: who is told what a zone's entries change on this node.

use nexus_kernel::{Command, Ino, Outcome};

/// Is told what entries change on this node, while no other entry is applied.
pub trait Listener: Send + Sync {
    /// A command was applied.
    fn applied(&self, change: &Change<'_>);

    /// A command is about to be applied that this node has proposed in an earlier run: this disk may have lost what it had
    /// written for it.
    fn inherited(&self, _command: &Command) {}

    /// The state is about to tell of the content that another member's command brings; `None`: of any.
    fn publishes(&self, _command: Option<&Command>) {}

    /// Everything may have changed.
    fn replaced(&self);

    /// Writes to this file were lost that this node had taken note of.
    fn lost(&self, _ino: Ino) {}

    /// Changes of these inodes were acknowledged on this node, and are lost.
    fn undone(&self, _inodes: &[Ino]) {}

    /// All entries before `next` are applied, or in the state that has come.
    fn reached(&self, _next: u64) {}
}

/// A command that was applied.
pub struct Change<'a> {
    /// The command.
    pub command: &'a Command,
    /// What came of it.
    pub outcome: &'a Outcome,
    /// The inodes that it changed.
    pub inodes: &'a [Ino],
    /// Whether this node has proposed it.
    pub ours: bool,
}

/// A listener that hears nothing.
pub struct NoopListener;

impl Listener for NoopListener {
    fn applied(&self, _change: &Change<'_>) {}
    fn replaced(&self) {}
}
