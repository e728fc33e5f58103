//! Runs pre-merge hooks on the result of a merge, in a temporary branch. docs/internals/merge.md explains the steps.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;

use nexus_kernel::ZoneIndex;
use nexus_kernel::util::text::printable;
use parking_lot::{Condvar, Mutex};

use super::invoke::Veto;
use super::{Entry, Handler, Hook, HookEvent, Hooks, Phase, Standing, observers};
use crate::agents::{Limits, branches, store as agents};
use crate::api::hooks::MergedPath;
use crate::api::{HostUser, RawPath, Scope};
use crate::error::{Error, Result, refused};
use crate::host::{MountMap, join};
use crate::merge_guard::{Approval, ChangedPath, MergeGuard, PendingMerge};
use crate::principal::Principal;
use crate::tasks::{Confinement, Identity, Task, TempBranch};

/// How often a waiting merge checks whether it is still wanted.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How many characters of a veto's reason go to the audit log, from its end.
const LOGGED_CHARS: usize = 600;

/// A directory that is merged into, with its path from the volume's root.
type Target = (ZoneIndex, PathBuf);

/// Lets one guarded merge at a time into each directory tree.
#[derive(Default)]
pub(crate) struct MergeQueue {
    busy: Mutex<Vec<Target>>,
    freed: Condvar,
}

struct Turn<'a>(&'a MergeQueue, Target);

impl MergeQueue {
    /// Returns `None` if `may_wait` says no before it is the caller's turn.
    fn enter(&self, target: &Target, may_wait: &dyn Fn() -> bool) -> Option<Turn<'_>> {
        let overlaps =
            |(zone, dir): &Target| *zone == target.0 && (dir.starts_with(&target.1) || target.1.starts_with(dir));
        let mut busy = self.busy.lock();
        while busy.iter().any(overlaps) {
            may_wait().then(|| self.freed.wait_for(&mut busy, POLL_INTERVAL))?;
        }
        busy.push(target.clone());
        Some(Turn(self, target.clone()))
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.0.busy.lock().retain(|target| *target != self.1);
        self.0.freed.notify_all();
    }
}

/// One merge and its parties.
struct Review<'a> {
    hooks: &'a Hooks,
    merge: &'a PendingMerge<'a>,
    dir: PathBuf,
    merger: String,
    /// The job or run that the branch was made for.
    author: Option<(Task, HostUser)>,
}

impl MergeGuard for Hooks {
    fn wants_merges(&self) -> Result<bool, String> {
        if !self.parts.host.has_records() {
            return Ok(false);
        }
        let table = self.table().map_err(|error| format!("cannot look for pre-merge hooks: {error}"))?;
        Ok(!table.of(Phase::PreMerge).is_empty() || observers::all(&table).next().is_some())
    }

    fn review(&self, merge: &PendingMerge<'_>) -> Result<Approval<'_>, String> {
        approve(self, merge).map_err(|error| error.to_string())
    }
}

fn approve<'a>(hooks: &'a Hooks, merge: &PendingMerge<'_>) -> Result<Approval<'a>> {
    let (parts, table) = (&hooks.parts, hooks.table()?);
    let author = match parts.tasks.author_of(merge.branch) {
        // Only admins start runs.
        None => branches::author(&mut parts.db.read()?, &*parts.host, merge.branch_id)?.map(|run| (run, HostUser::Own)),
        job => job,
    };
    let merger = merge.principal.map_or_else(|| Principal::Owner.to_string(), str::to_owned);
    let review = Review { hooks, merge, dir: parts.tree.path(merge.target)?, merger, author };
    let is_observed = observers::all(&table).next().is_some();
    let detail = is_observed.then(|| observers::merge_detail(merge, review.principal()));
    let mut candidates = Vec::new();
    for entry @ Entry { hook, matcher } in table.of(Phase::PreMerge) {
        if matcher.may_match_below(&review.dir)
            && (hook.applies_to(review.principal()) || hook.applies_to(&review.merger))
            && !hooks.standing(hook)?.is_lapsed()
        {
            candidates.push(entry);
        }
    }
    let turn = if candidates.is_empty() { None } else { review.run(&hooks.merges, &candidates)? };
    Ok(Approval { detail, turn: turn.map(|turn| Box::new(turn) as _) })
}

impl Review<'_> {
    /// Whose work the branch holds.
    fn principal(&self) -> &str {
        self.author.as_ref().map_or(&self.merger, |(task, _)| &task.identity.name)
    }

