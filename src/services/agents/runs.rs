//! Starts and ends runs. A run leaves a checkpoint in each zone that it can change.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::{FileId, ZoneIndex};
use sea_query::{ExprTrait, Order};
use serde::{Deserialize, Serialize};

use super::renewal::Phase;
use super::store::{self, Agent, Run};
use super::{Agents, Anchor, Limits, branches, new_agent};
use crate::api::{RawPath, RunInfo};
use crate::db::{Fields, Sql, column, select, to_json};
use crate::error::{Result, invalid, refused};
use crate::event_log;
use crate::host::{MountMap, join};
use crate::principal::{Principal, checked_name};
use crate::tasks::{Identity, is_temporary_branch};
use crate::tree::FileKey;

/// A run to start.
pub(crate) struct NewRun<'a> {
    pub agent: &'a str,
    /// The owner, if the agent has to be registered.
    pub owner: &'a Principal,
    /// Limits beyond those that the agent was registered with.
    pub limits: Limits,
    pub branch: Option<&'a str>,
    pub keep_sec: u64,
    /// It works in a directory of the host, whose versions and branches the volume does not keep.
    pub is_tracked: bool,
}

/// What is needed to undo a run.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Undoable {
    /// When it began, in nanoseconds since 1970.
    pub id: i64,
    /// The agent's owner, who alone can give its name to another while the run can be undone.
    owner: String,
    pub generation: u64,
    pub expires: i64,
    /// How long it can be undone after its end. Release 0.2.0 did not store that.
    #[serde(default)]
    pub keep_sec: Option<u64>,
    /// All events of the run follow this one.
    pub after_event: u64,
    pub checkpoints: Vec<Checkpoint>,
    /// The directories that got no checkpoint, because their zone was offline.
    #[serde(default)]
    pub offline: Vec<FileKey>,
    /// The directories of the attached buckets that the run could change.
    #[serde(default)]
    pub buckets: Vec<FileKey>,
}

/// A snapshot, and the first entry of its zone's journal that may be newer.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    pub dir: FileKey,
    pub snapshot: String,
    pub first_entry: u64,
    /// Whether the zone keeps the versions of files that change hands. It did not in release 0.1.0.
    #[serde(default)]
    pub keeps_versions: bool,
    /// The paths from the zone's root that an undo had to leave. Another undo tries only these, since what is at the
    /// others now is what somebody wanted there.
    #[serde(default)]
    pub remaining: Option<Vec<RawPath>>,
    /// The paths that `undo PATH` has finished, which another undo leaves out for the same reason.
    #[serde(default)]
    pub finished: Vec<RawPath>,
    /// The changes before this entry of the journal were undone while the run went on, and are not undone again.
    #[serde(default)]
    pub undone_before: u64,
}

impl Undoable {
    /// An agent's runs, newest first.
    pub(super) fn all(sql: &mut Sql<'_>, agent: &str) -> Result<Vec<Undoable>> {
        let mut query = select("runs", &["record"]);
        sql.rows(query.and_where(column("agent").eq(agent)).order_by("id", Order::Desc), Fields::json)
    }

    pub(super) fn keep_sec(&self) -> u64 {
        self.keep_sec.unwrap_or(self.expires.abs_diff(self.id / 1_000_000_000))
    }

    /// Stores the run, or removes it if nothing is left to undo.
    pub(super) fn save(&self, sql: &mut Sql<'_>, agent: &str) -> Result<()> {
        let hold = format!("run:{agent}:{}", self.id);
        if self.checkpoints.is_empty() && self.offline.is_empty() && self.buckets.is_empty() {
            sql.delete("runs", column("agent").eq(agent).and(column("id").eq(self.id)))?;
            return event_log::release(sql, &hold);
        }
        let row = vec![agent.into(), self.id.into(), to_json(self)?.into(), self.expires.into()];
        sql.put("runs", &["agent", "id", "record", "expires"], 2, vec![row])?;
        event_log::hold(sql, &hold, self.after_event, self.expires)
    }
}

/// Fails if an agent of that name and of another owner has left runs, whose undo would include a new agent's work.
pub(super) fn check_name_is_free(sql: &mut Sql<'_>, name: &str, owner: &Principal) -> Result<()> {
    let now_sec = sql.clock().now_sec();
    match Undoable::all(sql, name)?.iter().any(|run| run.owner != owner.to_string() && run.expires > now_sec) {
        true => Err(refused!(AlreadyExists, "the runs of a removed agent {name:?} can still be undone")
            .hint("choose another name")),
        false => Ok(()),
    }
}

