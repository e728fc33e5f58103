//! Undoes an agent's runs, newest first and one zone at a time.

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};

use nexus_errors::CodedError;
use nexus_kernel::query::journal::Touched;
use nexus_kernel::{FileId, Ino, ZoneIndex};

use super::runs::{Checkpoint, Undoable};
use super::{Agents, is_running, store, undo_summary};
use crate::api::{Cause, RawPath, UndoInfo};
use crate::db::{Sql, to_json};
use crate::error::{Error, Result, refused};
use crate::event_log::{self, LoggedRun};
use crate::host::{MountMap, RunUndoRequest, Undone, join};
use crate::principal::{Principal, checked_name};
use crate::rebac::restored;
use crate::steps::{Revert, TextChange};
use crate::tree::FileKey;
use crate::undo_types::{LoggedChange, Party, UndoAction, UndoChange};

/// The most paths of each kind in the report of an undo.
const MAX_REPORTED: usize = 1000;

/// The start of a run in a volume, or one of its checkpoints.
#[derive(Clone, Copy)]
pub struct RunPoint<'a> {
    /// Its agent.
    pub agent: &'a str,
    /// The generation of that.
    pub generation: u64,
    /// The snapshots that were taken there.
    pub snapshots: &'a [String],
}

/// What to undo.
pub(crate) struct UndoOptions<'a> {
    pub agent: &'a str,
    /// Only its last run.
    pub last: bool,
    /// Only the run or checkpoint that begins here.
    pub point: Option<RunPoint<'a>>,
    pub dry_run: bool,
    /// Where a change conflicts, take what the run found.
    pub force: bool,
    /// Only what is at and below these paths.
    pub paths: Option<&'a [RawPath]>,
    /// Only this part of the run that begins at `point`.
    pub part: Option<Revert<'a>>,
}

impl Agents {
    /// Undoes an agent's runs, newest first. `authorize` is asked about each directory first.
    pub(crate) fn undo(
        &self,
        options: &UndoOptions<'_>,
        authorize: &dyn Fn(FileId) -> Result<()>,
        mounts: &MountMap,
    ) -> Result<UndoInfo> {
        let name = checked_name("agent", options.agent)?;
        let mut sql = self.db.read()?;
        let agent = store::named(&mut sql, name)?;
        let mut runs = Undoable::all(&mut sql, name)?;
        let records = options.part.and_then(|part| part.records).unwrap_or_default();
        let earlier = earlier_records(records, &runs)?;
        runs.retain(|run| earlier.iter().all(|old| old.id != run.id));
        runs.extend(earlier.iter().cloned());
        if agent.is_none() && runs.is_empty() {
            return Err(store::unknown(name));
        }
        if let Some(RunPoint { generation, snapshots, .. }) = options.point {
            let has_point = |run: &Undoable| run.checkpoints.iter().all(|one| snapshots.contains(&one.snapshot));
            runs.retain(|run| run.generation == generation && has_point(run));
        }
        let last = runs.first().map(|run| run.generation);
        runs.retain(|run| !options.last || Some(run.generation) == last);
        let dirs = runs
            .iter()
            .flat_map(|run| run.checkpoints.iter().map(|one| &one.dir).chain(&run.offline).chain(&run.buckets));
        dirs.flat_map(|dir| self.tree.candidates(dir)).try_for_each(authorize)?;
        let principal = Principal::Agent(name.to_owned());
        let in_volume = |paths: &[RawPath]| paths.iter().map(|path| mounts.to_volume(&path.0)).collect();
        let mut undo = Undo {
            agents: self,
            mounts,
            name,
            part: options.part,
            family: store::family(&mut sql, &principal)?.iter().map(Principal::to_string).collect(),
            dry_run: options.dry_run,
            force: options.force,
            takes_later_runs: options.point.is_none() && !options.last,
            paths: options.paths.map(in_volume).transpose()?,
            restored: BTreeSet::new(),
            kept: BTreeSet::new(),
            info: UndoInfo::default(),
        };
        let mut unsaved = Vec::new();
        for mut run in runs {
            let is_live = agent
                .as_ref()
                .is_some_and(|agent| agent.record.generation == run.generation && is_running(agent, sql.clock()));
            let mut is_counted = false;
            for mut checkpoint in std::mem::take(&mut run.checkpoints) {
                let outcome =
                    undo.revert(&run, &mut checkpoint, is_live).map_err(|error| match undo.restored.len() {
                        done if done == 0 || options.dry_run => error,
                        done => Error::Refused(CodedError::from(error).reword(|error| {
                            format!("{error} ({done} paths of later runs or other zones have been restored)")
                        })),
                    })?;
                is_counted |= matches!(outcome, Outcome::Undone | Outcome::Partial);
                run.checkpoints.extend(matches!(outcome, Outcome::Partial | Outcome::Elsewhere).then_some(checkpoint));
            }
            for path in run.offline.iter().filter_map(|dir| self.path_of(dir)) {
                undo.note(format!(
                    "what agent {name} changed in {} is not undone, because that zone was offline when its run began: \
                     `nexus-fuse log` lists it",
                    mounts.text(&path)
                ));
            }
            for path in run.buckets.iter().filter_map(|dir| self.path_of(dir)) {
                undo.note(format!(
                    "anything that agent {name} changed in the bucket at {} stays: `nexus-fuse log` lists it",
                    mounts.text(&path)
                ));
            }
            undo.info.runs += u64::from(is_counted);
            if is_live {
                undo.note(format!("agent {name} is still running, and can make further changes"));
            }
            if !earlier.is_empty() {
                continue;
            }
            // An undo that changes nothing leaves the record: the owner may be on another git branch, and come back.
            unsaved.push(run);
            if !options.dry_run && !undo.restored.is_empty() {
                unsaved.drain(..).try_for_each(|run| self.db.transact(|sql| run.save(sql, name)))?;
            } else if !options.dry_run && !is_counted {
                unsaved.pop().map_or(Ok(()), |run| self.db.transact(|sql| run.save(sql, name)))?;
            }
        }
        if !options.dry_run && undo.kept.is_empty() {
            for run in &earlier {
                self.db.transact(|sql| run.save(sql, name))?;
            }
        }
        Ok(undo.finish())
    }

