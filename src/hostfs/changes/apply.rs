//! Applies a plan to a tree, through a recorder of its own, so that it can be undone in turn.
//!
//! That cannot be atomic. So all new content is first *staged* beside the recorder, and the *intent* is made durable.
//! Each action checks that its path is still as planned, so after a crash the whole intent can simply run again.

use std::collections::{BTreeSet, HashMap};
use std::io::Write;
use std::path::{Path, PathBuf};

use nexus_kernel::model::FileKind;
use nexus_kernel::util::failpoint;
use nexus_kernel::{Clock, Error, Result, SystemClock};
use rustix::fs::{FileType, Mode, OFlags};
use serde::{Deserialize, Serialize};

use super::file::{File, Source};
use super::plan::Plan;
use super::three_way::Outcome;
use crate::disk::{Location, OrError, Root, copy_content, set_times, split, write_xattrs};
use crate::record::{Content, Version};
use crate::recorder::{Recorder, Recording, TEMPORARY_NAME};

const INTENT: &str = "intent";
const STAGED: &str = "staged";
/// With more staged files, syncing their file system is cheaper than syncing each.
const MAX_SYNCED_FILES: usize = 64;

/// The change of one path. Its fields are the intent's format.
#[derive(Serialize, Deserialize)]
struct Action {
    path: Vec<u8>,
    expected: Option<Version>,
    wanted: Option<Version>,
    /// The staged file with the action's number has the new content.
    is_staged: bool,
    in_place: bool,
}

/// How the new version of a path is written.
pub struct Manner {
    /// Into the existing file, and not in its place.
    pub in_place: bool,
    /// With its old modification time, and not the current one.
    pub keeps_time: bool,
}

/// A path that could not be changed.
pub struct Failure {
    pub path: Vec<u8>,
    pub error: Error,
}

/// Applies a plan through `recorder`, which is stored in `home`. The files in `consumed` are not needed afterwards.
pub fn apply(
    plan: &Plan<'_>,
    recorder: &Recorder,
    home: &Path,
    consumed: &BTreeSet<PathBuf>,
    manner: &mut dyn FnMut(&[u8], &Outcome) -> Manner,
) -> Result<Vec<Failure>> {
    let staged = home.join(STAGED);
    std::fs::create_dir_all(&staged).or_error()?;
    let mut stager = Stager {
        root: Root::open(&staged.canonicalize().or_error()?)?,
        plan,
        consumed,
        first: HashMap::new(),
        copies: Vec::new(),
    };
    let mut actions = Vec::new();
    for (path, outcome) in plan.changes() {
        let Manner { in_place, keeps_time } = manner(path, outcome);
        let is_new_content = |result: &&File| {
            result.size().is_some() && !outcome.now.as_ref().is_some_and(|now| now.source.is(&result.source))
        };
        let content = outcome.result.as_ref().filter(is_new_content);
        let is_program = |file: &File| file.version.mode & 0o111 != 0;
        let in_place = in_place
            && outcome
                .now
                .iter()
                .chain(&outcome.result)
                .all(|file| !is_program(file) && file.version.mode & 0o200 != 0);
        content.map(|file| stager.stage(actions.len(), file)).transpose()?;
        let mut wanted = outcome.result.as_ref().map(|result| result.version.clone());
        if let Some(wanted) = wanted.as_mut().filter(|_| content.is_some() && !keeps_time) {
            wanted.mtime = SystemClock.now();
        }
        let expected = outcome.now.as_ref().map(|now| now.version.clone());
        actions.push(Action { path: path.clone(), expected, wanted, is_staged: content.is_some(), in_place });
    }
    match stager.copies.len() > MAX_SYNCED_FILES {
        true => stager.root.sync_all()?,
        false => {
            stager.copies.iter().try_for_each(|name| std::fs::File::open(staged.join(name))?.sync_all()).or_error()?
        }
    }
    let encoded = postcard::to_allocvec(&actions).map_err(|error| Error::Io(format!("encode the intent: {error}")))?;
    let partial = staged.join(INTENT);
    let write = || {
        std::fs::File::create(&partial).and_then(|mut file| file.write_all(&encoded).and_then(|()| file.sync_all()))?;
        std::fs::rename(&partial, home.join(INTENT))?;
        [&*staged, home].into_iter().chain(home.parent()).try_for_each(|dir| std::fs::File::open(dir)?.sync_all())
    };
    write().or_error()?;
    execute(&actions, recorder, home)
}

/// Finishes the undo or merge whose recorder is stored in `home`, if a crash has interrupted it. Returns the paths that
/// it could not change.
pub fn finish_interrupted(recorder: &Recorder, home: &Path) -> Result<Vec<PathBuf>> {
    let Some(encoded) = crate::disk::unless_absent(std::fs::read(home.join(INTENT)).or_error())? else {
        let _ = std::fs::remove_dir_all(home.join(STAGED));
        return Ok(Vec::new());
    };
    let actions: Vec<Action> =
        postcard::from_bytes(&encoded).map_err(|error| Error::Corrupt(format!("the intent: {error}")))?;
    Ok(execute(&actions, recorder, home)?.iter().map(|failure| nexus_history::plain::reported(&failure.path)).collect())
}

