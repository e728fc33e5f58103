//! What the services, the volume and the server tell each other about the steps of a run.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use nexus_kernel::vfs::Handle;
use nexus_kernel::{FileId, Result};

use crate::undo_types::UndoChange;

/// Hears of each change through a view, while its caller still waits.
pub trait ChangeObserver: Send + Sync {
    /// `thread` is the caller's id in its own namespace, or 0. The path starts at the volume's root.
    fn changed(&self, thread: u32, through: Through, path: &dyn Fn() -> PathBuf);
}

/// One open of a file.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Descriptor {
    pub file: FileId,
    pub handle: Handle,
}

/// How a change has reached its file.
#[derive(Clone, Copy)]
pub enum Through {
    Name,
    /// An open with `O_EXCL`. Any other may be a shell's redirection, through which another program will write.
    ExclusiveCreation(Descriptor),
    Write(Descriptor),
    /// A change of the attributes of a file that is open.
    Attributes(Descriptor),
}

/// The planned change of a text file.
#[derive(Clone, Copy)]
pub struct TextChange<'a> {
    pub path: &'a Path,
    pub now: &'a [u8],
    pub planned: &'a [u8],
}

/// Returns the text that a file gets instead of the planned one, if any. It may be asked about a file more than once.
pub type PickText<'a> = &'a dyn Fn(TextChange<'_>) -> Result<Option<Vec<u8>>>;

/// Lets the caller of an undo see its plan, and take only some lines. Paths are as the caller sees them.
#[derive(Clone, Copy)]
pub struct Picker<'a> {
    pub text: PickText<'a>,
    pub changes: &'a dyn Fn(&[UndoChange]),
}

/// The part of a run in a volume that a revert takes back.
#[derive(Clone, Copy)]
pub struct Revert<'a> {
    /// The snapshots at its start.
    pub from: &'a [String],
    /// Those at its end, if it has ended and they exist.
    pub to: Option<&'a [String]>,
    /// All its events follow this one.
    pub after_event: u64,
    /// If it is one step, no later event is part of it, and no earlier revert.
    pub last_event: Option<u64>,
    /// The events of the run's earlier undos that it takes back too.
    pub undos: &'a [RangeInclusive<u64>],
    /// If it takes back an undo that was no revert, the run's records as that found them. They count again afterwards.
    pub records: Option<&'a [String]>,
    /// Where a change conflicts, take what the run found.
    pub force: bool,
    pub picker: Option<Picker<'a>>,
}
