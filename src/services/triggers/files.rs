//! Decides which events of the audit log fire a trigger, and with which jobs.

use std::path::Path;

use nexus_kernel::model::FileKind;

use super::Triggers;
use super::store::Trigger;
use crate::api::triggers::FileEvent;
use crate::api::{Cause, RawPath};
use crate::error::{Error, Result};
use crate::event_log::closes::CLOSE;
use crate::event_log::{Change, FeedPage};
use crate::pattern::PathMatcher;
use crate::scheduler::{JobQueue, NewJob};
use crate::tree::FileKey;

/// The variables of a file trigger's jobs.
pub const VARIABLES: [&str; 6] =
    ["trigger.name", "event.op", "event.principal", "event.seq", "event.name", "event.path"];
/// The most triggers in a chain, in which each fires for the merge of the previous one's job.
const MAX_CHAIN: usize = 8;

/// What an event means to a trigger.
pub enum Effect {
    Job(Box<NewJob>),
    Gap,
    TooDeep,
}

/// Returns what a change counts as among `on`, and for which path.
fn classify<'a>(change: &'a Change, on: &[FileEvent]) -> Option<(FileEvent, &'a Path)> {
    use FileEvent::*;
    // No close follows the changes of a merge, restore or undo.
    let is_finished = change.facts.cause.is_some();
    let events: &[_] = match change.op.as_str() {
        _ if change.branch.is_some() => &[],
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

impl Triggers {
    /// Returns the effects of a page's events, each with its event's number. It stops after `limit` of them.
    pub(super) fn effects(
        &self,
        trigger: &Trigger,
        on: &[FileEvent],
        matcher: &PathMatcher,
        page: &FeedPage,
        limit: usize,
        queue: &dyn JobQueue,
    ) -> Result<Vec<(u64, Effect)>> {
        let (parts, rights) = (&self.parts, &trigger.definition.rights);
        let (mut effects, mut view) = (Vec::new(), None);
        for change in &page.changes {
            if effects.len() == limit {
                break;
            }
            if change.op == "gap" && change.branch.is_none() && matcher.may_match_below(&change.path) {
                effects.push((change.seq, Effect::Gap));
            }
            let Some((event, path)) = classify(change, on).filter(|(_, path)| matcher.matches(path)) else { continue };
            let origin = merged_job(change).map(|job| queue.origin(&mut parts.db.read()?, job)).transpose()?;
            let chain = origin.flatten().map_or(Vec::new(), |origin| origin.triggers);
            let is_merged_file = event == FileEvent::Closed && change.op != CLOSE;
            let is_special = || parts.tree.resolve(path).is_ok_and(|found| found.inode.kind != FileKind::Regular);
            if chain.contains(&trigger.name) || is_merged_file && is_special() {
                continue;
            }
            let viewpoint = match &view {
                Some(viewpoint) => viewpoint,
                None => &*view.insert(parts.namespaces.task_viewpoint(&parts.tasks.task(rights)?)?),
            };
            match viewpoint.could_read(&FileKey { zone: change.zone, ino: change.ino }, path) {
                // No view shows so deep a path, and waiting would not change that.
                Ok(false) | Err(Error::Volume(nexus_kernel::Error::NameTooLong)) => continue,
                readable => readable?,
            };
            let text = |text: &dyn ToString| RawPath(text.to_string().into());
            let (name, shown) =
                (RawPath(path.file_name().unwrap_or_default().into()), rights.export_path(path, &parts.tree)?);
            let values = [text(&trigger.name), text(&event), text(&change.principal), text(&change.seq), name, shown];
            // A merge that moves and changes a file gives two events, with the same time.
            let key = is_merged_file.then(|| format!("{}:{}:{}", trigger.key(), change.time_ns, change.ino));
            let effect = match chain.len() < MAX_CHAIN {
                true => Effect::Job(Box::new(NewJob { key, ..trigger.job(chain, VARIABLES, values) })),
                false => Effect::TooDeep,
            };
            effects.push((change.seq, effect));
        }
        Ok(effects)
    }
}
