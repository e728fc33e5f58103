//! The consistency check. It changes nothing but the list of damaged content.
//!
//! `names`, `files` and `pins` check the metadata against itself, and `blobs` checks it against the stored content.
//! Memory use is a few bytes per inode, plus the lists of blobs and pins.

mod blobs;
mod files;
mod finding;
mod marks;
mod names;
mod pins;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::ControlFlow;

use nexus_kernel::model::Blob;
use nexus_kernel::ports::metastore::MetaRead;
use nexus_kernel::{BlobId, Error, Result, Table, Zone};

use super::history;
use crate::SegmentStore;
use blobs::DamagedBlob;
use marks::Marks;

pub use blobs::NO_FILE;
pub use finding::{CheckSummary, Finding, Severity};

/// Checks a zone and its content, passing each finding to `report`. With `deep`, also verifies the checksums of the
/// content. It reads a fixed copy of the zone's state, so changes go on meanwhile. An error means that the check could
/// not be completed.
pub fn check(
    zone: &dyn Zone,
    store: &SegmentStore,
    deep: bool,
    report: &mut dyn FnMut(Finding),
) -> Result<CheckSummary> {
    check_zone(zone, store, Scope { deep, writer: None }, report)
}

/// Like [`check`], with a scope.
pub fn check_zone(
    zone: &dyn Zone,
    store: &SegmentStore,
    scope: Scope,
    report: &mut dyn FnMut(Finding),
) -> Result<CheckSummary> {
    check_with(&mut |read| zone.read_fixed(read), Some(zone), store, scope, report)
}

/// What a check covers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Scope {
    /// Whether to verify the checksums of the content.
    pub deep: bool,
    /// If set, only this writer's blobs must be present; other nodes hold the rest.
    pub writer: Option<u32>,
}

/// Runs a closure in a read transaction on a zone.
pub type Reading<'a> = dyn FnMut(&mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> + 'a;

/// Like [`check`], but reads the metadata through `reading`.
pub fn check_state(
    reading: &mut Reading<'_>,
    store: &SegmentStore,
    scope: Scope,
    report: &mut dyn FnMut(Finding),
) -> Result<CheckSummary> {
    check_with(reading, None, store, scope, report)
}

fn check_with(
    reading: &mut Reading<'_>,
    live: Option<&dyn Zone>,
    store: &SegmentStore,
    scope: Scope,
    report: &mut dyn FnMut(Finding),
) -> Result<CheckSummary> {
    let mut checker = Checker {
        live,
        report,
        scope,
        summary: CheckSummary::default(),
        marks: Marks::default(),
        blobs: BTreeMap::new(),
        damaged: BTreeMap::new(),
        suspects: BTreeSet::new(),
        pinned_bytes: 0,
    };
    reading(&mut |state| {
        checker.list_blobs(state)?;
        checker.list_inodes(state)?;
        checker.check_extents(state)?;
        checker.check_pins(state)?;
        checker.check_dentries(state)?;
        checker.check_inodes(state)?;
        checker.check_attributes(state)?;
        checker.check_live(state)?;
        checker.check_settings(state)?;
        history::inspect(state, &mut |problem| checker.damage(problem.text))
    })?;
    checker.check_content(store)?;
    if !checker.damaged.is_empty() {
        reading(&mut |state| checker.find_damaged(state))?;
    }
    if !checker.damaged.is_empty() || !checker.suspects.is_empty() {
        reading(&mut |state| checker.report_holders(state))?;
    }
    checker.report_damaged();
    Ok(checker.summary)
}

/// Checks the files of the branches that `host` stores of the replicated zone `origin`. The check of neither zone alone
/// covers them.
pub fn check_branches(host: &dyn MetaRead, origin: &dyn MetaRead, report: &mut dyn FnMut(Finding)) -> Result<()> {
    history::inspect_branches(host, origin, &mut |problem| {
        report(Finding { severity: Severity::Damage, text: problem.text })
    })
}

/// The state of a check in progress.
struct Checker<'a> {
    /// The zone, if it goes on changing during the check.
    live: Option<&'a dyn Zone>,
    report: &'a mut dyn FnMut(Finding),
    scope: Scope,
    summary: CheckSummary,
    marks: Marks,
    /// Each blob's record, and the live bytes counted from its extents and pins.
    blobs: BTreeMap<BlobId, (Blob, u64)>,
    /// The blobs that have failed verification.
    damaged: BTreeMap<BlobId, DamagedBlob>,
    /// The blobs that are missing or too short, or whose pins are damaged.
    suspects: BTreeSet<BlobId>,
    /// The total length of the pins.
    pinned_bytes: u64,
}

impl Checker<'_> {
    fn damage(&mut self, text: impl fmt::Display) {
        self.summary.damage += 1;
        (self.report)(Finding { severity: Severity::Damage, text: text.to_string() });
    }

    fn note(&mut self, text: impl fmt::Display) {
        self.summary.notes += 1;
        (self.report)(Finding { severity: Severity::Note, text: text.to_string() });
    }

    /// Scans a table. A record that cannot be decoded is reported as damage, and the scan continues.
    fn each(
        &mut self,
        state: &dyn MetaRead,
        table: Table,
        mut visit: impl FnMut(&mut Self, &[u8], &[u8]) -> Result<()>,
    ) -> Result<()> {
        // Keys are at most 8 bytes and a name of 255.
        state.try_scan(table, &[], &[0xff; 300], &mut |key, value| {
            match visit(self, key, value) {
                Err(Error::Corrupt(text) | Error::UnknownVersion(text)) => {
                    self.damage(format_args!("table {}: {text}", table.name()));
                }
                other => other?,
            }
            Ok(ControlFlow::Continue(()))
        })
    }
}