struct Stager<'a> {
    root: Root,
    plan: &'a Plan<'a>,
    consumed: &'a BTreeSet<PathBuf>,
    /// The first staged file of each source, whose other names become hard links again.
    first: HashMap<crate::FileNumber, String>,
    copies: Vec<String>,
}

impl Stager<'_> {
    fn stage(&mut self, number: usize, file: &File) -> Result<()> {
        let name = number.to_string();
        let staged = self.root.locate(name.as_bytes())?;
        let is_linked = match &file.source {
            Source::Saved(path) => {
                self.consumed.contains(path)
                    && rustix::fs::linkat(rustix::fs::CWD, path, &staged.dir, staged.name, rustix::fs::AtFlags::empty())
                        .is_ok()
            }
            // The plan moves the file.
            Source::Live { root, path } if std::ptr::eq(&**root, self.plan.tree.writable()) => {
                let is_vacated = |outcome: &Outcome| outcome.result.is_none();
                self.plan.outcomes.get(path).is_some_and(is_vacated) && root.locate(path)?.link_to(&staged).is_ok()
            }
            _ => false,
        };
        if is_linked {
            return Ok(());
        }
        let source = if file.size() == Some(0) {
            file.source.open().ok()
        } else if let Source::Bytes(_) = file.source {
            None
        } else {
            Some(file.source.open()?)
        };
        let number = source.as_ref().map(crate::disk::Status::of).transpose()?.map(|status| status.number);
        if let Some(first) = number.and_then(|number| self.first.get(&number)) {
            return self.root.locate(first.as_bytes())?.link_to(&staged);
        }
        let mut copy = staged.open(OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL, 0o600)?;
        match (&source, &file.source) {
            (Some(source), _) => copy_content(source, &copy)?,
            (None, Source::Bytes(bytes)) => copy.write_all(bytes).or_error()?,
            (None, _) => {}
        }
        self.first.extend(number.map(|number| (number, name.clone())));
        self.copies.push(name);
        Ok(())
    }
}

fn execute(actions: &[Action], recorder: &Recorder, home: &Path) -> Result<Vec<Failure>> {
    let staged = Root::open(&home.join(STAGED).canonicalize().or_error()?)?;
    let mut executor = Executor { recording: recorder.lock(), staged, failures: Vec::new() };
    let is_dir = |version: &Option<Version>| version.as_ref().is_some_and(Version::is_dir);
    for action in actions.iter().rev() {
        if action.expected.is_some() && (action.wanted.is_none() || is_dir(&action.expected) != is_dir(&action.wanted))
        {
            executor.attempt(action, |executor| executor.remove(action));
        }
    }
    failpoint::reach("tracked.removed");
    // What refers to git's objects comes after them.
    let is_late = |action: &Action| {
        !is_dir(&action.wanted) && !nexus_history::plain::names(&action.path).any(|name| name == b"objects")
    };
    for late in [false, true] {
        for (number, action) in actions.iter().enumerate().filter(|(_, action)| is_late(action) == late) {
            if let Some(wanted) = &action.wanted {
                executor.attempt(action, |executor| executor.put(number, action, wanted));
                failpoint::reach("tracked.written");
            }
        }
    }
    // A directory gets its mode and time last.
    for action in actions.iter().rev() {
        if let Some(wanted) = action.wanted.as_ref().filter(|wanted| wanted.is_dir()) {
            executor.attempt(action, |executor| executor.finish_directory(action, wanted));
        }
    }
    executor.recording.sync()?;
    std::fs::remove_file(home.join(INTENT)).and_then(|()| std::fs::remove_dir_all(home.join(STAGED))).or_error()?;
    Ok(executor.failures)
}

struct Executor<'a> {
    recording: Recording<'a>,
    staged: Root,
    failures: Vec<Failure>,
}

