//! [`PlainBuilds`]: decides which build directories a run may use directly, and guards their boundaries.
//!
//! The sandbox mounts an *admitted* directory over its view, so no rule, log or record applies in it. A process that has it
//! open cannot be made to let go. Therefore:
//!
//! - A directory is admitted only if it has nothing to protect. The owner's rules ignore it, as they were before the command
//!   started. It has no file that is tracked or guarded, was moved there by the run, or has a hard link outside.
//! - From then on, nothing is renamed or linked across its boundary, and it keeps its name. Linux refuses that between mounts,
//!   but a command can also reach the directory below its mount, through a descriptor that it has opened before.
//!
//! For example, `mv config target` does not get `target` admitted, because the run has found those files elsewhere.
//! `mkdir target` does, and `mv config target/` then copies what the run may read.

use std::collections::{HashMap, VecDeque};
use std::ffi::OsStr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_history::rules::ignore::{IgnoreRules, is_plain_build_name};
use nexus_history::rules::path::{file_name, is_within, join, lineage, names};
use nexus_history::rules::runnable::{Candidate, Role, Runnable};
use nexus_history::rules::units::GIT;
use nexus_kernel::util::text::printable;
use nexus_kernel::{Error, Result};
use parking_lot::Mutex;
use rustix::fs::{FileType, OFlags};

use crate::disk::{ChangeClock, FileNumber, OwnerAccess, Root, Status};
use crate::recorder::Recorder;

/// The search for build directories and ignore rules ends after this many directories.
const MAX_SEARCHED: usize = 100_000;
/// Each admitted directory takes a descriptor and a mount.
const MAX_ADMITTED: usize = 500;
/// The most files in one directory that are examined.
const MAX_ENTRIES: usize = 1_000_000;

/// Why a directory with the name of a build directory stays in the view.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    /// It is a directory of sources, which needs no notice.
    #[error("git tracks it")]
    Source,
    #[error("it is no build directory")]
    OtherName,
    #[error("the project's .gitignore files did not ignore it when the run started")]
    NotIgnored,
    #[error("git tracks a file in it")]
    Tracked,
    #[error("--read, --hide or --read-only applies there")]
    Excluded,
    #[error("{} is hidden or protected", printable(.0))]
    Guarded(PathBuf),
    #[error("the run has moved {} there", printable(.0))]
    Moved(PathBuf),
    #[error("{} has a hard link outside it. Delete the directory, and build it again in a run", printable(.0))]
    Linked(PathBuf),
    #[error("files were renamed while it was examined")]
    Disturbed,
    #[error("{MAX_ADMITTED} directories are the most for one run")]
    TooMany,
    #[error("it cannot be examined: {0}")]
    Unreadable(#[from] Error),
}

/// Gets the paths of a directory and of all in it, parents first. Returns the first that the run's rules guard.
pub(crate) type FindGuarded<'a> = &'a dyn Fn(&[&[u8]]) -> Result<Option<Vec<u8>>>;

pub struct PlainBuilds {
    recorder: Arc<Recorder>,
    owner_rules: IgnoreRules,
    /// No directory at, above or below these paths is admitted.
    excluded: Vec<Vec<u8>>,
    admitted: Mutex<HashMap<FileNumber, Admitted>>,
}

struct Admitted {
    /// It keeps the directory's number from being reused, and follows the renames above it.
    dir: OwnedFd,
    since: ChangeClock,
    /// Its path, until its content has been examined.
    examined_at: Option<Vec<u8>>,
    /// A rename or link has come in between, so the examination may have missed a file.
    is_disturbed: bool,
}

struct Entry {
    path: Vec<u8>,
    status: Status,
}

/// A directory whose boundary is guarded, and whose content has yet to be examined.
pub(crate) struct Enclosed {
    path: Vec<u8>,
    number: FileNumber,
}

fn reported(path: &[u8]) -> PathBuf {
    OsStr::from_bytes(path).into()
}

/// Whether one path is at or below the other.
fn overlap(one: &[u8], other: &[u8]) -> bool {
    is_within(one, other) || is_within(other, one)
}

