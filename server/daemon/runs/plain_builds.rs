//! Answers the requests of `run --plain-builds`, and reports what has changed in its directories.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use nexus_control::{PlainDirectories, PlainDirectory, RawPath, RunStatus};
use nexus_errors::{CodedResult, error};
use nexus_hostfs::{HostFs, PlainBuilds, Refusal};
use nexus_kernel::util::text::printable;

use super::history::runnable_sentence;
use super::{Runs, TrackedRun};

const NOT_RECORDED: &str = "this run had --plain-builds, so its changes in build directories are not shown";

fn files_of(runs: &Runs, run: &RunStatus) -> CodedResult<TrackedRun> {
    match runs.active.lock().get(&run.number).and_then(|active| active.tracked.clone()) {
        Some(tracked) if run.branch.is_none() => Ok(tracked),
        _ => Err(error!(InvalidState, "run {} is not working in a tracked directory itself", run.number)),
    }
}

fn inner_path(run: &RunStatus, path: &Path) -> Option<Vec<u8>> {
    Some(path.strip_prefix(&run.directory.0).ok()?.as_os_str().as_bytes().to_vec())
}

pub(super) fn start(runs: &Runs, run: &RunStatus, excluded: &[RawPath]) -> CodedResult<PlainDirectories> {
    let TrackedRun { recorder, fs, .. } = files_of(runs, run)?;
    let excluded = excluded.iter().filter_map(|path| inner_path(run, &path.0)).collect();
    let (builds, found) = PlainBuilds::start(recorder, excluded)?;
    if let Some(note) = builds.unread_indexes().first() {
        return Err(error!(Unsupported, "it is not known which files git tracks ({note})"));
    }
    // Now, so that `diff` says this also during the run, and after a crash.
    runs.ledger.change(run.number, false, |run| run.plain_notes = vec![NOT_RECORDED.to_owned()])?;
    fs.enable_plain_builds(builds);
    Ok(decide(runs, run, &fs, &found))
}

pub(super) fn admit(runs: &Runs, run: &RunStatus, path: &Path) -> CodedResult<PlainDirectories> {
    let inner = inner_path(run, path).ok_or_else(|| error!(InvalidInput, "it is outside the project"))?;
    Ok(decide(runs, run, &files_of(runs, run)?.fs, &[inner]))
}

fn decide(runs: &Runs, run: &RunStatus, fs: &HostFs, paths: &[Vec<u8>]) -> PlainDirectories {
    let mut decided = PlainDirectories::default();
    for path in paths {
        let shown = Path::new(OsStr::from_bytes(path));
        match fs.admit(path, &|paths| runs.held.first_guarded(run.number, paths)) {
            Ok(number) => decided.admitted.push(PlainDirectory {
                path: RawPath(run.directory.0.join(shown)),
                device: rustix::fs::makedev(number.device.0, number.device.1),
                inode: number.inode,
            }),
            Err(Refusal::Source) => {}
            Err(refusal) => decided.notices.push(format!("--plain-builds leaves out {}: {refusal}", printable(shown))),
        }
    }
    decided
}

/// Names the files that a run has changed in its plain build directories, and that their owner may run.
pub(super) fn runnable_notice(fs: &HostFs) -> Option<String> {
    match fs.plain_builds()?.runnable() {
        Ok(runnable) => Some(format!("{}. With --plain-builds, they have no diff", runnable_sentence(&runnable)?)),
        Err(error) => Some(format!("cannot tell which programs have changed in the build directories: {error}")),
    }
}
