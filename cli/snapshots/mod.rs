//! What the snapshot, branch, diff and merge commands share: finding their volume, and resolving their arguments.

pub(crate) mod excludes;
pub(crate) mod zones;

use std::ffi::OsStr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use clap::Args;
use nexus_client::find::{self, STEP_TIMEOUT, Volume, private};
use nexus_client::{lookup, rooted};
use nexus_control::{
    ChangeReport, DirectoryStatus, FileRef, NameRef, PathArgument, PathSelection, RawPath, Reply, Request,
    SnapshotReply, SnapshotRequest, calls,
};
use nexus_errors::{CodedError, CodedResult, error};
use nexus_kernel::util::text::printable;
use nexus_server::SNAPSHOTS_DIR;

use crate::output::{Format, count, warn};

/// How many paths a warning names.
const NAMED_PATHS: usize = 5;

/// The flags that all these commands have.
#[derive(Args, Debug, Clone)]
pub(crate) struct CommonArgs {
    /// A mount point, data directory or volume name [default: the volume of the paths, else that of the current
    /// directory, else the only mount]
    #[arg(long, value_name = "VOLUME")]
    mount: Option<PathBuf>,
    #[command(flatten)]
    pub format: Format,
}

impl CommonArgs {
    /// Finds the volume: by `--mount`, the first of `paths` that is on a mount, the current directory, or the only
    /// mount.
    pub(crate) fn volume<'a>(&self, paths: impl IntoIterator<Item = &'a Path>) -> CodedResult<Volume> {
        lookup::by_paths(self.mount.as_deref(), paths)
    }

    /// Finds a directory on a Nexus mount, and its volume.
    pub(crate) fn directory(&self, path: &Path) -> CodedResult<(Volume, FileRef)> {
        let dir = directory(path)?;
        Ok((self.volume([dir.path.0.as_path()])?, dir))
    }
}

/// The flags that leave paths out of a diff or merge.
#[derive(Args, Debug, Clone)]
pub(crate) struct FilterArgs {
    /// Leave out the paths that match this pattern, in the syntax of .gitignore. Can be repeated
    #[arg(long, value_name = "GLOB")]
    exclude: Vec<String>,
    /// Include .git and the files that git would ignore
    #[arg(long)]
    all: bool,
}

impl FilterArgs {
    /// These flags and `paths`, in the form of the control protocol. `dir` finds the directory that they are about.
    pub(crate) fn select(
        &self,
        paths: &[PathBuf],
        volume: &Volume,
        dir: impl FnOnce() -> Option<DirectoryStatus>,
    ) -> PathSelection {
        let paths = paths.iter().map(|path| path_argument(path)).collect();
        let excludes_file = (!self.all).then(|| excludes::for_directory(volume, dir));
        PathSelection { paths, exclude: self.exclude.clone(), all: self.all, excludes_file }
    }
}

/// Identifies a directory on a Nexus mount or a server.
pub(crate) fn directory(typed: &Path) -> CodedResult<FileRef> {
    if let Some((_, path)) = rooted::locate(typed) {
        return Ok(FileRef::by_path(&path));
    }
    let inaccessible =
        |error: std::io::Error| CodedError::from(error).context(format!("cannot access {}", printable(typed)));
    let path = typed.canonicalize().map_err(inaccessible)?;
    let metadata = path.metadata().map_err(inaccessible)?;
    if !metadata.is_dir() {
        return Err(error!(InvalidInput, "{} is not a directory", printable(typed)));
    }
    if private::around(&path).is_some() {
        return Err(error!(InvalidInput, "{} is a tracked directory", printable(typed))
            .hint("`nexus-fuse run --branch NAME` makes its branches"));
    }
    if find::around(&path).is_none() {
        return Err(find::not_on_a_mount(&path, typed));
    }
    let device = (rustix::fs::major(metadata.dev()), rustix::fs::minor(metadata.dev()));
    Ok(FileRef { device, inode: metadata.ino(), path: RawPath(path) })
}

/// Splits `DIR/.snapshots/NAME` into the directory and the name.
pub(crate) fn split_snapshot_path(path: &Path) -> Option<(&Path, &OsStr)> {
    let dir = path.parent().filter(|parent| parent.file_name() == Some(OsStr::new(SNAPSHOTS_DIR)))?.parent()?;
    Some((if dir.as_os_str().is_empty() { Path::new(".") } else { dir }, path.file_name()?))
}

/// Parses a name, or the path `DIR/.snapshots/NAME`.
pub(crate) fn name(typed: &Path) -> CodedResult<NameRef> {
    let (dir, name) = split_snapshot_path(typed).map_or((None, typed.as_os_str()), |(dir, name)| (Some(dir), name));
    let name =
        name.to_str().ok_or_else(|| error!(InvalidInput, "invalid name {}: it must be UTF-8", printable(name)))?;
    Ok(NameRef { name: name.to_owned(), dir: dir.map(directory).transpose()? })
}