impl PlainBuilds {
    /// Reads the owner's rules, so it must be called before the command starts. Also returns the build directories.
    pub fn start(recorder: Arc<Recorder>, excluded: Vec<Vec<u8>>) -> Result<(PlainBuilds, Vec<Vec<u8>>)> {
        let rules = recorder.tree.project().ignore_rules()?;
        rules.load(b"")?;
        let mut found = Vec::new();
        let mut pending = VecDeque::from([Vec::new()]);
        for _ in 0..MAX_SEARCHED {
            let Some(dir) = pending.pop_front() else { break };
            let has_rules = |name: &[u8]| name == GIT || name == b".gitignore";
            let is_wanted =
                |name: &[u8], kind| has_rules(name) || matches!(kind, FileType::Directory | FileType::Unknown);
            // What cannot be listed stays in the view.
            let Ok(entries) = recorder.tree.host.list_some(&dir, is_wanted, MAX_SEARCHED) else { continue };
            for entry in entries {
                if has_rules(&entry.name) {
                    rules.load(&dir)?;
                } else if entry.status.is_dir() && is_plain_build_name(&entry.name) {
                    found.push(join(&dir, &entry.name));
                } else if entry.status.is_dir() {
                    pending.push_back(join(&dir, &entry.name));
                }
            }
        }
        Ok((PlainBuilds { recorder, owner_rules: rules.freeze(), excluded, admitted: Mutex::default() }, found))
    }

    /// Says which of git's indexes could not be read. Without them, nobody can tell which files are tracked.
    pub fn unread_indexes(&self) -> Vec<String> {
        self.owner_rules.notes()
    }

    fn host(&self) -> &Root {
        &self.recorder.tree.host
    }

    /// The first half of admitting a directory. No rename or link may be in progress.
    pub(crate) fn enclose(&self, path: &[u8]) -> std::result::Result<Enclosed, Refusal> {
        if !is_plain_build_name(file_name(path)) || names(path).any(|name| matches!(name, GIT | b"." | b"..")) {
            return Err(Refusal::OtherName);
        }
        match (self.owner_rules.ignores(path, true)?, self.owner_rules.tracks(path)?) {
            (true, false) => {}
            (true, true) => return Err(Refusal::Tracked),
            (false, false) => return Err(Refusal::NotIgnored),
            (false, true) => return Err(Refusal::Source),
        }
        if self.excluded.iter().any(|other| overlap(path, other)) {
            return Err(Refusal::Excluded);
        }
        let dir = self.host().directory(path, OFlags::PATH)?;
        let number = Status::of(&dir)?.number;
        let mut admitted = self.admitted.lock();
        if admitted.len() >= MAX_ADMITTED {
            admitted.retain(|_, one| !one.is_deleted());
        }
        if admitted.len() >= MAX_ADMITTED || admitted.contains_key(&number) {
            return Err(Refusal::TooMany);
        }
        admitted.insert(
            number,
            Admitted { dir, since: ChangeClock::now(), examined_at: Some(path.to_vec()), is_disturbed: false },
        );
        Ok(Enclosed { path: path.to_vec(), number })
    }

    /// The second half, during which the run goes on.
    pub(crate) fn examine(
        &self,
        enclosed: Enclosed,
        find_guarded: FindGuarded<'_>,
    ) -> std::result::Result<FileNumber, Refusal> {
        let checked = self.check_content(&enclosed.path, find_guarded);
        let mut admitted = self.admitted.lock();
        let mut one = admitted.remove(&enclosed.number).ok_or(Error::NotFound)?;
        checked?;
        if one.is_disturbed {
            return Err(Refusal::Disturbed);
        }
        one.examined_at = None;
        admitted.insert(enclosed.number, one);
        Ok(enclosed.number)
    }

    fn check_content(&self, top: &[u8], find_guarded: FindGuarded<'_>) -> std::result::Result<(), Refusal> {
        let entries = self.entries(top)?;
        let mut names_inside = HashMap::<FileNumber, u32>::new();
        for Entry { status, .. } in &entries {
            *names_inside.entry(status.number).or_default() += 1;
        }
        for Entry { path, status } in &entries {
            if file_name(path) == GIT {
                return Err(Refusal::Guarded(reported(path)));
            }
            if !status.is_dir() && names_inside.get(&status.number).is_none_or(|inside| *inside < status.inode.nlink) {
                return Err(Refusal::Linked(reported(path)));
            }
        }
        let paths: Vec<&[u8]> = std::iter::once(top).chain(entries.iter().map(|entry| &*entry.path)).collect();
        if let Some(path) = self.first_moved(top, &paths) {
            return Err(Refusal::Moved(reported(&path)));
        }
        match find_guarded(&paths)? {
            Some(path) => Err(Refusal::Guarded(reported(&path))),
            None => Ok(()),
        }
    }

