//! [`Workspace`]: what all sessions of one principal share.

use nexus::Fs;
use parking_lot::RwLock;

use crate::control::Control;
use crate::scope::{Options, Scope};

/// One principal's files and history.
pub struct Workspace {
    pub(crate) control: Box<dyn Control>,
    /// The widest scope of a session.
    pub(crate) scope: Scope,
    pub(crate) read_only: bool,
    /// A tool that makes changes runs alone, so that parallel edits lose nothing, and so that no call can move a
    /// symbolic link into a path that another has already checked.
    pub(crate) lock: RwLock<()>,
}

impl Workspace {
    /// Serves `fs`. Fails if one of the directories in `options` is not in it.
    pub fn new(fs: Fs, control: Box<dyn Control>, options: &Options) -> Result<Workspace, String> {
        Ok(Workspace {
            control,
            scope: Scope::new(fs, options).map_err(|error| error.to_string())?,
            read_only: options.read_only,
            lock: RwLock::new(()),
        })
    }
}
