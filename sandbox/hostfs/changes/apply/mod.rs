//! Applies a plan to a tree, through a recorder of its own, so that it can be undone in turn.
//!
//! That cannot be atomic. So all new content is first *staged* beside the recorder, and the *intent* is made durable.
//! Each action checks that its path is still as planned, so after a crash the whole intent can simply run again.

mod executor;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::Write;
use std::path::{Path, PathBuf};

use nexus_history::rules::attributes::may_be_running;
use nexus_history::rules::path::{names, reported};
use nexus_history::rules::units::GIT;
use nexus_kernel::util::atomic_file::{AtomicFile, SyncScope};
use nexus_kernel::util::cold::{ColdCollect, ColdSort};
use nexus_kernel::{Clock, Error, Result, SystemClock, Timestamp};
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use self::executor::execute;
use super::file::{File, Source};
use super::plan::{Outcome, Plan};
use crate::disk::{Location, OrError, OwnerAccess, Root, Status, copy_content};
use crate::record::{Blob, Renamed, SHARED_MODE, Store, Version, is_shared};
use crate::recorder::Recorder;

const NANOS_PER_SEC: u64 = 1_000_000_000;
const INTENT: &str = "intent";
const STAGED: &str = "staged";
/// With more staged files, syncing their file system is cheaper than syncing each.
const MAX_SYNCED_FILES: usize = 64;
/// A copy that can be avoided is made only if this much space stays free, which the journal may need.
const MARGIN_BYTES: u64 = 32 << 20;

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

/// What follows the actions in an intent. That of release 0.2.0 has nothing there.
#[derive(Default, Serialize, Deserialize)]
struct Order {
    /// The directories that are renamed before any action.
    moves: Vec<Renamed>,
    /// The numbers of the actions of each unit or rename. None of them begins unless all can be completed.
    groups: Vec<Vec<usize>>,
}

/// A path that could not be changed.
pub(crate) struct Failure {
    /// Where it is once the directories have moved.
    pub path: Vec<u8>,
    pub error: Error,
}

/// Applies a plan through `recorder`, which is stored in `home`. The blobs in `consumed` are not needed afterwards.
/// A file with new content gets the current time, unless `keeps_time` says so or it has only moved.
pub(super) fn apply(
    plan: &Plan<'_>,
    recorder: &Recorder,
    home: &Path,
    consumed: &BTreeSet<Blob>,
    keeps_time: &mut dyn FnMut(&[u8], &Outcome) -> bool,
) -> Result<Vec<Failure>> {
    let staged = home.join(STAGED);
    std::fs::create_dir_all(&staged).or_error()?;
    let mut stager = Stager {
        root: Root::open(&staged.canonicalize().or_error()?)?,
        store: &recorder.store,
        plan,
        consumed,
        first: HashMap::new(),
        copies: Vec::new(),
    };
    let mut actions = Vec::new();
    let mut touched = Vec::new();
    let mut groups = BTreeMap::<&[u8], Vec<usize>>::new();
    let sources: BTreeSet<_> = plan.outcomes.values().filter_map(|outcome| outcome.moved_from.as_ref()).cold_collect();
    for (number, (path, outcome)) in plan.changed().enumerate() {
        let is_new_content = |result: &&File| {
            result.size().is_some() && !outcome.now.as_ref().is_some_and(|now| now.is_unchanged_content(result))
        };
        let content = outcome.result.as_ref().filter(is_new_content);
        if let Some(file) = content {
            stager.stage(number, path, file)?;
            let is_only_moved =
                matches!(&file.source, Source::Live { path, .. } if Some(path) == outcome.moved_from.as_ref());
            if !is_only_moved && !keeps_time(path, outcome) {
                touched.push(Touched {
                    is_merged: matches!(file.source, Source::Bytes(_)),
                    mtime: file.version.mtime,
                    number,
                });
            }
        }
        let unit = plan.units.of(path).map(|unit| &unit.path);
        if let Some(group) = unit.or(outcome.moved_from.as_ref()).or(sources.get(path).copied()) {
            groups.entry(group).or_default().push(number);
        }
        actions.push(Action {
            path: plan.final_path(path),
            expected: outcome.now.as_ref().map(|now| now.version.clone()),
            wanted: outcome.result.as_ref().map(|result| result.version.clone()),
            is_staged: content.is_some(),
            in_place: content.is_some() && is_written_in_place(plan, path, outcome),
        });
    }
    stamp(&mut actions, touched);
    let order = Order { moves: plan.changes.moves.clone(), groups: groups.into_values().collect() };
    match stager.copies.len() > MAX_SYNCED_FILES {
        true => stager.root.sync_all()?,
        false => {
            stager.copies.iter().try_for_each(|name| std::fs::File::open(staged.join(name))?.sync_all()).or_error()?
        }
    }
    let encoded =
        postcard::to_vec(&(&actions, &order)).map_err(|error| Error::Io(format!("encode the intent: {error}")))?;
    let partial = staged.join(INTENT);
    AtomicFile::new(&home.join(INTENT)).temporary(&partial).write(&encoded, SyncScope::Content).or_error()?;
    // The intent and the staged files must be durable before the first change, so that the next daemon can go on.
    for dir in [&*staged, home].into_iter().chain(home.parent()) {
        std::fs::File::open(dir).or_error()?.sync_all().or_error()?;
    }
    execute(&actions, &order, recorder, home)
}

