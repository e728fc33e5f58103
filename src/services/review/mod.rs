//! The one list of which rules and credentials are in force (I33).
//!
//! Nothing here is stored. A state is found by asking the code that enforces the rule or admits the token, so the list
//! cannot disagree with what really happens. `status`, `doctor` and the metrics get its warnings as [`Trouble`]s. The
//! `ls` commands show the same reasons, and a command that changes rights prints how the list has changed.

mod dispatch;
mod members;
mod notices;
mod restored_zones;

use std::sync::Arc;
use std::sync::mpsc::{self, Receiver};
use std::thread::JoinHandle;
use std::time::Duration;

use nexus_kernel::ports::record_store::Dialect;
use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::util::text::printable;
use parking_lot::Mutex;

use crate::api::{ItemState, ReviewItem};
use crate::auth::{Auth, expiry, oidc_groups, tokens};
use crate::clock::time_text;
use crate::error::Result;
use crate::hooks::{self, Hooks, Lapse, observers};
use crate::parts::Parts;
use crate::registry::{Metric, Trouble, TroubleKind};
use crate::tasks::Identity;
use crate::tasks::reach::ZONE_NOT_SHOWN;
use crate::{scheduler, triggers};

pub(crate) use restored_zones::follow_restored_zones;

/// How long `status` warns of a dropped event. Dead jobs have the same time.
const DROP_WARNING_SEC: i64 = 24 * 3600;
/// How long `status` waits for the record store.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);
/// The most warnings of one kind. A further one counts the rest.
const MAX_LISTED: usize = 20;

/// What the states are derived from.
#[derive(Clone)]
pub(crate) struct Sources {
    pub parts: Parts,
    pub hooks: Arc<Hooks>,
    pub auth: Arc<Auth>,
}

fn rule_item(kind: &str, name: &str, lapse: Option<Lapse>) -> ReviewItem {
    let state = if lapse.is_some() { ItemState::Lapsed } else { ItemState::InForce };
    let message = match lapse {
        Some(Lapse::Stopped(reason)) => format!("{kind} {name} does not run: {reason}"),
        Some(Lapse::Blind(reason)) => {
            format!("{kind} {name} runs without seeing its files, and so may allow what it should refuse: {reason}")
        }
        None => String::new(),
    };
    ReviewItem { kind: kind.into(), name: name.into(), state, message }
}

impl Sources {
    /// The states of all hooks and triggers, or of those that `owner` has added.
    fn rules(&self, owner: Option<&Identity>) -> Result<Vec<ReviewItem>> {
        let Parts { db, tree, .. } = &self.parts;
        let mut sql = db.read()?;
        let mut items = Vec::new();
        for hook in hooks::store::all(&mut sql)?.iter().filter(|hook| hook.belongs_to(owner)) {
            let lapse = match hook.pattern.matcher(tree)? {
                Some(matcher) => self.hooks.lapse(hook, &matcher.base)?,
                // With a shared record store, the nodes that have the zone enforce it.
                None => (sql.dialect() == Dialect::Sqlite).then(|| Lapse::Stopped(ZONE_NOT_SHOWN.to_owned())),
            };
            items.push(rule_item("hook", &hook.name, lapse));
        }
        for trigger in triggers::store::all(&mut sql)?.iter().filter(|trigger| trigger.belongs_to(owner)) {
            items.push(rule_item("trigger", &trigger.name, triggers::lapse(&self.parts, trigger)?.map(Lapse::Stopped)));
        }
        Ok(items)
    }

    /// The states of all tokens, or of those of some principals.
    fn tokens(&self, principals: Option<&[String]>) -> Result<Vec<ReviewItem>> {
        let mut all = tokens::all(&mut self.parts.db.read()?)?;
        all.retain(|token| principals.is_none_or(|principals| principals.contains(&token.info.principal)));
        all.iter().map(|token| self.auth.review_token(token)).collect()
    }

