//! Lists and reads the versions of one path that a run has found and left.

use std::io::Read;

use nexus_history::rules::FileStat;
use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::{Error, Result};

use super::file::{File, Source};
use super::run_steps::RunVersions;
use crate::disk::{Digest, OwnerAccess};
use crate::record::Version;
use crate::recorder::Recorder;

/// A regular file as a run has found or left it.
pub struct SavedVersion {
    /// The run has left it, and not found it.
    pub is_left: bool,
    /// The checkpoint after which that was.
    pub checkpoint: u32,
    file: File,
}

impl SavedVersion {
    pub fn stat(&self) -> FileStat {
        self.file.stat()
    }

    /// Whether its content is known.
    pub fn is_saved(&self) -> bool {
        self.file.is_complete()
    }

    pub fn open(&self) -> Result<Box<dyn Read>> {
        let _access = OwnerAccess::begin();
        Ok(if self.file.size() == Some(0) { Box::new(std::io::empty()) } else { Box::new(self.file.source.open()?) })
    }
}

/// Returns the versions of a path, oldest first, also those whose changes have been undone, and the run's own that it has
/// superseded.
pub fn saved_versions(run: &Recorder, path: &[u8]) -> Result<Vec<SavedVersion>> {
    let _access = OwnerAccess::begin();
    let mut recording = run.lock();
    recording.settle_all()?;
    let record = recording.record();
    // A file in a directory that has moved as a whole has intervals under both its paths.
    let moved_to = record.moves.iter().find_map(|moved| moved.paths.apply(path));
    let moved_from = record.moves.iter().find_map(|moved| moved.paths.reversed().apply(path));
    let mut intervals = Vec::new();
    for at in [Some(path), moved_to.as_deref(), moved_from.as_deref()].into_iter().flatten() {
        intervals.extend(record.paths.get(at).into_iter().chain(record.undone.get(at)).flatten().map(|one| (at, one)));
    }
    intervals.cold_sort_by_key(|(_, one)| one.sequence);
    let mut all = Vec::new();
    if let Some(moved_to) = moved_to.as_ref().filter(|moved_to| !record.paths.contains_key(*moved_to)) {
        let is_first = intervals.first().is_none_or(|(_, first)| first.found.is_none());
        if let Some(file) = File::now(&run.tree, moved_to)?
            && is_first
        {
            all.push(SavedVersion { is_left: false, checkpoint: 0, file });
        }
    }
    let versions = RunVersions::new(&run.tree, &run.store, record);
    let mut superseded = run.store.superseded.lock().of(path)?.into_iter().peekable();
    let ends: Vec<_> = intervals.iter().skip(1).map(|(_, next)| next.sequence).chain([u64::MAX]).collect();
    for ((at, one), end) in intervals.into_iter().zip(ends) {
        let recorded = |version: &Option<Version>| -> Result<Option<File>> {
            let Some(version) = version else { return Ok(None) };
            let mut file = versions.file(at, version)?;
            let actual = || file.source.open().and_then(|live| Digest::of_file(&live));
            if file.digest.is_some_and(|digest| actual() != Ok::<_, Error>(digest)) {
                file.source = Source::None;
            }
            Ok(Some(file))
        };
        let mut add = |is_left, file: Option<File>| {
            if let Some(file) = file
                && all.last().is_none_or(|last| !last.file.is_unchanged_content(&file))
            {
                all.push(SavedVersion { is_left, checkpoint: one.checkpoint, file });
            }
        };
        add(false, recorded(&one.found)?);
        while let Some(copy) = superseded.next_if(|copy| copy.position < end) {
            add(true, File::in_root(&copy.root, &copy.name)?);
        }
        add(true, recorded(&one.left)?);
    }
    all.retain(|one| one.file.size().is_some());
    Ok(all)
}
