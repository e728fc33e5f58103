//! Gives an event to a hook's handler.

use std::path::Path;
use std::sync::atomic::Ordering;

use super::{Handler, Hook, HookEvent, Hooks, Phase, Standing};
use crate::api::hooks::MergedPath;
use crate::api::{Blob, Exit, HostUser, RawPath};
use crate::db::to_json;
use crate::error::{Error, Result};
use crate::host::MountMap;
use crate::tasks::{Confinement, Program, Stream, Task, Watcher};

/// The longest reason that a command or webhook can give.
pub(super) const MAX_REASON_BYTES: usize = 4096;

/// Why a handler has refused an event, or has failed.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Veto(pub String);

impl From<Error> for Veto {
    fn from(error: Error) -> Veto {
        Veto(error.to_string())
    }
}

/// A handler's answer.
pub(crate) type Verdict = Result<(), Veto>;

impl Hooks {
    /// Runs a hook from the table on an event whose paths start at the volume's root. Returns the reason of its veto or
    /// failure. That includes a [`Standing::Lapsed`], so callers that pass over inactive hooks must check first.
    ///
    /// `place` replaces the task and the Unix user of a command, which otherwise come from [`Hooks::task`].
    pub(super) fn invoke(
        &self,
        hook: &Hook,
        event: &HookEvent,
        place: Option<(Task, HostUser)>,
        may_continue: &dyn Fn() -> bool,
    ) -> Verdict {
        let call = || -> Result<Verdict> {
            let is_admin = match self.standing(hook)? {
                Standing::Lapsed(reason) => return Ok(Err(Veto(format!("the hook is inactive: {reason}")))),
                Standing::Orphaned(reason) => return Ok(Err(Veto(reason))),
                standing => standing == Standing::Admin,
            };
            self.calls.fetch_add(1, Ordering::Relaxed);
            let shown = |mounts: &MountMap| present(hook, event, mounts, is_admin);
            let (RawPath(point), RawPath(subdir)) = hook.mount.clone();
            let as_added = MountMap::new([(hook.shown_base.0.clone(), hook.local.base.clone()), (point, subdir)]);
            match &hook.handler {
                Handler::Rule(rule) => Ok(rule.judge(&shown(&as_added))),
                Handler::Webhook(webhook) => {
                    self.poster.post(webhook, hook, &shown(&as_added), self.parts.clock().now_sec(), may_continue)
                }
                Handler::Command { program, rights } => {
                    let event = shown(&rights.mounts(&self.parts.tree)?);
                    self.run_command(hook, program, rights, &event, place, may_continue)
                }
            }
        };
        call().unwrap_or_else(|error| Err(error.into()))
    }

    /// Returns the task and the Unix user that a hook's command has by itself.
    pub(super) fn task(&self, hook: &Hook, rights: &Confinement) -> Result<(Task, HostUser)> {
        let (task, (_, user)) = (self.parts.tasks.task(rights)?, self.parts.tasks.adder(&rights.added_by)?);
        Ok((Task { is_read_only: hook.phase.is_guard(), ..task }, user))
    }

    fn run_command(
        &self,
        hook: &Hook,
        program: &Program,
        rights: &Confinement,
        event: &HookEvent,
        place: Option<(Task, HostUser)>,
        may_continue: &dyn Fn() -> bool,
    ) -> Result<Verdict> {
        let (mut task, user) = place.map_or_else(|| self.task(hook, rights), Ok)?;
        task.author = Some(hook.author());
        task.hooks.push(hook.name.clone());
        // The caller holds locks of Linux, which the invalidation of a change would wait for.
        task.is_read_only |= Phase::FILE_GUARDS.contains(&hook.phase);
        let script = program.load_script(&mut self.parts.db.read()?)?;
        let mut launch = self.parts.tasks.launch(program, script, rights, hook.timeout)?;
        (launch.user, launch.input) = (user, Blob((to_json(event)? + "\n").into_bytes()));
        launch.env.insert("NEXUS_HOOK".into(), RawPath(hook.name.as_str().into()));
        launch.env.insert("NEXUS_PATH".into(), event.path.clone());
        let mut tail = Tail { bytes: Vec::new(), may_continue };
        let exit = self.parts.tasks.run(&task, &launch, &mut tail);
        Ok(match (exit, String::from_utf8_lossy(&tail.bytes).trim()) {
            (Exit::Status(0), _) => Ok(()),
            (exit, "") => Err(Veto(format!("the command {exit}"))),
            (Exit::Status(_), output) => Err(Veto(output.to_owned())),
            (exit, output) => Err(Veto(format!("the command {exit}: {output}"))),
        })
    }
}

/// Translates an event's paths. Unless the adder is an admin, it leaves out those outside the hook's subtree.
fn present(hook: &Hook, event: &HookEvent, mounts: &MountMap, is_admin: bool) -> HookEvent {
    let base = &hook.local.base;
    let show = |path: &Path| (is_admin || path.starts_with(base)).then(|| mounts.show(path));
    let show_other = |path: &Option<RawPath>| show(&path.as_ref()?.0);
    let change = |change: &MergedPath| match (show(&change.path.0), show_other(&change.old_path)) {
        (Some(path), old_path) => Some(MergedPath { status: change.status.clone(), path, old_path }),
        (None, left) => left.map(|path| MergedPath { status: "deleted".to_owned(), path, old_path: None }),
    };
    let around = || show(base).filter(|_| base.starts_with(&event.path.0));
    HookEvent {
        hook: hook.name.clone(),
        path: show(&event.path.0).or_else(around).unwrap_or_default(),
        target: show_other(&event.target),
        source: show_other(&event.source),
        changes: event.changes.iter().filter_map(change).collect(),
        ..event.clone()
    }
}

/// Keeps the end of what a command writes.
struct Tail<'a> {
    bytes: Vec<u8>,
    may_continue: &'a dyn Fn() -> bool,
}

impl Watcher for Tail<'_> {
    fn output(&mut self, _: Stream, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
        self.bytes.drain(..self.bytes.len().saturating_sub(MAX_REASON_BYTES));
    }

    fn may_continue(&mut self) -> bool {
        (self.may_continue)()
    }
}