    /// Runs those of the hooks that the changes concern. A merge that concerns none does not wait for its turn.
    fn run<'q>(&self, queue: &'q MergeQueue, candidates: &[&Entry]) -> Result<Option<Turn<'q>>> {
        let (target, may_continue) = ((self.merge.target.zone(), self.dir.clone()), self.merge.may_continue);
        let stopped = || refused!(Interrupted, "it was stopped before its hooks had approved it");
        // A node that has not loaded the service has no other occasion.
        let _ = self.hooks.parts.tasks.sweep();
        let mut turn = queue.enter(&target, &|| false);
        let (trial, changes, concerned) = loop {
            let (trial, changes) = self.rehearse()?;
            let concerns = |entry: &&&Entry| changes.iter().any(|change| is_match(entry, &self.dir, change));
            let concerned: Vec<_> = candidates.iter().filter(concerns).map(|entry| &entry.hook).collect();
            if concerned.is_empty() {
                return Ok(None);
            } else if turn.is_some() {
                break (trial, changes, concerned);
            }
            drop(trial);
            turn = Some(queue.enter(&target, may_continue).ok_or_else(stopped)?);
        };
        let (event, mut unused) = (self.event(changes), Some(trial));
        for hook in concerned {
            let verdict = match &hook.handler {
                Handler::Command { rights, .. } if self.hooks.standing(hook)?.is_callable() => {
                    // What one command writes must not reach the next.
                    let trial = unused.take().map_or_else(|| self.rehearse().map(|(trial, _)| trial), Ok)?;
                    let place = self.place(hook, rights, &trial).map_err(Veto::from);
                    place.and_then(|place| self.hooks.invoke(hook, &event, Some(place), may_continue))
                }
                _ => self.hooks.invoke(hook, &event, None, may_continue),
            };
            verdict.map_err(|Veto(reason)| self.veto(hook, &reason))?;
        }
        // The work of a job whose agent has been suspended meanwhile must not land.
        if let Some((task, _)) = self.author.as_ref().filter(|_| self.merge.job.is_some()) {
            self.hooks.parts.namespaces.task_viewpoint(task)?;
        }
        may_continue().then_some(turn).ok_or_else(stopped)
    }

    fn rehearse(&self) -> Result<(TempBranch, Vec<ChangedPath>)> {
        let trial = self.hooks.parts.tasks.branch(self.merge.target, None, None)?;
        (self.merge.rehearse)(&trial.name).map(|changes| (trial, changes)).map_err(Error::Invalid)
    }

    fn event(&self, changes: Vec<ChangedPath>) -> HookEvent {
        let place = |path: &Path| RawPath(below(&self.dir, path));
        let change = |change: ChangedPath| MergedPath {
            status: change.status.to_owned(),
            path: place(&change.path),
            old_path: change.old_path.as_deref().map(place),
        };
        HookEvent {
            branch: self.merge.job.is_none().then(|| self.merge.branch.to_owned()),
            detail: observers::merge_detail(self.merge, self.principal()),
            changes: changes.into_iter().map(change).collect(),
            ..HookEvent::new(Phase::PreMerge, "merge", self.principal(), &self.dir)
        }
    }

    /// Returns the rights of a command, which runs the branch's code: those that its author and the hook's adder both have.
    fn place(&self, hook: &Hook, rights: &Confinement, trial: &TempBranch) -> Result<(Task, HostUser)> {
        let (tasks, db) = (&self.hooks.parts.tasks, &self.hooks.parts.db);
        let (mut task, user) = match self.author.clone() {
            Some(author) if self.merge.job.is_some() => author,
            // The command also runs what the merger has put into the target.
            Some((mut task, user)) => {
                let merger = Identity::of(&mut db.read()?, &Principal::parse(&self.merger)?)?;
                let (caller, theirs) = tasks.adder(&merger)?;
                let family =
                    (!caller.is_admin()).then(|| agents::family(&mut db.read()?, &merger.principal()?)).transpose()?;
                if family.is_some_and(|family| !family.iter().any(|member| member.to_string() == task.identity.name)) {
                    task.limits.push(self.within(&self.dir)?);
                }
                (task, weaker(user, theirs))
            }
            None => {
                let merger = Identity::of(&mut db.read()?, &Principal::parse(&self.merger)?)?;
                let (caller, user) = tasks.adder(&merger)?;
                let identity =
                    if caller.is_admin() { Identity::of(&mut db.read()?, &Principal::Owner)? } else { merger };
                (Task { limits: vec![self.within(&self.dir)?], ..Task::new(identity) }, user)
            }
        };
        // Names the agent if it has been removed.
        tasks.adder(&task.identity)?;
        let is_adders = || -> Result<bool> {
            Ok(agents::family(&mut db.read()?, &hook.added_by.principal()?)?.contains(&task.identity.principal()?))
        };
        if self.hooks.standing(hook)? != Standing::Admin && !is_adders()? {
            task.limits.push(self.within(&hook.local.base)?);
        }
        let patterns = Scope { read: Vec::new(), write: Vec::new(), ..rights.scope.clone() };
        task.limits.extend(tasks.task(&Confinement { scope: patterns, ..rights.clone() })?.limits);
        (task.branch, task.is_read_only) = (Some(trial.name.clone()), false);
        Ok((task, weaker(user, tasks.adder(&hook.added_by)?.1)))
    }

    /// Limits a task to a path, or to the nearest directory above it that exists.
    fn within(&self, path: &Path) -> Result<Limits> {
        let parts = &self.hooks.parts;
        let existing = path.ancestors().find(|path| parts.tree.resolve(path).is_ok()).unwrap_or(path);
        let scope = Scope { write: vec![RawPath(existing.to_owned())], ..Scope::default() };
        Limits::new(&scope, &parts.namespaces.viewpoint(&Principal::Owner)?, None, &MountMap::identity())
    }

    fn veto(&self, hook: &Hook, reason: &str) -> Error {
        self.hooks.vetoes.fetch_add(1, Ordering::Relaxed);
        let end: String = reason.chars().skip(reason.chars().count().saturating_sub(LOGGED_CHARS)).collect();
        let detail = format!("{}: hook {}: {end}", observers::merge_detail(self.merge, self.principal()), hook.name);
        self.hooks.parts.log.note_action(&self.merger, "denied", detail);
        let lines: Vec<_> = reason.lines().map(|line| printable(line).to_string()).collect();
        let separator = if lines.len() > 1 { "\n" } else { " " };
        Error::Denied(format!("hook {:?} refused it:{separator}{}", hook.name, lines.join("\n")))
    }
}

