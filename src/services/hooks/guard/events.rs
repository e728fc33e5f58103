//! What an operation means to the guards of each phase.

use std::path::Path;

use nexus_kernel::model::{FileKind, Inode};

use crate::api::RawPath;
use crate::hooks::{HookEvent, Phase};

pub(super) fn kind_name(kind: FileKind) -> String {
    match kind {
        FileKind::Regular => "file",
        FileKind::Directory | FileKind::Mount => "directory",
        FileKind::Symlink => "symlink",
        FileKind::Fifo | FileKind::Socket | FileKind::CharDevice | FileKind::BlockDevice => "special",
    }
    .to_owned()
}

/// Adds the facts about an existing file to an event.
pub(crate) fn describe(event: HookEvent, inode: &Inode) -> HookEvent {
    let mode = event.mode.or(Some(inode.mode & 0o7777));
    HookEvent { kind: Some(kind_name(inode.kind)), size: Some(inode.size), mode, ..event }
}

/// The events of giving the file of `old` a further name. Under a name that they do not match, it could be opened and
/// changed without its guards, so they are asked about that now.
pub(super) fn linked(old: &HookEvent, new: &Path) -> Vec<HookEvent> {
    let (source, new) = (Some(old.path.clone()), RawPath(new.to_owned()));
    let leaves = |phase| HookEvent { phase, target: Some(new.clone()), ..old.clone() };
    let is_file = old.kind.as_deref() == Some("file");
    let opened = is_file.then(|| HookEvent { read: true, write: true, ..leaves(Phase::PreOpen) });
    let created = HookEvent { phase: Phase::PreCreate, path: new.clone(), source, ..old.clone() };
    [created, leaves(Phase::PreSetattr)].into_iter().chain(opened).collect()
}

/// The events of moving the file of `old`, which also removes one name and adds another.
pub(super) fn moved(old: &HookEvent, new: &Path) -> Vec<HookEvent> {
    let leaves = |phase| HookEvent { phase, target: Some(RawPath(new.to_owned())), ..old.clone() };
    [Phase::PreRename, Phase::PreDelete].map(leaves).into_iter().chain(linked(old, new)).collect()
}
