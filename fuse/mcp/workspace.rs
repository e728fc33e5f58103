//! [`Workspace`]: what all sessions of one principal share.

use std::path::PathBuf;

use nexus::Fs;
use parking_lot::RwLock;

use crate::control::Control;
use crate::scope::Scope;

/// What is served of a view.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The directories, as absolute paths. If there are none, the whole view is served.
    pub dirs: Vec<PathBuf>,
    /// Whether to leave out the tools that change anything.
    pub read_only: bool,
    /// The volume's mount points on this machine, each with the directory that it shows. A path below a mount point
    /// stands for the same file in the view, since clients name their roots that way.
    pub mounts: Vec<(PathBuf, PathBuf)>,
}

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
        Ok(Workspace { control, scope: Scope::new(fs, options)?, read_only: options.read_only, lock: RwLock::new(()) })
    }
}