impl Agents {
    /// Starts a new generation of an agent, which fences the older ones.
    pub(crate) fn start_run(&self, run: &NewRun<'_>, mounts: &MountMap) -> Result<RunInfo> {
        let name = checked_name("agent", run.agent)?;
        let (existing, after_event) = {
            let mut sql = self.db.read()?;
            (store::named(&mut sql, name)?, event_log::end(&mut sql)?)
        };
        if let Some(agent) = &existing {
            agent.check_active(self.db.clock())?;
        }
        let limits = &run.limits;
        if run.keep_sec == 0 {
            return Err(invalid!("a run's snapshot must be kept for at least 1s"));
        }
        let dirs = self.writable_dirs(limits)?;
        let expires = self.db.clock().now_sec().saturating_add_unsigned(run.keep_sec);
        let mut undoable = Undoable {
            id: self.db.clock().now_ns(),
            owner: run.owner.to_string(),
            generation: 0,
            expires,
            keep_sec: Some(run.keep_sec),
            after_event,
            checkpoints: Vec::new(),
            offline: Vec::new(),
            buckets: if run.branch.is_none() { self.writable_buckets(limits) } else { Vec::new() },
        };
        let resumed = run.branch.map(|branch| self.resumable(branch, &dirs)).transpose()?.unwrap_or(false);
        let prepared = match (run.branch, dirs.first()) {
            _ if run.is_tracked => Ok(()),
            (None, _) => dirs.iter().try_for_each(|dir| {
                match self.tree.zone(dir.zone())?.is_offline() {
                    true => undoable.offline.push(self.tree.key(*dir)?),
                    false => undoable.checkpoints.push(self.checkpoint(*dir, name, run.keep_sec)?),
                }
                Ok(())
            }),
            (Some(branch), Some(dir)) if self.writes_only_in(limits, dir.zone()) => {
                if resumed {
                    Ok(())
                } else {
                    self.host.create_branch(*dir, branch, None)
                }
            }
            (Some(_), _) => return Err(invalid!("--branch needs --write paths, all in one zone")),
        };
        let started = prepared.and_then(|()| {
            self.revision.change(|sql| {
                let mut agent = match store::named(sql, name)? {
                    Some(agent) if existing.as_ref().is_some_and(|known| known.record.id == agent.record.id) => agent,
                    _ => new_agent(sql, name, run.owner)?,
                };
                (agent.record.generation, agent.record.fence) = (agent.record.generation + 1, agent.record.fence + 1);
                let branch = run.branch.map(str::to_owned);
                agent.record.run = Some(Run { limits: Some(limits.clone()), branch, ended: None });
                (agent.heartbeat, undoable.generation) = (self.db.clock().now_sec(), agent.record.generation);
                store::put(sql, &agent)?;
                if let Some(branch) = run.branch {
                    let agent = Identity { name: agent.principal().to_string(), id: agent.record.id };
                    branches::record(sql, &*self.host, branch, agent, limits)?;
                }
                sql.delete("runs", column("expires").lt(self.db.clock().now_sec()))?;
                undoable.save(sql, name)
            })
        });
        if let Err(error) = started {
            undoable.checkpoints.iter().for_each(|checkpoint| self.discard(checkpoint));
            run.branch.filter(|_| !resumed).into_iter().for_each(|branch| drop(self.host.remove_branch(branch)));
            return Err(error);
        }
        if !run.is_tracked {
            self.renew(name, undoable.generation, Phase::Open);
        }
        Ok(RunInfo {
            agent: name.to_owned(),
            generation: undoable.generation,
            snapshots: undoable.checkpoints.into_iter().map(|checkpoint| checkpoint.snapshot).collect(),
            paths: limits
                .anchors
                .iter()
                .filter_map(|anchor| self.anchor_path(anchor))
                .map(|path| mounts.show(&path))
                .collect(),
        })
    }

    /// Whether a branch exists already. Fails if it does not have all of `dirs`.
    fn resumable(&self, branch: &str, dirs: &[FileId]) -> Result<bool> {
        if !self.host.branch_ids()?.iter().any(|(name, _)| name == branch) {
            return Ok(false);
        }
        let home = self.tree.path(self.host.open_branch(branch)?.home)?;
        let is_inside = |dir: &FileId| self.tree.path(*dir).is_ok_and(|path| path.starts_with(&home));
        if is_temporary_branch(branch) || !dirs.iter().all(is_inside) {
            return Err(refused!(AlreadyExists, "the branch {branch:?} already exists, and is of another directory")
                .hint("choose another name"));
        }
        Ok(true)
    }