/// Whether programs that have the file open should see its new content. Git expects its files to be replaced.
fn is_written_in_place(plan: &Plan<'_>, path: &[u8], outcome: &Outcome) -> bool {
    let Some(now) = outcome.now.as_ref().filter(|now| now.size().is_some()) else { return false };
    plan.changes.of(path).first().is_some_and(|step| step.is_in_place)
        && now.version.mode & 0o200 != 0
        && !names(path).any(|name| name == GIT)
        && !may_be_running(path, now.version.mode, |len| now.source.read_at(0, len))
}

/// An action whose file gets the current time. The fields are in the order of their weight.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Touched {
    is_merged: bool,
    mtime: Timestamp,
    number: usize,
}

/// Sets the current time. Files keep the order of their times, a nanosecond apart, so that build output that was out of
/// date does not look fresh. Merged text is the newest.
fn stamp(actions: &mut [Action], mut touched: Vec<Touched>) {
    let now = SystemClock.now();
    touched.cold_sort();
    for (rank, equals) in
        touched.chunk_by(|one, next| one.is_merged == next.is_merged && one.mtime == next.mtime).enumerate()
    {
        let nanos = u64::from(now.nsec) + rank as u64;
        for one in equals {
            if let Some(wanted) = actions.get_mut(one.number).and_then(|action| action.wanted.as_mut()) {
                let sec = now.sec.saturating_add_unsigned(nanos / NANOS_PER_SEC);
                wanted.mtime = Timestamp { sec, nsec: (nanos % NANOS_PER_SEC) as u32 };
            }
        }
    }
}

/// Finishes the undo or merge whose recorder is stored in `home`, if a crash has interrupted it. Returns the paths that
/// it could not change.
pub fn finish_interrupted(recorder: &Recorder, home: &Path) -> Result<Vec<PathBuf>> {
    let Some(encoded) = crate::disk::unless_absent(std::fs::read(home.join(INTENT)).or_error())? else {
        let _ = std::fs::remove_dir_all(home.join(STAGED));
        return Ok(Vec::new());
    };
    let corrupt = |error| Error::Corrupt(format!("the intent: {error}"));
    let (actions, rest) = postcard::take_from_bytes::<Vec<Action>>(&encoded).map_err(corrupt)?;
    let order = if rest.is_empty() { Order::default() } else { postcard::from_bytes(rest).map_err(corrupt)? };
    let _access = OwnerAccess::begin();
    Ok(execute(&actions, &order, recorder, home)?.iter().map(|failure| reported(&failure.path)).collect())
}

