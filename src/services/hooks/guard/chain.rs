//! [`Chain`]: asks the guards about one operation, and records a veto.

use std::cell::Cell;
use std::cmp::Reverse;
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::atomic::Ordering;

use nexus_kernel::fs::Attr;
use nexus_kernel::model::{JournalEntry, MAX_JOURNAL_PATH_BYTES};
use nexus_kernel::util::text::printable;
use nexus_kernel::util::waiting;
use nexus_kernel::vfs::is_attached;
use nexus_kernel::{Error as KernelError, FileId, FileSystem, RequestContext, ZoneIndex};

use super::events::{describe, moved};
use super::slots::Pool;
use crate::error::{Error, Result};
use crate::hooks::invoke::{Verdict, Veto};
use crate::hooks::{Entry, Handler, Hook, HookEvent, Hooks, Phase, Standing, Table};
use crate::host::join;
use crate::tasks::Task;

/// The most hooks whose commands can have caused each other.
const MAX_DEPTH: usize = 3;
/// The most files below a moved directory that the guards are asked about, and the most commands and webhooks for them.
const MAX_MOVED_FILES: usize = 10_000;
const MAX_MOVED_CALLS: usize = 100;

pub(crate) struct Chain<'a> {
    pub hooks: &'a Hooks,
    pub table: &'a Table,
    pub actor: Actor<'a>,
    pub may_continue: &'a dyn Fn() -> bool,
    /// How many commands and webhooks it has called.
    pub calls: Cell<usize>,
}

/// Who does an operation, and where.
pub(crate) struct Actor<'a> {
    pub principal: &'a str,
    /// `None` for the volume's owner.
    pub author: Option<&'a nexus_kernel::model::Author>,
    /// The hooks that it runs for.
    pub hooks: &'a [String],
    /// The zone or branch of the files.
    pub zone: ZoneIndex,
}