    /// Takes further snapshots for a run in progress, from which it can be undone too. Returns their names.
    pub(crate) fn add_checkpoint(&self, name: &str, generation: u64, keep_sec: u64) -> Result<Vec<String>> {
        let (agent, after_event) = {
            let mut sql = self.db.read()?;
            (store::require(&mut sql, name)?, event_log::end(&mut sql)?)
        };
        let run = agent.record.run.filter(|run| run.ended.is_none() && agent.record.generation == generation);
        let limits = run.and_then(|run| run.limits).ok_or_else(|| refused!(InvalidState, "the run has ended"))?;
        let checkpoints = self.writable_dirs(&limits)?.into_iter().map(|dir| self.checkpoint(dir, name, keep_sec));
        let undoable = Undoable {
            id: self.db.clock().now_ns(),
            owner: agent.owner.to_string(),
            generation,
            expires: self.db.clock().now_sec().saturating_add_unsigned(keep_sec),
            keep_sec: Some(keep_sec),
            after_event,
            checkpoints: checkpoints.collect::<Result<_>>()?,
            offline: Vec::new(),
            buckets: Vec::new(),
        };
        self.db.transact(|sql| undoable.save(sql, name))?;
        self.renew(name, generation, Phase::Open);
        Ok(undoable.checkpoints.into_iter().map(|checkpoint| checkpoint.snapshot).collect())
    }

    /// Returns the directories of a run that has versions kept in all of them, as its steps need.
    pub(crate) fn versioned_dirs(&self, name: &str, generation: u64) -> Result<Vec<FileId>> {
        let runs = Undoable::all(&mut self.db.read()?, name)?;
        let Some(start) = runs.iter().rfind(|run| run.generation == generation) else { return Ok(Vec::new()) };
        if start.checkpoints.iter().any(|checkpoint| !checkpoint.keeps_versions) {
            return Err(refused!(Unsupported, "a zone keeps no versions for this run, so it has no steps"));
        }
        Ok(start.checkpoints.iter().filter_map(|checkpoint| self.tree.candidates(&checkpoint.dir).pop()).collect())
    }

    /// Returns a warning for each zone in which a run cannot be undone, or only as far as nobody else changes the same
    /// files.
    pub(crate) fn run_warnings(&self, name: &str, generation: u64, mounts: &MountMap) -> Result<Vec<String>> {
        let runs = Undoable::all(&mut self.db.read()?, name)?;
        let Some(run) = runs.iter().find(|run| run.generation == generation) else { return Ok(Vec::new()) };
        let dirs = run.checkpoints.iter().filter(|checkpoint| !checkpoint.keeps_versions);
        let paths = dirs.filter_map(|checkpoint| self.path_of(&checkpoint.dir));
        let offline = run.offline.iter().filter_map(|dir| self.path_of(dir)).map(|path| {
            format!(
                "{} is in a zone that is offline, so undo cannot revert what the command changes there",
                mounts.text(&path)
            )
        });
        let warning = |path: PathBuf| {
            format!(
                "if the command overwrites or deletes what others write in {} from now on, undo cannot bring that back: \
                 that needs fewer than 8,192 snapshots in the zone",
                mounts.text(&path)
            )
        };
        Ok(paths.map(warning).chain(offline).collect())
    }

    pub(super) fn path_of(&self, dir: &FileKey) -> Option<PathBuf> {
        self.tree.path(self.tree.candidates(dir).pop()?).ok()
    }

    pub(super) fn record_end(&self, name: &str, generation: u64) -> Result<()> {
        self.revision.change(|sql| {
            let is_in_progress = |agent: &Agent| {
                agent.record.generation == generation
                    && agent.record.run.as_ref().is_some_and(|run| run.ended.is_none())
            };
            let Some(mut agent) = store::named(sql, name)?.filter(is_in_progress) else { return Ok(()) };
            let is_registered = agent.record.limits.is_some();
            let last = agent.record.run.take().filter(|_| !is_registered);
            let (limits, branch) = last.map_or((None, None), |run| (run.limits, run.branch));
            agent.record.run = Some(Run { limits, branch, ended: Some(self.db.clock().now_sec()) });
            store::put(sql, &agent)
        })?;
        self.renew(name, generation, Phase::Ended);
        let runs = Undoable::all(&mut self.db.read()?, name)?;
        let Some(mut run) = runs.into_iter().find(|run| run.generation == generation) else { return Ok(()) };
        let is_unused = |checkpoint: &mut Checkpoint| self.is_unused(checkpoint, run.after_event) == Ok(true);
        let unused: Vec<_> = run.checkpoints.extract_if(.., is_unused).collect();
        if !unused.is_empty() {
            self.db.transact(|sql| run.save(sql, name))?;
        }
        unused.iter().for_each(|checkpoint| self.discard(checkpoint));
        Ok(())
    }