/// The arguments that say which volume is meant: the directories of `names`, and the absolute ones of `paths`.
pub(crate) fn hints<'a>(
    names: impl IntoIterator<Item = &'a NameRef>,
    paths: &'a [PathBuf],
) -> impl Iterator<Item = &'a Path> {
    let dirs = names.into_iter().filter_map(|name| Some(&name.dir.as_ref()?.path.0));
    dirs.chain(paths.iter().filter(|path| path.is_absolute())).map(PathBuf::as_path)
}

/// A PATH argument in the form of the control protocol.
pub(crate) fn path_argument(typed: &Path) -> PathArgument {
    let absolute = rooted::locate(typed).map(|(_, path)| path).or_else(|| find::resolve_parents(typed));
    PathArgument { typed: RawPath(typed.to_owned()), absolute: absolute.map(RawPath) }
}

/// Sends a request for a diff or merge, and collects its report. `patch` receives the parts of a patch.
pub(crate) fn ask_for_report(
    volume: &Volume,
    ask: impl Into<Request>,
    patch: impl FnMut(&str) -> CodedResult<()>,
) -> CodedResult<ChangeReport> {
    ask_with_report(volume, ask, patch).map(|(report, _)| report)
}

/// Sends a request whose result is streamed, and returns its report and the final reply.
pub(crate) fn ask_with_report(
    volume: &Volume,
    ask: impl Into<Request>,
    mut patch: impl FnMut(&str) -> CodedResult<()>,
) -> CodedResult<(ChangeReport, Reply)> {
    let mut report = ChangeReport::default();
    // A merge waits for its hooks, and for those of the merges before it.
    let request = ask.into();
    let is_merge = matches!(
        request,
        Request::Snapshots { ask: SnapshotRequest::Merge { .. } | SnapshotRequest::MergeWithMarkers { .. } }
    );
    let timeout = if is_merge { 24 * STEP_TIMEOUT } else { STEP_TIMEOUT };
    let reply = volume.stream(&request, timeout, &mut |part| match part {
        Reply::Snapshots { answer: SnapshotReply::Report(part) } => {
            report.extend(part);
            Ok(())
        }
        Reply::Snapshots { answer: SnapshotReply::Patch(bytes) } => patch(&bytes),
        other => Err(calls::unexpected(&other)),
    })?;
    Ok((report, reply))
}

/// Says on standard error which changed paths a diff or merge has left out, and which ignore rules it could not read.
pub(crate) fn warn_of_left_out(ChangeReport { left_out, notes, .. }: &ChangeReport) {
    notes.iter().for_each(|note| warn(note));
    if !left_out.is_empty() {
        let total = left_out.len() as u64;
        let named = first_paths(left_out, total);
        warn(&format!(
            "left out {}: {named} (--all includes .git and ignored files, but no zones or buckets)",
            count(total, "path")
        ));
    }
}

/// Names the first of `total` paths.
pub(crate) fn first_paths<'a>(paths: impl IntoIterator<Item = &'a RawPath>, total: u64) -> String {
    let named = paths.into_iter().take(NAMED_PATHS).map(|path| printable(&path.0).to_string());
    named.chain((total > NAMED_PATHS as u64).then(|| "...".to_owned())).collect::<Vec<_>>().join(", ")
}

/// Returns the directory of a snapshot, unless the caller may not see it, or the request fails.
pub(crate) fn snapshot_directory(volume: &Volume, snapshot: &NameRef) -> Option<DirectoryStatus> {
    let mut found = volume.call(calls::snapshots_named(snapshot.name.clone())).ok()?;
    found.retain(|one| one.name == snapshot.name);
    if found.len() > 1 {
        found.retain(|one| snapshot.dir.as_ref().is_some_and(|dir| dir.path == one.of.directory));
    }
    found.pop().map(|one| one.of)
}

/// Returns the directory that a branch merges into, unless the caller may not see it, or the request fails.
pub(crate) fn branch_directory(volume: &Volume, name: &str) -> Option<DirectoryStatus> {
    volume.call(calls::list_branches()).ok()?.into_iter().find(|branch| branch.name == name)?.parent
}

/// A directory as a table cell.
pub(crate) fn describe(dir: &DirectoryStatus) -> String {
    let branch = dir.in_branch.as_ref().map(|branch| format!(" (branch {branch})")).unwrap_or_default();
    format!("{}{branch}{}", printable(&dir.directory.0), if dir.directory_deleted { " (deleted)" } else { "" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_in_the_snapshots_directory_is_a_snapshot_path() {
        let split = |path| split_snapshot_path(Path::new(path));
        assert_eq!(split("d/.snapshots/x/"), Some((Path::new("d"), OsStr::new("x"))));
        assert_eq!(split(".snapshots/x"), Some((Path::new("."), OsStr::new("x"))));
        assert_eq!([split("x"), split("d/x"), split("d/.snapshots/x/y")], [None; 3]);
    }
}