    fn warnings(&self) -> Result<Vec<Trouble>> {
        let mut sql = self.parts.db.read()?;
        let now_sec = sql.clock().now_sec();
        let mut found = Vec::new();
        for item in self.rules(None)?.into_iter().filter(|item| item.state == ItemState::Lapsed) {
            found.push(Trouble::new(TroubleKind::RuleLapsed, item.message));
        }
        let mut in_use = self.auth.uses.current(now_sec);
        in_use.cold_sort();
        for id in in_use {
            let Some(token) = tokens::with_id(&mut sql, &id)? else { continue };
            let item = expiry::review(&token.info, now_sec);
            if item.state != ItemState::InForce {
                let message = format!("{}, and is in use: replace it", item.message);
                found.push(Trouble::new(TroubleKind::TokenExpiring, message));
            }
        }
        for message in oidc_groups::missing_claim_warnings(&mut sql)? {
            found.push(Trouble::new(TroubleKind::GroupsClaimMissing, message));
        }
        for hook in hooks::store::all(&mut sql)?.iter().filter(|hook| !hook.phase.is_guard()) {
            if let Some(sec) = observers::last_drop_sec(&mut sql, hook.id)?
                && now_sec - sec < DROP_WARNING_SEC
            {
                let message = format!(
                    "hook {} has dropped events, the last at {}: `nexus-fuse log --op dropped` lists them",
                    hook.name,
                    time_text(sec)
                );
                found.push(Trouble::new(TroubleKind::HookEventsDropped, message));
            }
        }
        if let Some(ready_ms) = scheduler::store::unattended_since_ms(&mut sql, &self.parts.host.node())? {
            let message = format!(
                "jobs have waited since {}, and no worker takes them: start one, or see `nexus-fuse job config`",
                time_text(ready_ms / 1000)
            );
            found.push(Trouble::new(TroubleKind::JobsWaiting, message));
        }
        Ok(found)
    }
}

/// Makes the warnings afresh for each `status`, which must not wait for a record store that hangs.
pub(crate) struct Reviewer {
    sources: Sources,
    running: Mutex<Option<RunningReview>>,
    last: Mutex<Vec<Trouble>>,
}

struct RunningReview {
    thread: JoinHandle<()>,
    result: Receiver<Result<Vec<Trouble>>>,
}

impl Reviewer {
    pub(crate) fn new(sources: Sources) -> Reviewer {
        Reviewer { sources, running: Mutex::default(), last: Mutex::default() }
    }

    /// The current warnings, or the last known ones while the record store fails. That failure has a warning of its own.
    pub(crate) fn troubles(&self) -> Vec<Trouble> {
        if self.sources.parts.host.has_records() {
            self.refresh();
        }
        let mut listed: Vec<Trouble> = Vec::new();
        for group in self.last.lock().chunk_by(|one, other| one.kind == other.kind) {
            let escaped = |trouble: &Trouble| Trouble::new(trouble.kind, printable(&trouble.message).to_string());
            listed.extend(group.iter().take(MAX_LISTED).map(escaped));
            if let Some(next) = group.get(MAX_LISTED) {
                listed.push(Trouble::new(next.kind, format!("and {} more of this kind", group.len() - MAX_LISTED)));
            }
        }
        listed
    }

    fn refresh(&self) {
        let Some(mut running) = self.running.try_lock_for(STORE_TIMEOUT) else { return };
        // The result of a review that an earlier call has given up is old, but better than the last.
        if let Some(late) = running.take_if(|review| review.thread.is_finished()) {
            self.finish(late, Duration::ZERO);
        }
        if running.is_some() {
            return;
        }
        let (sender, result) = mpsc::channel();
        let sources = self.sources.clone();
        match std::thread::Builder::new().name("review".into()).spawn(move || drop(sender.send(sources.warnings()))) {
            Ok(thread) => *running = self.finish(RunningReview { thread, result }, STORE_TIMEOUT),
            Err(error) => tracing::warn!("cannot review the rules and credentials: {error}"),
        }
    }

    /// Takes the result of a review. Returns the review if that has none yet.
    fn finish(&self, review: RunningReview, timeout: Duration) -> Option<RunningReview> {
        match review.result.recv_timeout(timeout) {
            Ok(Ok(warnings)) => *self.last.lock() = warnings,
            Ok(Err(error)) => tracing::debug!("cannot review the rules and credentials: {error}"),
            Err(mpsc::RecvTimeoutError::Timeout) => return Some(review),
            Err(mpsc::RecvTimeoutError::Disconnected) => {}
        }
        // The thread must not keep the volume open.
        let _ = review.thread.join();
        None
    }

    /// Counts the warnings that [`Reviewer::troubles`] has last found.
    pub(crate) fn metrics(&self) -> Vec<Metric> {
        let last = self.last.lock();
        let gauge = |name, help, kind| {
            let value = last.iter().filter(|trouble| trouble.kind == kind).count() as u64;
            Metric { name, help, is_counter: false, value }
        };
        vec![
            gauge("nexus_rules_lapsed", "Hooks and triggers that do not run.", TroubleKind::RuleLapsed),
            gauge(
                "nexus_tokens_expiring",
                "Tokens that are in use near or after their end.",
                TroubleKind::TokenExpiring,
            ),
        ]
    }
}