    /// Returns the smallest directory of each zone that holds all that the limits let an agent change there.
    pub(super) fn writable_dirs(&self, limits: &Limits) -> Result<Vec<FileId>> {
        let (sites, mut common) = (self.tree.zone_sites()?, BTreeMap::<ZoneIndex, PathBuf>::new());
        for anchor in limits.anchors.iter().filter(|anchor| anchor.is_writable) {
            let Some((dir, path)) = self.anchor_dir(anchor) else { continue };
            let below = sites.iter().filter(|(_, site)| anchor.name.is_none() && site.path.starts_with(&path));
            for (index, path) in below.map(|(index, site)| (*index, &site.path)).chain([(dir.zone(), &path)]) {
                let shared = common.entry(index).or_insert_with(|| path.clone());
                *shared = shared.iter().zip(path).take_while(|(one, other)| one == other).map(|(one, _)| one).collect();
            }
        }
        let mut paths = Vec::from_iter(common.into_values());
        paths.cold_sort();
        paths.iter().map(|path| Ok(self.tree.resolve(path)?.node)).collect()
    }

    fn writable_buckets(&self, limits: &Limits) -> Vec<FileKey> {
        let writable = limits.anchors.iter().filter(|anchor| anchor.is_writable);
        let tops: Vec<_> = writable.filter_map(|anchor| self.anchor_path(anchor)).collect();
        let is_below =
            |dir: &FileId| self.tree.path(*dir).is_ok_and(|path| tops.iter().any(|top| path.starts_with(top)));
        self.host.writable_buckets().into_iter().filter(is_below).filter_map(|dir| self.tree.key(dir).ok()).collect()
    }

    pub(super) fn writes_only_in(&self, limits: &Limits, zone: ZoneIndex) -> bool {
        let mut writable = limits.anchors.iter().filter(|anchor| anchor.is_writable);
        writable.all(|anchor| self.tree.zone_index(&anchor.dir.zone) == Some(zone))
    }

    fn anchor_dir(&self, anchor: &Anchor) -> Option<(FileId, PathBuf)> {
        let dir = self.tree.candidates(&anchor.dir).pop()?;
        Some((dir, self.tree.path(dir).ok()?))
    }

    fn anchor_path(&self, anchor: &Anchor) -> Option<PathBuf> {
        Some(join(&self.anchor_dir(anchor)?.1, anchor.name.as_deref().unwrap_or_default()))
    }

    fn checkpoint(&self, dir: FileId, agent: &str, keep_sec: u64) -> Result<Checkpoint> {
        // An open gap would hide what is lost from now on.
        if self.tree.journal(dir.zone())?.ends_in_gap {
            self.log.copy_zone(dir.zone())?;
        }
        let first_entry = self.log.committed_end(dir.zone())?;
        let snapshot = self.host.take_snapshot(dir, &format!("run-{agent}-"), Duration::from_secs(keep_sec))?;
        let kept = self.host.keep_versions(dir.zone(), &snapshot);
        if let Err(error) = &kept {
            tracing::warn!("undo will not bring back what others write during this run: {error}");
        }
        Ok(Checkpoint {
            dir: self.tree.key(dir)?,
            snapshot,
            first_entry,
            keeps_versions: kept.is_ok(),
            remaining: None,
            finished: Vec::new(),
            undone_before: 0,
        })
    }

    fn is_unused(&self, checkpoint: &Checkpoint, after_event: u64) -> Result<bool> {
        let Some(index) = self.tree.zone_index(&checkpoint.dir.zone) else { return Ok(false) };
        // Under a write delegation, the run's changes may not be committed yet.
        let zone = self.tree.zone(index)?;
        zone.confirm_quorum().and_then(|()| if zone.is_replicated() { zone.sync() } else { Ok(()) })?;
        self.log.copy_zone(index)?;
        self.log.has_view_changes(&checkpoint.dir.zone, after_event, checkpoint.first_entry).map(|has| !has)
    }

    fn discard(&self, checkpoint: &Checkpoint) {
        let zone = self.tree.zone_index(&checkpoint.dir.zone);
        if let Some(Err(error)) = zone.map(|zone| self.host.remove_snapshot(zone, &checkpoint.snapshot)) {
            tracing::debug!("the snapshot of a run stays until it expires: {error}");
        }
    }
}