fn below(dir: &Path, path: &Path) -> PathBuf {
    join(dir, path.as_os_str().as_bytes())
}

/// A renamed directory is one change, although everything in it moves.
fn is_match(Entry { matcher, .. }: &Entry, dir: &Path, change: &ChangedPath) -> bool {
    let moves_tree = change.is_dir && change.old_path.is_some();
    let mut paths = change.old_path.iter().chain([&change.path]).map(|path| below(dir, path));
    paths.any(|path| {
        matcher.matches(&path) || matcher.base.starts_with(&path) || moves_tree && matcher.may_match_below(&path)
    })
}

const NOBODY_UID: u32 = 65534;

/// Returns a Unix user that can do no more than either.
fn weaker(one: HostUser, other: HostUser) -> HostUser {
    match (one, other) {
        (HostUser::Own, user) | (user, HostUser::Own) => user,
        _ if one == other => one,
        // `HostUser::Nobody` would own all files of its view.
        _ => HostUser::Uid(NOBODY_UID),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_merges_into_overlapping_directories_wait_for_each_other() {
        let queue = MergeQueue::default();
        let enter = |zone, dir: &str| queue.enter(&(ZoneIndex(zone), dir.into()), &|| false);
        let turn = enter(0, "/app").unwrap();
        assert!(["/", "/app", "/app/src"].iter().all(|dir| enter(0, dir).is_none()));
        assert!(enter(0, "/apple").is_some() && enter(1, "/app/zone").is_some());
        drop(turn);
        assert!(enter(0, "/").is_some());
    }

    #[test]
    fn a_command_gets_no_unix_user_that_one_party_lacks() {
        use HostUser::{Own, Uid};
        for (one, other, both) in
            [(Own, Own, Own), (Own, Uid(1), Uid(1)), (Uid(1), Uid(1), Uid(1)), (Uid(1), Uid(2), Uid(NOBODY_UID))]
        {
            assert_eq!((weaker(one, other), weaker(other, one)), (both, both));
        }
    }
}
