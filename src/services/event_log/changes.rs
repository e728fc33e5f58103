//! [`ChangeHistory`]: who has changed what in a zone, for runs, their undo and manifests.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use nexus_kernel::model::JournalEntry;
use nexus_kernel::query::journal::{Touched, journal_state};
use nexus_kernel::{Ino, ZoneIndex};
use sea_query::{Expr, ExprTrait, Order};

use super::causes::with_facts;
use super::chain::{self, Stored};
use super::{AuditLog, OFFLINE};
use crate::api::Cause;
use crate::db::column;
use crate::error::{Result, refused};
use crate::principal::Principal;
use crate::undo_types::{LoggedChange, Party};
use crate::util::hex;

/// The side of the [`EventLog`](super::EventLog) through which services read the changes of a zone.
///
/// Implementors guarantee that:
///
/// - only committed changes are reported, so no leader change or power loss takes one back;
/// - `changes` and `visit_changes` fail if a gap or retention has left the answer incomplete.
pub(crate) trait ChangeHistory: Send + Sync {
    /// Copies all that this node has applied of one zone, and lets the zone delete it.
    fn copy_zone(&self, index: ZoneIndex) -> Result<()>;
    /// Returns a number that no later entry of a zone's journal is below.
    fn committed_end(&self, index: ZoneIndex) -> Result<u64>;
    /// Returns whether a user or agent may have changed a zone. The position is as in [`LoggedRun`].
    fn has_view_changes(&self, zone: &[u8; 16], after: u64, first_entry: u64) -> Result<bool>;
    /// Returns whether `family` has changed a zone after the event `after` while it was offline.
    fn has_offline_changes(&self, zone: &[u8; 16], after: u64, family: &[String]) -> Result<bool>;
    /// Returns what has changed in a zone since a run began: its own changes, with those that undid them, and the changes of
    /// all others that are not undone. The agent's other runs count as others, except `with_later_runs` the later ones.
    fn changes(&self, run: &LoggedRun<'_>, with_later_runs: bool) -> Result<(Touched, Touched)>;
    /// Passes the changes in a zone since a run began to `visit`, in order.
    fn visit_changes(&self, run: &LoggedRun<'_>, visit: &mut dyn FnMut(LoggedChange)) -> Result<()>;
    /// Visits the changes at and below `dir`, a path from a zone's root, newest first, for as long as `visit` returns true.
    /// They come from the zone's journal, so all members have the same ones in the same order.
    fn each_change_before(
        &self,
        zone: &[u8; 16],
        dir: &Path,
        until_ns: i64,
        visit: &mut dyn FnMut(Stored) -> Result<bool>,
    ) -> Result<()>;
}

impl ChangeHistory for AuditLog {
    fn copy_zone(&self, index: ZoneIndex) -> Result<()> {
        let source = self.source(index)?;
        source.acknowledge(self.copy_source(&source)?)
    }

    fn committed_end(&self, index: ZoneIndex) -> Result<u64> {
        Ok(self.source(index)?.committed(journal_state)?.next)
    }

    fn has_view_changes(&self, zone: &[u8; 16], after: u64, first_entry: u64) -> Result<bool> {
        let is_view = column("principal").ne(Principal::Owner.to_string());
        self.has_event(after, changes_of(zone, first_entry).and(is_view).or(offline_changes_of(zone)))
    }

    fn has_offline_changes(&self, zone: &[u8; 16], after: u64, family: &[String]) -> Result<bool> {
        self.copy_now(ZoneIndex(0))?;
        self.has_event(
            after,
            offline_changes_of(zone).and(column("principal").is_in(family.iter().map(String::as_str))),
        )
    }

    fn changes(&self, run: &LoggedRun<'_>, with_later_runs: bool) -> Result<(Touched, Touched)> {
        let LoggedRun { zone, after_event: after, first_entry, family, .. } = *run;
        let is_mine = |principal: &str| family.iter().any(|member| member == principal);
        // For each run, the last event that undid a change of an inode or at a path.
        let (mut undone_inodes, mut undone_paths) = (HashMap::new(), HashMap::new());
        self.each_change(
            after,
            changes_of(zone, first_entry).and(column("detail").like("undo %")),
            |event, undone| {
                if let Some(run) = undone {
                    undone_inodes.insert((run.clone(), event.ino), event.seq);
                    undone_paths.insert((run, event.path), event.seq);
                }
            },
        )?;
        let is_undone = |event: &Stored| {
            let run = || (event.principal.clone(), event.generation);
            let by_path = || undone_paths.get(&(run(), event.path.clone()));
            undone_inodes.get(&(run(), event.ino)).or_else(by_path).is_some_and(|undo| *undo > event.seq)
        };
        let (mut mine, mut others, mut has_gap) = (Touched::default(), Touched::default(), false);
        // A sub-agent's events do not name the run that they belong to, but a later run ends its views.
        let mut is_over = false;
        self.each_change(after, changes_of(zone, first_entry), |event, undone| {
            has_gap |= event.op == "gap";
            let is_of_family = is_mine(undone.as_ref().map_or(&event.principal, |(agent, _)| agent));
            if !is_of_family && (undone.is_some() || !undone_inodes.is_empty() && is_undone(&event)) {
                return;
            }
            is_over |= event.principal == run.agent && event.generation > run.generation;
            let is_own = is_of_family
                && match &undone {
                    Some((agent, generation)) if agent == run.agent => {
                        *generation == run.generation || with_later_runs && *generation > run.generation
                    }
                    _ => with_later_runs || !is_over,
                };
            let entry = journal_entry(event);
            if is_own {
                mine.add(&entry);
                others.follow(&entry);
            } else {
                others.add(&entry);
            }
        })?;
        self.check_complete(after, has_gap).map(|()| (mine, others))
    }

    fn visit_changes(&self, run: &LoggedRun<'_>, visit: &mut dyn FnMut(LoggedChange)) -> Result<()> {
        let is_mine = |principal: &str| run.family.iter().any(|member| member == principal);
        let mut has_gap = false;
        // A sub-agent's events do not name the run that they belong to, but a later run ends its views.
        let mut is_over = false;
        let mut wanted = changes_of(run.zone, run.first_entry);
        if let Some(last) = run.last_visited {
            wanted = wanted.and(column("seq").lte(last));
        }
        self.each_change(run.after_event, wanted, |event, undone| {
            has_gap |= event.op == "gap";
            is_over |= run.last_of_step.is_some_and(|last| event.seq > last);
            // A revert is a change of the run, and of none of its steps.
            let counts_as_own = run.last_of_step.is_none()
                && event.detail.ends_with(Cause::REVERT_SUFFIX)
                && event.entry > run.undone_before
                || run.undos.iter().any(|undo| undo.contains(&event.seq));
            let party = match undone {
                Some((agent, generation)) if counts_as_own && agent == run.agent && generation == run.generation => {
                    Party::Run
                }
                Some((agent, _)) if is_mine(&agent) => Party::SameAgent,
                _ if !is_mine(&event.principal) => Party::Others,
                _ => {
                    is_over |= event.principal == run.agent && event.generation > run.generation;
                    if is_over || event.entry <= run.undone_before { Party::SameAgent } else { Party::Run }
                }
            };
            visit(LoggedChange { number: event.entry.saturating_sub(1), party, entry: journal_entry(event) });
        })?;
        self.check_complete(run.after_event, has_gap)
    }

    fn each_change_before(
        &self,
        zone: &[u8; 16],
        dir: &Path,
        until_ns: i64,
        visit: &mut dyn FnMut(Stored) -> Result<bool>,
    ) -> Result<()> {
        // This selects some siblings too, which the caller has to leave out: `0` follows the slash.
        let start = dir.as_os_str().as_bytes();
        let start = start.strip_suffix(b"/").unwrap_or(start);
        let is_below = |name| column(name).gte(start).and(column(name).lt([start, b"0"].concat()));
        let mut before = self.end()? + 1;
        loop {
            let mut query = Stored::after(0);
            query.clear_order_by().order_by("seq", Order::Desc).and_where(column("seq").lt(before));
            query.and_where(column("zone").eq(hex(zone))).and_where(column("branch").eq(""));
            query.and_where(column("entry").gt(0u64)).and_where(column("op").is_not_in(["gap", "close"]));
            query
                .and_where(column("time_ns").add(0_i64).lte(until_ns))
                .and_where(is_below("path").or(is_below("target")));
            let page = self.db.read()?.rows(&query, Stored::parse)?;
            let Some(last) = page.last() else { return Ok(()) };
            before = last.seq;
            for change in page {
                if !visit(change)? {
                    return Ok(());
                }
            }
        }
    }
}

impl AuditLog {
    fn has_event(&self, after: u64, wanted: Expr) -> Result<bool> {
        Ok(self.db.read()?.row(Stored::after(after).and_where(wanted).limit(1), Stored::parse)?.is_some())
    }

    fn check_complete(&self, after: u64, has_gap: bool) -> Result<()> {
        if has_gap || chain::removed(&mut self.db.read()?)? > after {
            return Err(refused!(
                InvalidState,
                "the audit log has a gap since the run, so it cannot tell who changed what"
            ));
        }
        Ok(())
    }

    /// Visits each event, with the agent and the generation of the run that it undoes, if any.
    fn each_change(
        &self,
        mut after: u64,
        wanted: Expr,
        mut visit: impl FnMut(Stored, Option<(String, u64)>),
    ) -> Result<()> {
        loop {
            let page = self.db.read()?.rows(Stored::after(after).and_where(wanted.clone()), Stored::parse)?;
            let Some(last) = page.last() else { return Ok(()) };
            after = last.seq;
            for (event, facts) in with_facts(page, &self.tree) {
                let undone = match facts.cause {
                    Some(Cause::Undo { principal, generation }) if event.principal == Principal::Owner.to_string() => {
                        Some((principal, generation))
                    }
                    _ => None,
                };
                visit(event, undone);
            }
        }
    }
}

/// A run, and where its changes in one zone begin.
#[derive(Clone, Copy)]
pub(crate) struct LoggedRun<'a> {
    pub zone: &'a [u8; 16],
    /// All its events follow this one.
    pub after_event: u64,
    /// The first entry of the zone's journal that may be newer than its snapshot.
    pub first_entry: u64,
    /// The agent's principal.
    pub agent: &'a str,
    pub generation: u64,
    /// The principals of the agent and its sub-agents.
    pub family: &'a [String],
    /// Its changes before this entry of the journal have been undone already.
    pub undone_before: u64,
    /// If only one step is meant, the last event that can be part of it.
    pub last_of_step: Option<u64>,
    /// [`ChangeHistory::visit_changes`] ends with this event.
    pub last_visited: Option<u64>,
    /// The events of those of its undos that count as its own changes in any case.
    pub undos: &'a [RangeInclusive<u64>],
}

fn offline_changes_of(zone: &[u8; 16]) -> Expr {
    column("zone").eq(hex(zone)).and(column("detail").eq(OFFLINE))
}

fn journal_entry(event: Stored) -> JournalEntry {
    JournalEntry {
        op: event.op,
        ino: Ino(event.ino),
        replaced: (event.replaced != 0).then_some(Ino(event.replaced)),
        path: event.path,
        target: Some(event.target).filter(|target| !target.is_empty()),
        ..JournalEntry::default()
    }
}

/// The detail of the changes that undo a run.
pub(crate) fn undo_detail(agent: &str, generation: u64) -> String {
    format!("undo agent:{agent} run {generation}")
}

/// Selects the changes and gaps of a zone, from its journal entry `first_entry` on.
fn changes_of(zone: &[u8; 16], first_entry: u64) -> Expr {
    column("zone").eq(hex(zone)).and(column("branch").eq("")).and(column("entry").gt(first_entry))
}