struct Stager<'a> {
    root: Root,
    /// It is on the same disk as `root`.
    store: &'a Store,
    plan: &'a Plan<'a>,
    consumed: &'a BTreeSet<Blob>,
    /// The first staged file of each source, whose other names become hard links again.
    first: HashMap<SourceId, String>,
    copies: Vec<String>,
}

/// Tells the sources of staged files apart.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct SourceId {
    number: crate::FileNumber,
    /// The blobs of a shared copy were separate files, and become such again.
    blob: Option<Blob>,
}

impl SourceId {
    fn of(file: &File, source: &Status) -> SourceId {
        let is_shared = matches!(file.source, Source::Saved { .. }) && is_shared(source);
        SourceId { number: source.number, blob: if is_shared { file.blob() } else { None } }
    }
}

impl Stager<'_> {
    /// Stages a consumed blob by a link, which needs no space. Returns `false` if it has to be copied.
    fn take_saved(&mut self, name: &str, path: &[u8], file: &File, saved: &Location<'_>) -> Result<bool> {
        let status = saved.status()?;
        let id = SourceId::of(file, &status);
        // An undo that has failed may have changed the mode of a shared copy.
        let is_original = file.number().is_some_and(|number| number.inode == status.number.inode);
        let may_be_shared = is_shared(&status) || status.inode.nlink > 1 && !is_original;
        if may_be_shared {
            // Its other blobs would lose their content, so it is taken only to let an undo work on a full disk.
            if self.store.free_bytes() > MARGIN_BYTES.saturating_add(status.inode.allocated) {
                return Ok(false);
            }
            // A live file changes, so no blob may stay behind that shares it. One of another path stays if its undo fails.
            if self.first.contains_key(&id) || self.consumed_names(path, &status)? != status.inode.nlink as usize {
                return Ok(false);
            }
        }
        let is_linked = saved.link_to(&self.root.locate(name.as_bytes())?).is_ok();
        if is_linked {
            self.first.insert(id, name.to_owned());
        }
        Ok(is_linked)
    }

    /// How many of the consumed blobs of a path are names of one saved file.
    fn consumed_names(&self, path: &[u8], saved: &Status) -> Result<usize> {
        let mut names = BTreeSet::new();
        for file in self.plan.changes.of(path).iter().flat_map(|step| step.base.iter().chain(&step.target)) {
            if let Source::Saved { root, name } = &file.source
                && file.blob().is_some_and(|blob| self.consumed.contains(&blob))
                && root.status(name)?.is_some_and(|other| other.number == saved.number)
            {
                names.insert(name);
            }
        }
        Ok(names.len())
    }

    fn stage(&mut self, number: usize, path: &[u8], file: &File) -> Result<()> {
        let name = number.to_string();
        let staged = self.root.locate(name.as_bytes())?;
        let is_linked = match &file.source {
            // A branch's own store is not the run's to take from.
            Source::Saved { root, name: saved }
                if file.version.stored().is_some_and(|stored| !stored.is_below_branch) =>
            {
                file.blob().is_some_and(|blob| self.consumed.contains(&blob))
                    // With this mode, a live file would pass for a shared copy.
                    && file.version.mode != SHARED_MODE
                    && self.take_saved(&name, path, file, &root.locate(saved)?)?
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
        let id = source.as_ref().map(Status::of).transpose()?.map(|status| SourceId::of(file, &status));
        if let Some(first) = id.and_then(|id| self.first.get(&id)) {
            return self.root.locate(first.as_bytes())?.link_to(&staged);
        }
        let mut copy = staged.open(OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL, 0o600)?;
        match (&source, &file.source) {
            (Some(source), _) => copy_content(source, &copy)?,
            (None, Source::Bytes(bytes)) => copy.write_all(bytes).or_error()?,
            (None, _) => {}
        }
        self.first.extend(id.map(|id| (id, name.clone())));
        self.copies.push(name);
        Ok(())
    }
}