impl Executor<'_> {
    /// Runs a part of an action. A read-only directory is made writable for the moment.
    fn attempt(&mut self, action: &Action, part: impl Fn(&mut Self) -> Result<()>) {
        let mut result = part(self);
        if result == Err(Error::AccessDenied)
            && let Ok(dir) = self.recording.tree.writable().locate(split(&action.path).0)
            && let Ok(status) = dir.status()
            && dir.set_mode(status.inode.mode | 0o700).is_ok()
        {
            result = part(self).and(dir.set_mode(status.inode.mode));
        }
        self.failures.extend(result.err().map(|error| Failure { path: action.path.clone(), error }));
    }

    /// Whether the path is as the plan expects it, or as an interrupted attempt has left it.
    fn is_as_expected(&self, action: &Action) -> Result<bool> {
        let now = self.recording.tree.status(&action.path)?;
        let describes = |version: &Option<Version>| match (version, &now) {
            (Some(version), Some(now)) => version.describes(now),
            (version, now) => version.is_none() && now.is_none(),
        };
        let own = self.recording.record().last(&action.path).filter(|last| !last.is_mixed);
        Ok(describes(&action.expected) || own.is_some_and(|own| describes(&own.left)))
    }

    fn remove(&mut self, action: &Action) -> Result<()> {
        let was_dir = action.expected.as_ref().is_some_and(Version::is_dir);
        match self.recording.tree.status(&action.path)? {
            Some(now) if now.is_dir() != was_dir && action.wanted.is_some() => Ok(()),
            Some(_) if self.is_as_expected(action)? => self.recording.remove(&action.path, was_dir),
            Some(_) => Err(Error::Conflict),
            None => Ok(()),
        }
    }

    fn put(&mut self, number: usize, action: &Action, wanted: &Version) -> Result<()> {
        let path = &*action.path;
        let now = self.recording.tree.status(path)?;
        let name = number.to_string();
        if now.is_some_and(|now| now.is_dir()) && wanted.is_dir()
            || action.is_staged && self.staged.status(name.as_bytes())?.is_none()
        {
            return Ok(());
        }
        if !self.is_as_expected(action)? {
            return Err(Error::Conflict);
        }
        let staged = self.staged.locate(name.as_bytes())?;
        match &wanted.content {
            Content::Directory => {
                self.recording.create(path, |new| rustix::fs::mkdirat(&new.dir, new.name, Mode::RWXU).or_error())
            }
            Content::File(_) if !action.is_staged => {
                self.recording.make_private(path)?;
                self.recording.set_attributes(path, |file| set_attributes(file, wanted))
            }
            Content::File(_) if action.in_place && now.is_some_and(|now| now.is_regular()) => {
                self.recording.make_private(path)?;
                let file = self.recording.tree.for_change(path)?.open(OFlags::WRONLY, 0)?;
                let source = staged.open_regular()?;
                let written = self.recording.write(Some(path), &file, || copy_content(&source, &file));
                failpoint::reach("tracked.rewritten");
                written.and_then(|_| self.recording.set_attributes(path, |file| set_attributes(file, wanted)))?;
                staged.remove(false)
            }
            Content::File(_) => {
                match set_attributes(&staged, wanted).and_then(|()| self.recording.replace(path, &staged)) {
                    Err(Error::CrossZone) => {
                        staged.set_mode(0o600)?;
                        let copy = |new: &Location<'_>| {
                            copy_content(
                                &staged.open_regular()?,
                                &new.open(OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL, 0o600)?,
                            )
                        };
                        self.replace_with(path, wanted, copy).and_then(|()| staged.remove(false))
                    }
                    moved => moved,
                }
            }
            Content::Symlink(target) => {
                self.replace_with(path, wanted, |new| rustix::fs::symlinkat(&**target, &new.dir, new.name).or_error())
            }
            Content::Special { kind, device } => self.replace_with(path, wanted, |new| {
                rustix::fs::mknodat(
                    &new.dir,
                    new.name,
                    FileType::from_raw_mode(kind.mode_bits()),
                    Mode::empty(),
                    (*device).into(),
                )
                .or_error()
            }),
        }
    }

    /// Makes a file under a temporary name, and moves it to `path`.
    fn replace_with(
        &mut self,
        path: &[u8],
        wanted: &Version,
        make: impl FnOnce(&Location<'_>) -> Result<()>,
    ) -> Result<()> {
        let tree = self.recording.tree;
        let near = if tree.branch.is_some() { self.staged.locate(b"")? } else { tree.host.locate(path)? };
        let new = near.sibling(TEMPORARY_NAME)?;
        let _ = new.remove(false);
        let made = make(&new).and_then(|()| set_attributes(&new, wanted));
        made.and_then(|()| self.recording.replace(path, &new)).inspect_err(|_| drop(new.remove(false)))
    }

    fn finish_directory(&mut self, action: &Action, wanted: &Version) -> Result<()> {
        let Some(now) = self.recording.tree.status(&action.path)?.filter(|now| now.is_dir()) else { return Ok(()) };
        let existed = action.expected.as_ref().is_some_and(Version::is_dir);
        let wanted = Version { mtime: if existed { now.inode.mtime } else { wanted.mtime }, ..wanted.clone() };
        self.recording.set_attributes(&action.path, |dir| set_attributes(dir, &wanted))
    }
}

fn set_attributes(file: &Location<'_>, wanted: &Version) -> Result<()> {
    let inode = file.status()?.inode;
    // Only root can give a file away, and the content matters more.
    if inode.uid != wanted.uid || inode.gid != wanted.gid {
        let _ = file.set_owner(Some(wanted.uid), Some(wanted.gid));
    }
    write_xattrs(file, &wanted.xattrs)?;
    if inode.kind != FileKind::Symlink && file.status()?.inode.mode != wanted.mode {
        file.set_mode(wanted.mode)?;
    }
    match set_times(file, None, wanted.mtime) {
        Err(Error::NotPermitted) => Ok(()),
        set => set,
    }
}