    /// Returns the records that say what is left to undo of a run, for [`Revert::records`].
    pub(crate) fn undo_records(&self, agent: &str, generation: u64) -> Result<Vec<String>> {
        let runs = Undoable::all(&mut self.db.read()?, agent)?;
        runs.iter().filter(|run| run.generation == generation).map(to_json).collect()
    }
}

/// Parses [`Revert::records`]. A run that has been renewed since keeps its expiry.
fn earlier_records(records: &[String], current: &[Undoable]) -> Result<Vec<Undoable>> {
    let mut all = Vec::new();
    for record in records {
        let mut run: Undoable = serde_json::from_str(record)
            .map_err(|error| refused!(Damaged, "cannot read the record of the undo: {error}"))?;
        if let Some(now) = current.iter().find(|now| now.id == run.id) {
            run.expires = now.expires;
        }
        all.push(run);
    }
    Ok(all)
}

/// What an undo has done with a checkpoint.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Undone,
    /// Some changes are left: they were not named, they conflict with those of others, or they are still to come.
    Partial,
    Elsewhere,
    Expired,
}

/// One `undo` command. Its paths start at the volume's root.
struct Undo<'a> {
    agents: &'a Agents,
    mounts: &'a MountMap,
    name: &'a str,
    part: Option<Revert<'a>>,
    /// The agent and its sub-agents.
    family: Vec<String>,
    dry_run: bool,
    force: bool,
    /// Each run is undone after all later ones of the agent.
    takes_later_runs: bool,
    paths: Option<Vec<PathBuf>>,
    restored: BTreeSet<PathBuf>,
    kept: BTreeSet<PathBuf>,
    info: UndoInfo,
}

