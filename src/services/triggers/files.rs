//! Decides which events of the audit log fire a trigger, and with which jobs.

use std::path::{Path, PathBuf};

use globset::GlobSet;
use nexus_kernel::model::FileKind;

use super::Triggers;
use super::filter::{FileFilter, MIN_SETTLE_SEC, follow_directories, is_superseded};
use super::moved::{arrivals, moved_dir};
use super::store::Trigger;
use crate::api::triggers::FileEvent;
use crate::api::{Cause, RawPath};
use crate::error::{Error, Result};
use crate::event_log::closes::CLOSE;
use crate::event_log::{Change, FeedPage, OFFLINE};
use crate::pattern::PathMatcher;
use crate::scheduler::{JobQueue, NewJob};
use crate::tree::FileKey;

/// The variables of a file trigger's jobs.
pub(super) const VARIABLES: [&str; 6] =
    ["trigger.name", "event.op", "event.principal", "event.seq", "event.name", "event.path"];
/// The most triggers in a chain, in which each fires for the merge of the previous one's job.
const MAX_CHAIN: usize = 8;
const NANOS: i64 = 1_000_000_000;
/// How long an event may take to get from its journal into the log.
const LOG_DELAY_NS: i64 = 2 * NANOS;

/// What an event means to a trigger.
pub(crate) enum Effect {
    Job(Box<NewJob>),
    Gap,
    TooDeep,
}

/// Whether a change was made in the shared files. The merge of a branch, or of offline changes, has events of its own.
fn is_live(change: &Change) -> bool {
    change.branch.is_none() && change.detail != OFFLINE
}

/// Returns what a change counts as among `on`, and for which path.
fn classify<'a>(change: &'a Change, on: &[FileEvent]) -> Option<(FileEvent, &'a Path)> {
    use FileEvent::*;
    // No close follows the changes of a merge, restore or undo.
    let is_finished = change.facts.cause.is_some();
    let events: &[_] = match change.op.as_str() {
        _ if !is_live(change) => &[],
        CLOSE => &[Closed],
        "write" if is_finished => &[Closed],
        "create" | "link" if is_finished => &[Created, Closed],
        "create" | "link" | "mkdir" | "symlink" => &[Created],
        "unlink" | "rmdir" => &[Deleted],
        "rename" | "exchange" => &[Renamed],
        _ => &[],
    };
    Some((*events.iter().find(|event| on.contains(event))?, change.target.as_ref().unwrap_or(&change.path)))
}

/// The job whose merge has made a change.
fn merged_job(change: &Change) -> Option<u64> {
    if let Some(Cause::Merge { job, .. }) = change.facts.cause { job } else { None }
}

/// A file trigger on this node.
pub(crate) struct Watch {
    pub on: Vec<FileEvent>,
    pub matcher: PathMatcher,
    pub filter: FileFilter,
    pub excluded: GlobSet,
}

/// The effects of the first events of a page.
pub(crate) struct Effects {
    /// Each with its event's number.
    pub found: Vec<(u64, Effect)>,
    /// The number of the last event that they cover.
    pub end: u64,
    /// Whether the next event has yet to settle.
    pub is_waiting: bool,
}

/// A file that an event fires a trigger for.
struct Match {
    event: FileEvent,
    file: FileKey,
    path: PathBuf,
    /// Keeps the job from being added twice.
    job_key: Option<String>,
}

impl Watch {
    fn matches(&self, path: &Path) -> bool {
        let is_excluded = path.strip_prefix(&self.matcher.base).is_ok_and(|rest| self.excluded.is_match(rest));
        self.matcher.matches(path) && !is_excluded
    }

    /// Returns the destination of a rename that may have brought files into the watched area.
    fn arrival<'a>(&self, change: &'a Change) -> Option<&'a Path> {
        let is_rename = change.op == "rename" && is_live(change) && self.on.contains(&FileEvent::Closed);
        change.target.as_deref().filter(|target| is_rename && self.matcher.may_match_below(target))
    }
}

