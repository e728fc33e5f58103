//! The steps of a daemon that follows a crash: keeps programs out of the inner mount points, and brings the mounts back.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus::Volume;
use nexus_errors::CodedResult;
use nexus_kernel::model::InodeFlags;
use nexus_kernel::util::text::printable;
use nexus_kernel::{FileId, Ino, Name, NexusFs};
use nexus_server::attachments::Attachments;
use nexus_server::front_end::BranchMounter;

use super::Mounts;
use crate::adapter::covered::ClosedDirs;
use crate::mounting::link;
use crate::mounting::{MountError, MountOptions, table};
use crate::restart::recovery::{MountRecord, Shown};

/// Fails if somebody has unmounted the dead mount on `target` while this daemon was recovering the volume.
pub(crate) fn check_still_wanted(target: &Path) -> Result<(), MountError> {
    let is_ours = |entry: &table::Entry| entry.is_nexus() || entry.is_remote();
    let is_gone = || matches!(table::mount_at(target), Ok(top) if !top.as_ref().is_some_and(is_ours));
    if link::follows_crash() && is_gone() { Err(MountError::NotMounted(target.to_owned())) } else { Ok(()) }
}

/// Closes the directories of the volume that had a bucket, branch or further mount on them. `target` and `options` are
/// those of the first mount, which has not been made yet.
pub(in crate::daemon) fn close_mount_points(volume: &Volume, target: &Path, options: &MountOptions) -> ClosedDirs {
    let fs = volume.fs();
    let first = crate::nested::plain_location(target, options, fs);
    let mut dirs = BTreeMap::new();
    for path in Attachments::saved_paths(volume) {
        dirs.extend(find_directory(fs, &path).zip(first.show(&path)));
    }
    let records = link::inherited();
    for inner in &records {
        let dir = path_in_volume(inner, &records).and_then(|path| find_directory(fs, &path));
        dirs.extend(dir.map(|dir| (dir, inner.target.0.clone())));
    }
    ClosedDirs::new(dirs)
}

/// The path from the volume's root of a mount point that is inside one of `mounts`.
fn path_in_volume(inner: &MountRecord, mounts: &[MountRecord]) -> Option<PathBuf> {
    let around = mounts.iter().filter(|outer| inner.is_inside(outer));
    let outer = around.max_by_key(|outer| outer.target.0.components().count())?;
    if matches!(outer.shown, Shown::Branch(_)) {
        return None;
    }
    Some(
        MountOptions::parse(&outer.options)
            .ok()?
            .relative_subdir()
            .join(inner.target.0.strip_prefix(&outer.target.0).ok()?),
    )
}

/// Resolves a path in this node's copies of the zones. It asks no other member, since none can reach this node yet.
fn find_directory(fs: &NexusFs, path: &Path) -> Option<FileId> {
    path.iter().try_fold(FileId::ROOT, |dir, name| {
        let (zone, parent) = fs.router().resolve(dir).ok()?;
        let (_, entry) = zone.lookup(parent, Name::new(name.as_bytes()).ok()?).ok()??;
        let found = FileId::new(dir.zone(), entry.ino);
        if !zone.inode(entry.ino).ok()??.flags.has(InodeFlags::MOUNT) {
            return Some(found);
        }
        let id = fs.mounted_at(found).ok()??.zone;
        let (index, _) = fs.router().zones().into_iter().find(|(_, zone)| zone.info().id == id)?;
        Some(FileId::new(index, Ino::ROOT))
    })
}

/// Brings back the further mounts, views and branches of the daemon that crashed. One that fails stays dead.
pub(in crate::daemon) fn mount_again(volume: &Volume, mounts: &Arc<Mounts>) {
    let records = link::inherited();
    for record in records.iter().filter(|record| mounts.find(Some(&record.target.0)).is_err()) {
        let is_inner = records.iter().any(|outer| record.is_inside(outer)) && table::is_inside_ours(&record.target.0);
        if !is_inner && record.find_in(&table::mounts().unwrap_or_default()).is_none() {
            tracing::info!("{} has been unmounted since the crash", printable(&record.target.0));
            continue;
        }
        if let Err(problem) = mount_one(volume, mounts, record) {
            tracing::error!("cannot mount {} again after the crash: {problem}", printable(&record.target.0));
        }
    }
    link::recovered();
}

fn mount_one(volume: &Volume, mounts: &Arc<Mounts>, record: &MountRecord) -> CodedResult<()> {
    let MountRecord { target, source, options, shown, .. } = record;
    let view = match shown {
        Shown::Volume => None,
        Shown::View(principal) => Some(volume.service_manager().open_view(principal, None)?),
        Shown::Branch(name) => {
            let is_read_only = MountOptions::parse(options).is_ok_and(|options| options.is_read_only());
            return mounts.branches.change().mount(name, &target.0, is_read_only);
        }
    };
    mounts.add(&target.0, source, options, view.as_ref()).map(drop)
}
