//! Turns the record of a run or branch into the steps of each path.

use std::collections::{BTreeMap, HashMap};

use nexus_kernel::Result;

use super::file::{File, Source};
use crate::branch::Branch;
use crate::record::{Blob, Content, Interval, Record, Store, Stored, Version};
use crate::tree::Tree;

/// A change to carry over to the current state of a path. `None` stands for no file.
#[derive(Clone)]
pub struct Step {
    pub base: Option<File>,
    pub target: Option<File>,
    /// It holds changes of others too.
    pub is_mixed: bool,
}

/// The steps of each path, in the order in which they are taken.
pub type Steps = BTreeMap<Vec<u8>, Vec<Step>>;

fn saved(store: &Store, record: &Record, version: &Version) -> Option<File> {
    let stored = version.stored()?;
    let size = store.status(stored.blob)?.inode.size;
    // Without a power cut, another size means that a program went on writing to the deleted file.
    let version = Version { content: Content::File(Stored { size, ..stored }), ..version.clone() };
    (size == stored.size || !record.had_power_cut)
        .then(|| File { version, source: Source::Saved(store.path(stored.blob)) })
}

/// The versions of a run.
pub struct RunVersions<'a> {
    tree: &'a Tree,
    store: &'a Store,
    record: &'a Record,
    /// For each blob that the run has found, the first path that it had.
    pub origins: HashMap<Blob, &'a [u8]>,
    /// For each of those, the intervals that have left it, by path and position.
    holders: HashMap<Blob, Vec<(&'a [u8], usize)>>,
}