impl Triggers {
    /// Returns the effects of a page's events. It stops after `limit` of them, and before an event that must settle.
    pub(super) fn effects(
        &self,
        trigger: &Trigger,
        watch: &Watch,
        page: &FeedPage,
        limit: usize,
        queue: &dyn JobQueue,
    ) -> Result<Effects> {
        let (parts, rights) = (&self.parts, &trigger.definition.rights);
        let mut found = Vec::new();
        let mut view = None;
        let mut rest = &page.changes[..];
        while let Some((change, later)) = rest.split_first() {
            rest = later;
            let direct = classify(change, &watch.on).filter(|(_, path)| watch.matches(path));
            let moved = watch.arrival(change).and_then(|target| Some((target, moved_dir(&parts.tree, change)?)));
            let settle_sec = match (direct, &moved) {
                (_, Some((target, _))) => watch.filter.settle_sec(target).max(MIN_SETTLE_SEC),
                (Some((FileEvent::Closed, path)), _) => watch.filter.settle_sec(path),
                _ => 0,
            };
            let settled_ns = change.time_ns.saturating_add(settle_sec as i64 * NANOS);
            // A temporary name that is gone already must not hold up the events after it.
            if let Some((FileEvent::Closed, path)) = direct
                && settle_sec > 0
                && is_superseded(change, path, later, settled_ns)
            {
                continue;
            }
            // An event from the far future, after the clock was set back, must not hold up the rest.
            let is_waiting = settle_sec > 0
                && (change.time_ns - LOG_DELAY_NS..settled_ns + LOG_DELAY_NS).contains(&parts.clock().now_ns());
            // The next page starts with this event, and so shows more of what follows it.
            let sees_too_little = settle_sec > 0 && page.is_full() && later.len() < page.changes.len() / 2;
            if found.len() >= limit || is_waiting || sees_too_little {
                return Ok(Effects { found, end: change.seq - 1, is_waiting });
            }
            if change.op == "gap" && change.branch.is_none() && watch.matcher.may_match_below(&change.path) {
                found.push((change.seq, Effect::Gap));
            }
            let mut matches =
                Vec::from_iter(direct.and_then(|(event, path)| self.direct_match(trigger, change, event, path)));
            if settle_sec > 0 && moved.is_none() {
                matches.iter_mut().for_each(|one| one.path = follow_directories(one.path.clone(), later, settled_ns));
                matches.retain(|one| watch.matches(&one.path));
            }
            if let Some((target, dir)) = moved {
                let Some(files) = arrivals(&parts.tree, change, &dir)? else {
                    found.push((change.seq, Effect::Gap));
                    continue;
                };
                let is_new = |rest: &Path| watch.matches(&target.join(rest)) && !watch.matches(&change.path.join(rest));
                for file in files.into_iter().filter(|file| is_new(&file.path)) {
                    let path = dir.path.join(&file.path);
                    let job_key = Some(format!("{}:{}:{}", trigger.key(), change.seq, file.key.ino));
                    matches.extend(watch.matches(&path).then_some(Match {
                        event: FileEvent::Closed,
                        file: file.key,
                        path,
                        job_key,
                    }));
                }
            }
            let is_unfinished =
                |one: &Match| one.event == FileEvent::Closed && is_superseded(change, &one.path, later, settled_ns);
            matches.retain(|one| settle_sec == 0 || !is_unfinished(one));
            for Match { event, file, path, job_key } in matches {
                let origin = merged_job(change).map(|job| queue.origin(&mut parts.db.read()?, job)).transpose()?;
                let chain = origin.flatten().map_or(Vec::new(), |origin| origin.triggers);
                if chain.contains(&trigger.name) {
                    continue;
                }
                let viewpoint = match &view {
                    Some(viewpoint) => viewpoint,
                    None => &*view.insert(parts.namespaces.task_viewpoint(&parts.tasks.task(rights)?)?),
                };
                match viewpoint.could_read(&file, &path) {
                    // No view shows so deep a path, and waiting would not change that.
                    Ok(false) | Err(Error::Volume(nexus_kernel::Error::NameTooLong)) => continue,
                    readable => readable?,
                };
                let text = |text: &dyn ToString| RawPath(text.to_string().into());
                let name = RawPath(path.file_name().unwrap_or_default().into());
                let shown = rights.export_path(&path, &parts.tree)?;
                let values =
                    [text(&trigger.name), text(&event), text(&change.principal), text(&change.seq), name, shown];
                let effect = match chain.len() < MAX_CHAIN {
                    true => Effect::Job(Box::new(NewJob { key: job_key, ..trigger.job(chain, VARIABLES, values) })),
                    false => Effect::TooDeep,
                };
                found.push((change.seq, effect));
            }
        }
        Ok(Effects { found, end: page.to, is_waiting: false })
    }

    /// Returns the match for the event's own file. Only a regular file that a merge brings counts as closed.
    fn direct_match(&self, trigger: &Trigger, change: &Change, event: FileEvent, path: &Path) -> Option<Match> {
        let is_merged_file = event == FileEvent::Closed && change.op != CLOSE;
        if is_merged_file && self.parts.tree.resolve(path).is_ok_and(|found| found.inode.kind != FileKind::Regular) {
            return None;
        }
        // A merge that moves and changes a file gives two events, with the same time.
        let job_key = is_merged_file.then(|| format!("{}:{}:{}", trigger.key(), change.time_ns, change.ino));
        Some(Match { event, file: FileKey { zone: change.zone, ino: change.ino }, path: path.to_owned(), job_key })
    }
}