impl Undo<'_> {
    /// Undoes a run in one zone, and notes in its checkpoint how far that got. A live run can still make changes.
    fn revert(&mut self, run: &Undoable, checkpoint: &mut Checkpoint, is_live: bool) -> Result<Outcome> {
        let Agents { tree, log, host, .. } = self.agents;
        let snapshot = &checkpoint.snapshot;
        let Some(zone) = tree.zone_index(&checkpoint.dir.zone) else {
            self.note(format!("snapshot {snapshot} is on another node: run undo there too"));
            return Ok(Outcome::Elsewhere);
        };
        let root = tree.path(FileId::new(zone, Ino::ROOT)).unwrap_or_else(|_| "/".into());
        let logged = LoggedRun {
            zone: &checkpoint.dir.zone,
            after_event: run.after_event,
            first_entry: checkpoint.first_entry,
            agent: &Principal::Agent(self.name.to_owned()).to_string(),
            generation: run.generation,
            family: &self.family.clone(),
            undone_before: checkpoint.undone_before,
            last_of_step: None,
            last_visited: None,
            undos: &[],
        };
        if let Some(part) = self.part {
            self.revert_part(&part, checkpoint, logged, zone)?;
            return Ok(Outcome::Partial);
        }
        let copy_journal = || tree.journal(zone).and_then(|_| log.copy_zone(zone));
        let read_log =
            |visit: &mut dyn FnMut(LoggedChange)| copy_journal().and_then(|_| log.visit_changes(&logged, visit));
        let named = self.paths.as_ref().map(|paths| in_zone(paths, &root));
        let paths = match &checkpoint.remaining {
            Some(remaining) if !self.force => Some(within(remaining, named.as_deref())),
            _ => named.clone(),
        };
        let request = RunUndoRequest {
            zone,
            snapshot,
            reason: &event_log::undo_detail(self.name, run.generation),
            dry_run: self.dry_run,
            force: self.force,
            paths: paths.as_deref(),
            finished: &checkpoint.finished.iter().map(|path| path.0.clone()).collect::<Vec<_>>(),
            is_remainder: checkpoint.remaining.is_some() && !self.force,
            changes: &|| {
                copy_journal()?;
                log.changes(&logged, self.takes_later_runs)
            },
            read_log: if checkpoint.keeps_versions { Some(&read_log) } else { None },
        };
        let journal_end = if is_live && !self.dry_run { log.committed_end(zone)? } else { 0 };
        let Some(done) = host.undo_run(&request)? else {
            self.note(format!("snapshot {snapshot} is gone, so its run cannot be undone"));
            return Ok(Outcome::Expired);
        };
        self.move_grants(checkpoint, &done.successors);
        if log.has_offline_changes(&checkpoint.dir.zone, run.after_event, &self.family)? {
            self.note(format!(
                "what agent {} changed in {} while that zone was offline is not undone: `nexus-fuse log` lists it, and \
                 snapshot {snapshot} has the state before the run",
                self.name,
                self.mounts.text(&root)
            ));
        }
        let is_whole = done.kept.is_empty();
        if !is_whole {
            self.note(format!("snapshot {snapshot} has the state before the run"));
        }
        if !is_whole && !checkpoint.keeps_versions {
            self.note("the run began under release 0.1.0, or in a zone that could keep no versions, so changes to one file cannot be separated".into());
        }
        if self.paths.is_none() && is_live {
            checkpoint.undone_before = journal_end;
        } else if self.paths.is_none() && done.kept.len() <= MAX_REPORTED {
            checkpoint.remaining = Some(done.kept.iter().cloned().map(RawPath).collect());
        }
        let has = |paths: &[PathBuf], named: &PathBuf| paths.iter().any(|path| path.starts_with(named));
        let is_finished = |named: &PathBuf| has(&done.restored, named) && !has(&done.kept, named);
        checkpoint.finished.extend(named.filter(|_| !is_live).into_iter().flatten().filter(is_finished).map(RawPath));
        self.record(done, &root);
        Ok(if is_whole && self.paths.is_none() && !is_live { Outcome::Undone } else { Outcome::Partial })
    }

    /// Takes back a step or some hunks in one zone. That is one more change of the run, so its record stays as it is.
    fn revert_part(
        &mut self,
        part: &Revert<'_>,
        checkpoint: &Checkpoint,
        run: LoggedRun<'_>,
        zone: ZoneIndex,
    ) -> Result<()> {
        let Agents { tree, log, host, .. } = self.agents;
        let root = tree.path(FileId::new(zone, Ino::ROOT))?;
        if !checkpoint.keeps_versions {
            return Err(refused!(
                Unsupported,
                "the zone at {} has kept no versions for this run",
                self.mounts.text(&root)
            )
            .hint("undo the whole run, or some paths"));
        }
        let until_now =
            LoggedRun { after_event: part.after_event, last_of_step: part.last_event, undos: part.undos, ..run };
        let until_end = LoggedRun { last_visited: part.to.and(part.last_event), ..until_now };
        let changes = || {
            let mut own = Touched::default();
            let mut others = Touched::default();
            log.copy_zone(zone)?;
            log.visit_changes(&until_now, &mut |change| {
                if change.party == Party::Run { own.add(&change.entry) } else { others.add(&change.entry) }
            })?;
            Ok((own, others))
        };
        let paths = self.paths.as_ref().map(|paths| in_zone(paths, &root));
        // A redo counts as the run's change only if its undo does, so that the two cancel out.
        let suffix = if part.records.is_some() { "" } else { Cause::REVERT_SUFFIX };
        let request = RunUndoRequest {
            zone,
            snapshot: &checkpoint.snapshot,
            reason: &(event_log::undo_detail(self.name, run.generation) + suffix),
            dry_run: self.dry_run,
            force: self.force,
            paths: paths.as_deref(),
            finished: &[],
            is_remainder: false,
            changes: &changes,
            read_log: Some(&|visit| log.copy_zone(zone).and_then(|()| log.visit_changes(&until_end, visit))),
        };
        let show = |path: &Path| self.mounts.show(&join(&root, path.as_os_str().as_encoded_bytes())).0;
        let pick = part.picker.map(|picker| {
            move |change: TextChange<'_>| (picker.text)(TextChange { path: &show(change.path), ..change })
        });
        let done = host.revert(&request, part, pick.as_ref().map(|pick| pick as _))?;
        self.move_grants(checkpoint, &done.successors);
        if log.has_offline_changes(&checkpoint.dir.zone, part.after_event, run.family)? {
            self.note(format!(
                "what was changed in {} while that zone was offline is not undone",
                self.mounts.text(&root)
            ));
        }
        self.record(done, &root);
        Ok(())
    }

    /// Gives the grants and scopes of the inodes that are gone to those that have their files now.
    fn move_grants(&mut self, checkpoint: &Checkpoint, successors: &[(Ino, Ino)]) {
        let key = |ino: Ino| FileKey { ino: ino.0, ..checkpoint.dir };
        let keys: HashMap<_, _> = successors.iter().map(|(old, new)| (key(*old), key(*new))).collect();
        let follow = |sql: &mut Sql<'_>| restored::succeed(sql, &keys);
        if !keys.is_empty()
            && let Err(error) = self.agents.revision.change(follow)
        {
            self.note(format!("the files that came back have lost their own grants: {error}"));
        }
    }

    /// Adds the result of a run in the zone at `root` to the report.
    fn record(&mut self, done: Undone, root: &Path) {
        let place = |path: &Path| join(root, path.as_os_str().as_encoded_bytes());
        self.restored.extend(done.restored.iter().map(|path| place(path)));
        // A file that is as it was before this run has nothing of a later one either.
        for change in
            done.changes.iter().filter(|change| matches!(change.action, UndoAction::Reverted | UndoAction::Removed))
        {
            self.kept.remove(&place(&change.path));
        }
        self.kept.extend(done.kept.iter().map(|path| place(path)));
        self.info.snapshots.extend(done.snapshot);
        let show = |path: &Path| self.mounts.show(&place(path)).0;
        let shown = done.changes.into_iter().map(|UndoChange { path, action }| {
            let action =
                if let UndoAction::MovedBack(from) = action { UndoAction::MovedBack(show(&from)) } else { action };
            UndoChange { path: show(&path), action }
        });
        let shown: Vec<_> = shown.collect();
        if let Some(Revert { picker: Some(picker), .. }) = self.part {
            (picker.changes)(&shown);
        }
        self.info.summary.extend(undo_summary::of_changes(&shown));
        for note in done.notes {
            self.note(format!("{}: {}", self.mounts.text(&place(&note.path)), note.text));
        }
    }

    fn note(&mut self, note: String) {
        if !self.info.notes.contains(&note) {
            self.info.notes.push(note);
        }
    }

    fn finish(mut self) -> UndoInfo {
        for named in self.paths.take().unwrap_or_default() {
            if !self.restored.iter().chain(&self.kept).any(|path| path.starts_with(&named)) {
                self.note(format!("agent {} has no change to undo at {}", self.name, self.mounts.text(&named)));
            }
        }
        let show = |paths: &BTreeSet<PathBuf>| paths.iter().map(|path| self.mounts.show(path)).collect::<Vec<_>>();
        let mut restored = show(&self.restored);
        let mut kept = show(&self.kept);
        self.info.summary.truncate(MAX_REPORTED);
        self.info.summary.extend(undo_summary::of_kept(&kept));
        restored.truncate(MAX_REPORTED);
        kept.truncate(MAX_REPORTED);
        let restored_count = self.restored.len() as u64;
        UndoInfo { restored_count, restored, kept_count: self.kept.len() as u64, kept, ..self.info }
    }
}

/// Returns the parts of `remaining` that are at or below `named`, or all if nothing is named.
fn within(remaining: &[RawPath], named: Option<&[PathBuf]>) -> Vec<PathBuf> {
    let remaining = remaining.iter().map(|path| &path.0);
    let Some(named) = named else { return remaining.cloned().collect() };
    let pairs = remaining.flat_map(|path| named.iter().map(move |named| (path, named)));
    pairs.filter(|(a, b)| a.starts_with(b) || b.starts_with(a)).map(|(a, b)| a.max(b).clone()).collect()
}

/// Returns those of `paths` that concern the zone at `root`, from its root.
fn in_zone(paths: &[PathBuf], root: &Path) -> Vec<PathBuf> {
    let below = |path: &PathBuf| {
        if root.starts_with(path) { Some(PathBuf::new()) } else { Some(path.strip_prefix(root).ok()?.to_owned()) }
    };
    paths.iter().filter_map(below).map(|path| Path::new("/").join(path)).collect()
}