    /// Returns the old path of the first file that the run has not created, and has moved to one of these paths.
    fn first_moved(&self, top: &[u8], paths: &[&[u8]]) -> Option<Vec<u8>> {
        let recording = self.recorder.lock();
        let record = recording.record();
        if let Some(moved) = record.moves.iter().find(|moved| overlap(&moved.paths.to, top)) {
            return Some(moved.paths.from.clone());
        }
        let is_created = |path: &Vec<u8>| {
            record.paths.get(path).and_then(|intervals| intervals.first()).is_some_and(|first| first.found.is_none())
        };
        paths.iter().filter_map(|path| record.origin(path)).find(|origin| !is_created(origin))
    }

    /// Lists all below a directory, parents first. It fails at a mount point.
    fn entries(&self, top: &[u8]) -> Result<Vec<Entry>> {
        // A mode must not keep a file from being seen.
        let _access = OwnerAccess::begin();
        let mut entries = Vec::new();
        let mut pending = vec![top.to_vec()];
        while let Some(dir) = pending.pop() {
            self.host().directory(&dir, OFlags::PATH)?;
            for listed in self.host().list(&dir)? {
                let path = join(&dir, &listed.name);
                if listed.status.is_dir() {
                    pending.push(path.clone());
                }
                entries.push(Entry { path, status: listed.status });
            }
            if entries.len() > MAX_ENTRIES {
                return Err(Error::FileTooLarge);
            }
        }
        Ok(entries)
    }

    /// Must precede each rename and link. Refuses one across the boundary of an admitted directory.
    pub(crate) fn check_boundary(&self, from: &[u8], to: &[u8]) -> Result<()> {
        for one in self.admitted.lock().values_mut() {
            if let Some(path) = &one.examined_at {
                one.is_disturbed |= overlap(path, from) || overlap(path, to);
            }
        }
        if self.admitted_around(from)? == self.admitted_around(to)? { Ok(()) } else { Err(Error::CrossZone) }
    }

    /// Returns the admitted directory at or above a path.
    fn admitted_around(&self, path: &[u8]) -> Result<Option<FileNumber>> {
        for dir in lineage(path) {
            if is_plain_build_name(file_name(dir))
                && let Some(status) = self.host().status(dir)?
                && self.admitted.lock().contains_key(&status.number)
            {
                return Ok(Some(status.number));
            }
        }
        Ok(None)
    }

    /// Finds the files that have changed in the admitted directories, and that their owner may run. No record has those
    /// changes, so the ctime tells, which a command cannot set.
    pub fn runnable(&self) -> Result<Runnable> {
        let project = self.recorder.tree.project().dir;
        let mut candidates = Vec::new();
        for admitted in self.admitted.lock().values() {
            let Some(top) = admitted.path_in(&project)? else { continue };
            for Entry { path, status: Status { inode, .. } } in self.entries(&top)? {
                if !admitted.since.has_passed(inode.ctime)
                    && let Some(role) = Role::of(&path, inode.kind, inode.mode)
                {
                    let is_new = !admitted.since.has_passed(inode.btime);
                    candidates.push(Candidate { path, top_len: top.len(), role, is_new });
                }
            }
        }
        Ok(Runnable::choose(candidates, |_| true))
    }
}

impl Admitted {
    fn is_deleted(&self) -> bool {
        match Status::of(&self.dir) {
            Ok(status) => status.inode.nlink == 0,
            Err(error) => matches!(error, Error::NotFound | Error::Stale),
        }
    }

    /// Returns `None` if the directory has been deleted, or has left the project.
    fn path_in(&self, project: &Path) -> Result<Option<Vec<u8>>> {
        if self.is_deleted() {
            return Ok(None);
        }
        let path = std::fs::read_link(format!("/proc/self/fd/{}", self.dir.as_raw_fd()))
            .map_err(|error| Error::from_io("find a build directory", &error))?;
        Ok(path.strip_prefix(project).ok().map(|inner| inner.as_os_str().as_bytes().to_vec()))
    }
}