impl Chain<'_> {
    pub(super) fn event(&self, phase: Phase, op: &str, path: &Path) -> HookEvent {
        HookEvent::new(phase, op, self.actor.principal, path)
    }

    /// Runs the guards that the events concern, highest priority first. A veto is an [`Error::Denied`].
    pub(super) fn judge(&self, events: Vec<HookEvent>) -> Result<()> {
        self.judge_among(events, &|_| true)
    }

    fn judge_among(&self, mut events: Vec<HookEvent>, is_asked: &dyn Fn(&Entry) -> bool) -> Result<()> {
        events.retain(|event| {
            [&event.path].into_iter().chain(&event.target).any(|path| self.table.may_match(event.phase, &path.0))
        });
        if !events.is_empty() && self.hooks.parts.tree.fs().router().is_view(self.actor.zone) {
            let branch = self.hooks.parts.host.describe_branch(self.actor.zone).map(|(name, _)| name);
            events.iter_mut().for_each(|event| event.branch = branch.clone());
        }
        let pairs = events.iter().flat_map(|event| self.table.of(event.phase).iter().map(move |entry| (entry, event)));
        let mut asks: Vec<_> = pairs.filter(|(entry, event)| entry.concerns(event) && is_asked(entry)).collect();
        asks.sort_by_key(|(entry, _)| Reverse(entry.hook.priority));
        asks.into_iter().try_for_each(|(Entry { hook, .. }, event)| {
            self.ask(hook, event).unwrap_or_else(|error| Err(error.into())).map_err(|Veto(reason)| {
                let veto = format!("{}: {} hook {}: {}", event.op, hook.phase, hook.name, printable(&reason));
                self.hooks.vetoes.fetch_add(1, Ordering::Relaxed);
                self.record("denied", &event.path.0, &veto);
                Error::Denied(veto)
            })
        })
    }

    fn ask(&self, hook: &Hook, event: &HookEvent) -> Result<Verdict> {
        let (hooks, outer) = (self.hooks, self.actor.hooks);
        if outer.contains(&hook.name) {
            return Ok(Ok(()));
        }
        match hooks.standing(hook)? {
            Standing::Lapsed(_) => return Ok(Ok(())),
            Standing::Orphaned(reason) => return Ok(Err(Veto(reason))),
            Standing::Admin | Standing::Sharer => {}
        }
        let place = match &hook.handler {
            Handler::Rule(_) => return Ok(hooks.invoke(hook, event, None, self.may_continue)),
            _ if outer.len() >= MAX_DEPTH => {
                return Ok(Err(Veto(format!("hooks are nested more than {MAX_DEPTH} deep"))));
            }
            Handler::Webhook(_) => None,
            Handler::Command { rights, .. } => {
                let (task, user) = hooks.task(hook, rights)?;
                Some((Task { branch: event.branch.clone(), hooks: outer.to_vec(), ..task }, user))
            }
        };
        self.calls.set(self.calls.get() + 1);
        let pool = Pool { hook: hook.id, adder: hook.added_by.name.clone(), depth: outer.len() };
        let invoke = || hooks.invoke(hook, event, place, self.may_continue);
        let verdict = waiting::during(|| hooks.guards.slots.run(&pool, hook.timeout, self.may_continue, invoke));
        Ok(verdict.unwrap_or_else(|| Err(Veto("too many operations are waiting for guards".to_owned()))))
    }

    /// Judges the move of each file below a directory. If there are too many, EXDEV makes programs move them one by one.
    pub(super) fn judge_contents(
        &self,
        fs: &dyn FileSystem,
        op: &str,
        dir: FileId,
        old: &Path,
        new: &Path,
    ) -> Result<()> {
        let is_near = |entry: &Entry, old: &Path, new: &Path| {
            entry.matcher.may_match_below(old) || entry.matcher.may_match_below(new)
        };
        let mut guards = Vec::new();
        for entry in Phase::FILE_GUARDS.iter().flat_map(|phase| self.table.of(*phase)) {
            if entry.hook.applies_to(self.actor.principal)
                && is_near(entry, old, new)
                && self.may_judge(entry, [old, new])?
            {
                guards.push(entry);
            }
        }
        let (mut pending, mut room) = (vec![(dir, old.to_owned(), new.to_owned())], MAX_MOVED_FILES);
        while let Some((dir, old, new)) = pending.pop() {
            if !guards.iter().any(|entry| is_near(entry, &old, &new)) {
                continue;
            }
            for name in list(fs, dir, &mut room)? {
                let Some(attr) = find(fs, dir, &name)? else { continue };
                let (old, new) = (join(&old, &name), join(&new, &name));
                if self.calls.get() > MAX_MOVED_CALLS {
                    return Err(KernelError::CrossZone.into());
                }
                let events = moved(&describe(self.event(Phase::PreRename, op, &old), &attr.inode), &new);
                self.judge_among(events, &|entry| guards.iter().any(|guard| std::ptr::eq(*guard, entry)))?;
                pending.extend(attr.inode.is_dir().then_some((attr.node, old, new)));
            }
        }
        Ok(())
    }

    /// An operator's guard has no say about a directory above its subtree, unless the operator may share that too.
    fn may_judge(&self, Entry { hook, matcher }: &Entry, dirs: [&Path; 2]) -> Result<bool> {
        Ok(match self.hooks.standing(hook)? {
            Standing::Admin | Standing::Orphaned(_) => true,
            Standing::Lapsed(_) => false,
            Standing::Sharer => {
                let (adder, [old, new]) = (hook.added_by.principal()?, dirs);
                dirs.iter().any(|dir| dir.starts_with(&matcher.base))
                    || self.hooks.may_share(&adder, old)?
                    || self.hooks.may_share(&adder, new)?
            }
        })
    }

    /// Adds an event to the audit log, or failing that, a line to the daemon's log.
    pub(super) fn record(&self, op: &str, path: &Path, detail: &str) {
        let parts = &self.hooks.parts;
        let note = || {
            let sites = parts.tree.zone_sites()?.into_values();
            let around = sites.filter_map(|site| Some((site.id, path.strip_prefix(&site.path).ok()?)));
            let (zone, rest) = around.min_by_key(|(_, rest)| rest.as_os_str().len()).ok_or(KernelError::NotFound)?;
            let ino = parts.tree.resolve(path).map_or(nexus_kernel::Ino(0), |attr| attr.node.ino());
            let mut path = [b"/", rest.as_os_str().as_bytes()].concat();
            path.truncate(MAX_JOURNAL_PATH_BYTES);
            let (author, op, detail) = (self.actor.author.cloned(), op.to_owned(), detail.to_owned());
            parts.log.note(JournalEntry { author, op, ino, path, detail, zone: Some(zone), ..JournalEntry::default() })
        };
        if !parts.log.is_running() || note().is_err() {
            tracing::info!("{} {op} {}: {detail}", self.actor.principal, printable(path));
        }
    }
}

/// Looks up a name without keeping a reference.
pub(super) fn find(fs: &dyn FileSystem, dir: FileId, name: &[u8]) -> Result<Option<Attr>> {
    let attr = match fs.lookup(&RequestContext::ROOT, dir, name) {
        Err(KernelError::NotFound) => return Ok(None),
        found => found?,
    };
    // Only buckets count references.
    if is_attached(attr.node) {
        fs.forget(attr.node, 1);
    }
    Ok(Some(attr))
}

/// Returns the names in a directory, and takes their number from `room`.
fn list(fs: &dyn FileSystem, dir: FileId, room: &mut usize) -> Result<Vec<bytes::Bytes>> {
    let (ctx, mut names, mut cookie) = (&RequestContext::ROOT, Vec::new(), 0);
    let handle = fs.opendir(ctx, dir)?;
    let listed = loop {
        let start = cookie;
        let page = fs.readdir(ctx, dir, handle, start, false, &mut |entry| {
            cookie = entry.cookie;
            names.extend((!matches!(&*entry.name, b"." | b"..")).then_some(entry.name));
            if names.len() > *room { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        if page.is_err() || cookie == start || names.len() > *room {
            break page;
        }
    };
    listed.and(fs.releasedir(ctx, dir, handle))?;
    *room = room.checked_sub(names.len()).ok_or(KernelError::CrossZone)?;
    Ok(names)
}