impl<'a> RunVersions<'a> {
    pub fn new(tree: &'a Tree, store: &'a Store, record: &'a Record) -> RunVersions<'a> {
        let intervals = || {
            record.paths.iter().flat_map(|(path, all)| all.iter().enumerate().map(move |(at, one)| (&**path, at, one)))
        };
        let blob =
            |version: &Option<Version>| Some(version.as_ref()?.stored().filter(|stored| !stored.is_below_branch)?.blob);
        let origins: HashMap<_, _> = intervals().filter_map(|(path, _, one)| Some((blob(&one.found)?, path))).collect();
        let mut holders = HashMap::<_, Vec<_>>::new();
        for (path, at, one) in intervals() {
            if let Some(blob) = blob(&one.left).filter(|blob| origins.contains_key(blob)) {
                holders.entry(blob).or_default().push((path, at));
            }
        }
        RunVersions { tree, store, record, origins, holders }
    }

    /// Returns the steps that take back the intervals from the checkpoint `since` on.
    pub fn reverting(&self, path: &[u8], intervals: &[Interval], since: u32) -> Result<Vec<Step>> {
        let step = |one: &Interval| {
            let file = |version: &Option<Version>| version.as_ref().map(|version| self.file(path, version)).transpose();
            Ok(Step { base: file(&one.left)?, target: file(&one.found)?, is_mixed: one.is_mixed })
        };
        intervals.iter().rev().take_while(|one| one.checkpoint >= since).map(step).collect()
    }

    fn file(&self, path: &[u8], version: &Version) -> Result<File> {
        let unknown = File { version: version.clone(), source: Source::None };
        let Some(stored) = version.stored() else { return Ok(unknown) };
        if let Some(file) = saved(self.store, self.record, version) {
            return Ok(file);
        }
        let host = Tree { host: self.tree.host.clone(), branch: None };
        let live = match stored.is_below_branch {
            true => File::now(&host, path)?,
            false if self.origins.contains_key(&stored.blob) => self.successor(stored.blob)?,
            // A file that is still as the run left it needs no copy.
            false => File::now(self.tree, path)?.filter(|now| {
                now.version.mtime == version.mtime
                    && now.version.stored().is_some_and(|now| now.number == stored.number && now.size == stored.size)
            }),
        };
        let Some((size, live)) = live.and_then(|live| Some((live.size()?, live))) else { return Ok(unknown) };
        let is_edited = self.origins.contains_key(&stored.blob) && self.is_edited(stored.blob, &live);
        let mtime = if is_edited { live.version.mtime } else { version.mtime };
        Ok(File {
            version: Version { content: Content::File(Stored { size, ..stored }), mtime, ..version.clone() },
            source: live.source,
        })
    }

    /// Whether others have written to a file since the run moved it.
    fn is_edited(&self, blob: Blob, live: &File) -> bool {
        let mut left = self
            .holders
            .get(&blob)
            .into_iter()
            .flatten()
            .filter_map(|(path, at)| self.record.paths.get(*path)?.get(*at)?.left.as_ref());
        !left.any(|left| left.mtime == live.version.mtime)
    }

    /// Finds a content that the run has only moved, and so not saved. Others may have edited it since.
    fn successor(&self, mut blob: Blob) -> Result<Option<File>> {
        // Each turn leads to a later blob.
        loop {
            let mut later = None;
            for (path, at) in self.holders.get(&blob).into_iter().flatten() {
                let Some(next) = self.record.paths.get(*path).and_then(|all| all.get(at + 1)) else {
                    match File::now(self.tree, path)? {
                        Some(now) if now.size().is_some() => return Ok(Some(now)),
                        _ => continue,
                    }
                };
                later = later
                    .or(next.found.as_ref().filter(|found| found.stored().is_some_and(|stored| stored.blob > blob)));
            }
            let Some((version, stored)) = later.and_then(|version| Some((version, version.stored()?))) else {
                return Ok(None);
            };
            if let Some(file) = saved(self.store, self.record, version) {
                return Ok(Some(file));
            }
            blob = stored.blob;
        }
    }
}

/// The changes of a branch.
pub struct BranchSteps {
    pub steps: Steps,
    /// The paths whose file the branch has written in place, if at all.
    pub in_place: std::collections::HashSet<Vec<u8>>,
}

/// Returns a step for each path that a branch has recorded: from its last merge, or `again` from the start.
pub fn of_branch(branch: &Branch, record: &Record, again: bool) -> Result<BranchSteps> {
    let files = Tree { host: branch.files.clone(), branch: None };
    let mut found = BranchSteps { steps: Steps::new(), in_place: Default::default() };
    for (path, bases) in &record.paths {
        let Some(interval) = (if again { bases.first() } else { bases.last() }) else { continue };
        let known = |version: &Version| {
            saved(&branch.store, record, version)
                .unwrap_or_else(|| File { version: version.clone(), source: Source::None })
        };
        let base = interval.found.as_ref().map(known);
        let mut target = File::now(&files, path)?;
        // A scaffold has no attributes of its own.
        let is_scaffold = target.as_ref().is_some_and(File::is_dir)
            && !record.whiteouts.contains(path)
            && bases.iter().all(|one| one.is_open && one.found.is_some());
        if is_scaffold || target.is_none() && !record.whiteouts.contains(path) && bases.len() == 1 {
            target = base.clone();
        }
        let number = |version: &Version| version.stored().map(|stored| stored.number);
        let copied = bases.first().filter(|first| !first.is_open).and_then(|first| number(first.left.as_ref()?));
        if copied.is_some() && copied == target.as_ref().and_then(|target| number(&target.version)) {
            found.in_place.insert(path.clone());
        }
        // The file is a copy of the base, or is the merged one itself, and a change would have given it another time.
        if let Some((old, new)) = base.as_ref().zip(target.as_mut())
            && matches!(old.source, Source::None)
            && old.size() == new.size()
            && old.version.mtime == new.version.mtime
            && number(&new.version).is_some_and(|new| Some(new) == copied || Some(new) == number(&old.version))
        {
            new.version.content = old.version.content.clone();
        }
        found.steps.insert(path.clone(), vec![Step { base, target, is_mixed: false }]);
    }
    Ok(found)
}
