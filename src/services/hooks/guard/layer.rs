//! The layer that describes each file operation to the guards, and refuses it after a veto.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use nexus_kernel::command::{NewKind, RenameMode};
use nexus_kernel::fs::{Attr, XattrFlags};
use nexus_kernel::model::{FileKind, Protection};
use nexus_kernel::vfs::{Handle, Layer, OpenFlags, Opened, SetAttr, Stage};
use nexus_kernel::{Error, FileId, FileSystem, RequestContext, Result, forward};
use parking_lot::Mutex;

use super::chain::{Actor, Chain, find};
use super::events::{describe, kind_name, linked, moved};
use super::paths;
use crate::hooks::Phase::{PostOpen, PreCreate, PreDelete, PreOpen, PreSetattr};
use crate::hooks::{HookEvent, Hooks, Phase};
use crate::host::join;
use crate::namespaces::ViewSession;

/// A directory and a name in it.
type Name<'a> = (FileId, &'a [u8]);

/// A file that is about to be created.
struct NewFile {
    kind: FileKind,
    mode: u32,
}

pub(crate) struct GuardLayer {
    /// Weak, so that a file system that outlives its volume does not keep that open.
    pub hooks: Weak<Hooks>,
    /// `None` for the volume's owner.
    pub session: Option<Arc<ViewSession>>,
}

impl Layer for GuardLayer {
    fn stage(&self) -> Stage {
        Stage::Hooks
    }

    fn wrap(&self, inner: Arc<dyn FileSystem>) -> Arc<dyn FileSystem> {
        let (hooks, session) = (self.hooks.clone(), self.session.clone());
        let principal = session.as_ref().map_or_else(|| "owner".to_owned(), |session| session.principal.to_string());
        // The context of a run is read for an agent that may not exist yet.
        let author = session.as_ref().map(|session| session.author.principal.clone());
        let principal = author.filter(|author| author.starts_with("agent:")).unwrap_or(principal);
        Arc::new(GuardFs { inner, hooks, session, principal, writers: Mutex::default() })
    }
}

struct GuardFs {
    inner: Arc<dyn FileSystem>,
    hooks: Weak<Hooks>,
    session: Option<Arc<ViewSession>>,
    principal: String,
    /// The handles that were opened for writing. Any other truncation is a write that no guard has seen.
    writers: Mutex<HashSet<(FileId, Handle)>>,
}

impl GuardFs {
    /// Calls `ask` if any of the phases has a hook. `near` is a file of the operation. Whatever cannot be decided is denied.
    fn guard(
        &self,
        ctx: &RequestContext,
        near: FileId,
        phases: &[Phase],
        ask: impl FnOnce(&Chain<'_>) -> crate::Result<()>,
    ) -> Result<()> {
        let Some(hooks) = self.hooks.upgrade().filter(|hooks| hooks.may_exist()) else { return Ok(()) };
        let judged = hooks.table().and_then(|table| {
            if phases.iter().all(|phase| table.of(*phase).is_empty()) {
                return Ok(());
            }
            let session = self.session.as_deref();
            let actor = Actor {
                principal: &self.principal,
                author: session.map(|session| &session.author),
                hooks: session.and_then(|session| session.task.as_ref()).map_or(&[], |task| &task.hooks),
                zone: near.zone(),
            };
            // A daemon that has begun to exit takes its runner away.
            let had_runner = hooks.parts.tasks.has_runner();
            let may_continue = || !ctx.is_cancelled() && hooks.parts.tasks.has_runner() >= had_runner;
            ask(&Chain { hooks: &hooks, table: &table, actor, may_continue: &may_continue, calls: 0.into() })
        });
        judged.map_err(|error| match error {
            crate::Error::Volume(error) => error,
            crate::Error::Denied(_) => Error::NotPermitted,
            error => {
                tracing::debug!("cannot ask the guards: {error}");
                Error::NotPermitted
            }
        })
    }

    fn paths(&self, chain: &Chain<'_>, file: FileId) -> crate::Result<Vec<PathBuf>> {
        paths::of(chain.hooks, self.session.as_deref(), file)
    }

    fn path(&self, chain: &Chain<'_>, (dir, name): Name<'_>) -> crate::Result<Option<PathBuf>> {
        Ok(self.paths(chain, dir)?.pop().map(|dir| join(&dir, name)))
    }

    /// Returns the path of a name if a hook of one of the phases may match it, and the file that has the name.
    fn candidate(
        &self,
        chain: &Chain<'_>,
        phases: &[Phase],
        name: Name<'_>,
    ) -> crate::Result<Option<(PathBuf, Option<Attr>)>> {
        let path =
            self.path(chain, name)?.filter(|path| phases.iter().any(|phase| chain.table.may_match(*phase, path)));
        path.map(|path| Ok((path, find(&*self.inner, name.0, name.1)?))).transpose()
    }

    /// Guards an operation on a file, under each of its names. `complete` adds the facts of the operation.
    fn guard_file(
        &self,
        ctx: &RequestContext,
        file: FileId,
        phases: &[Phase],
        op: &str,
        complete: impl Fn(&mut HookEvent),
    ) -> Result<()> {
        self.guard(ctx, file, phases, |chain| {
            let (mut events, paths) = (Vec::new(), self.paths(chain, file)?);
            // No guard can tell whether a deleted file was one of its own. After a race, Linux looks the name up again.
            if paths.is_empty()
                && phases.contains(&PreOpen)
                && chain.table.of(PreOpen).iter().any(|entry| entry.hook.applies_to(&self.principal))
                && self.inner.getattr(ctx, file, None)?.inode.nlink == 0
            {
                return Err(Error::Stale.into());
            }
            for path in paths {
                for phase in phases.iter().filter(|phase| chain.table.may_match(**phase, &path)) {
                    let attr = self.inner.getattr(ctx, file, None)?;
                    events.push(describe(chain.event(*phase, op, &path), &attr.inode));
                }
            }
            events.iter_mut().for_each(complete);
            chain.judge(events)
        })
    }

    /// Guards the creation of a file.
    fn guard_new(
        &self,
        ctx: &RequestContext,
        name: Name<'_>,
        phases: &[Phase],
        op: &str,
        new: NewFile,
        complete: impl Fn(&mut HookEvent),
    ) -> Result<()> {
        self.guard(ctx, name.0, phases, |chain| match self.candidate(chain, phases, name)? {
            None => Ok(()),
            // Programs expect this of `mkdir -p`, and of an open that would create the file.
            Some((_, Some(_))) => Err(Error::Exists.into()),
            Some((path, None)) => {
                let kind = Some(kind_name(new.kind));
                let mode = Some(new.mode & 0o7777 & !ctx.umask);
                let event = |phase: &Phase| HookEvent { kind: kind.clone(), mode, ..chain.event(*phase, op, &path) };
                let mut events: Vec<_> = phases.iter().map(event).collect();
                events.iter_mut().for_each(complete);
                chain.judge(events)
            }
        })
    }

    fn guard_removal(&self, ctx: &RequestContext, op: &str, name: Name<'_>) -> Result<()> {
        self.guard(ctx, name.0, &[PreDelete], |chain| match self.candidate(chain, &[PreDelete], name)? {
            None => Ok(()),
            Some((_, None)) => Err(Error::NotFound.into()),
            Some((path, Some(attr))) => chain.judge(vec![describe(chain.event(PreDelete, op, &path), &attr.inode)]),
        })
    }

    fn guard_rename(
        &self,
        chain: &Chain<'_>,
        from: Name<'_>,
        to: Name<'_>,
        mode: RenameMode,
        whiteout: bool,
    ) -> crate::Result<()> {
        let Some((old, new)) = self.path(chain, from)?.zip(self.path(chain, to)?) else { return Ok(()) };
        let source = find(&*self.inner, from.0, from.1)?.ok_or(Error::NotFound)?;
        let op = if mode == RenameMode::Exchange { "exchange" } else { "rename" };
        let existing = |attr: &Attr, path: &Path| describe(chain.event(PreDelete, op, path), &attr.inode);
        let (mut moves, mut events) = (vec![(source, &old, &new)], Vec::new());
        match (find(&*self.inner, to.0, to.1)?, mode) {
            (Some(_), RenameMode::NoReplace) => return Err(Error::Exists.into()),
            (None, RenameMode::Exchange) => return Err(Error::NotFound.into()),
            (Some(other), RenameMode::Exchange) => moves.push((other, &new, &old)),
            (Some(other), RenameMode::Replace) => events.push(existing(&other, &new)),
            (None, _) => {}
        }
        events.extend(moves.iter().flat_map(|(attr, old, new)| moved(&existing(attr, old), new)));
        let special = || Some(kind_name(FileKind::CharDevice));
        events.extend(whiteout.then(|| HookEvent { kind: special(), ..chain.event(PreCreate, op, &old) }));
        chain.judge(events)?;
        moves.retain(|(attr, ..)| attr.inode.is_dir());
        moves.iter().try_for_each(|(attr, old, new)| chain.judge_contents(&*self.inner, op, attr.node, old, new))
    }

    /// Guards a change of an extended attribute.
    fn guard_xattr(&self, ctx: &RequestContext, file: FileId, op: &str, name: &[u8]) -> Result<()> {
        self.guard_file(ctx, file, &[PreSetattr], op, |event| event.detail = String::from_utf8_lossy(name).into_owned())
    }

    fn track(&self, file: FileId, flags: OpenFlags, opened: &Opened) {
        if flags.write {
            self.writers.lock().insert((file, opened.handle));
        }
    }

    /// Records an open of the owner if an observer wants it. A view records all its opens itself.
    fn record_open(&self, ctx: &RequestContext, file: FileId, flags: OpenFlags) -> Result<()> {
        self.guard(ctx, file, &[PostOpen], |chain| {
            let access = [("read", flags.read), ("write", flags.write)];
            let access: Vec<_> = access.into_iter().filter_map(|(word, is)| is.then_some(word)).collect();
            let path = self.paths(chain, file)?.into_iter().find(|path| chain.table.may_match(PostOpen, path));
            path.inspect(|path| chain.record("open", path, &access.join(" ")));
            Ok(())
        })
    }
}

/// Describes a change of attributes as the audit log does.
fn attributes(change: &SetAttr) -> String {
    let facts = [
        change.size.map(|size| format!("size={size}")),
        change.mode.map(|mode| format!("mode={:04o}", mode & 0o7777)),
        change.uid.map(|uid| format!("uid={uid}")),
        change.gid.map(|gid| format!("gid={gid}")),
        change.atime.or(change.mtime).map(|_| "times".to_owned()),
    ];
    facts.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

impl FileSystem for GuardFs {
    // A temporary file has no name until it is linked, and content changes only through a handle whose open was guarded.
    forward!(inner: lookup, forget, getattr, readlink, tmpfile, read, write, flush, fsync, fallocate, seek);
    forward!(inner: copy_file_range, opendir, readdir, releasedir, fsyncdir, statfs, getxattr, listxattr);
    forward!(inner: test_lock, lock, unlock, errno, cache);

    fn setattr(&self, ctx: &RequestContext, file: FileId, handle: Option<Handle>, change: &SetAttr) -> Result<Attr> {
        let is_writer = || handle.is_some_and(|handle| self.writers.lock().contains(&(file, handle)));
        let (phases, op): (&[Phase], _) = match change.size {
            None => (&[PreSetattr], "setattr"),
            Some(_) if is_writer() => (&[PreSetattr], "truncate"),
            Some(_) => (&[PreSetattr, PreOpen], "truncate"),
        };
        self.guard_file(ctx, file, phases, op, |event| {
            event.mode = change.mode.map(|mode| mode & 0o7777).or(event.mode);
            (event.detail, event.write) = (attributes(change), event.phase == PreOpen);
        })?;
        self.inner.setattr(ctx, file, handle, change)
    }

    fn set_protection(&self, ctx: &RequestContext, file: FileId, protection: Protection) -> Result<()> {
        self.guard_file(ctx, file, &[PreSetattr], "setattr", |event| event.detail = "flags".to_owned())?;
        self.inner.set_protection(ctx, file, protection)
    }

    fn setxattr(&self, ctx: &RequestContext, file: FileId, name: &[u8], value: &[u8], flags: XattrFlags) -> Result<()> {
        self.guard_xattr(ctx, file, "setxattr", name)?;
        self.inner.setxattr(ctx, file, name, value, flags)
    }

    fn removexattr(&self, ctx: &RequestContext, file: FileId, name: &[u8]) -> Result<()> {
        self.guard_xattr(ctx, file, "removexattr", name)?;
        self.inner.removexattr(ctx, file, name)
    }

    fn mknod(&self, ctx: &RequestContext, dir: FileId, name: &[u8], kind: NewKind, mode: u32) -> Result<Attr> {
        let (op, new, content) = match &kind {
            NewKind::Regular => ("create", FileKind::Regular, &[][..]),
            NewKind::Directory => ("mkdir", FileKind::Directory, &[][..]),
            NewKind::Symlink(content) => ("symlink", FileKind::Symlink, &content[..]),
            _ => ("create", FileKind::Fifo, &[][..]),
        };
        let complete = |event: &mut HookEvent| event.detail = String::from_utf8_lossy(content).into_owned();
        self.guard_new(ctx, (dir, name), &[PreCreate], op, NewFile { kind: new, mode }, complete)?;
        self.inner.mknod(ctx, dir, name, kind, mode)
    }

    fn link(&self, ctx: &RequestContext, file: FileId, dir: FileId, name: &[u8]) -> Result<Attr> {
        self.guard(ctx, dir, &[PreCreate, PreOpen, PreSetattr], |chain| {
            let Some(new) = self.path(chain, (dir, name))? else { return Ok(()) };
            if find(&*self.inner, dir, name)?.is_some() {
                return Err(Error::Exists.into());
            }
            let attr = self.inner.getattr(ctx, file, None)?;
            let existing = |path: &Path| describe(chain.event(PreCreate, "link", path), &attr.inode);
            let mut events: Vec<_> =
                self.paths(chain, file)?.iter().flat_map(|old| linked(&existing(old), &new)).collect();
            // A temporary file was written without a name, so this stands for its open too.
            if events.is_empty() {
                events = vec![existing(&new), HookEvent { phase: PreOpen, write: true, ..existing(&new) }];
            }
            chain.judge(events)
        })?;
        self.inner.link(ctx, file, dir, name)
    }

    fn unlink(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<()> {
        self.guard_removal(ctx, "unlink", (dir, name))?;
        self.inner.unlink(ctx, dir, name)
    }

    fn rmdir(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<()> {
        self.guard_removal(ctx, "rmdir", (dir, name))?;
        self.inner.rmdir(ctx, dir, name)
    }

    fn rename(
        &self,
        ctx: &RequestContext,
        from: Name<'_>,
        to: Name<'_>,
        mode: RenameMode,
        whiteout: bool,
    ) -> Result<()> {
        self.guard(ctx, from.0, &Phase::FILE_GUARDS, |chain| self.guard_rename(chain, from, to, mode, whiteout))?;
        self.inner.rename(ctx, from, to, mode, whiteout)
    }

    fn open(&self, ctx: &RequestContext, file: FileId, flags: OpenFlags) -> Result<Opened> {
        if ctx.reopens.is_some() {
            return self.inner.open(ctx, file, flags).inspect(|opened| self.track(file, flags, opened));
        }
        let phases: &[Phase] = if flags.truncate { &[PreOpen, PreSetattr] } else { &[PreOpen] };
        self.guard_file(ctx, file, phases, "open", |event| match event.phase {
            PreOpen => (event.read, event.write) = (flags.read, flags.write || flags.truncate),
            _ => (event.op, event.detail) = ("truncate".to_owned(), "size=0".to_owned()),
        })?;
        let opened = self.inner.open(ctx, file, flags)?;
        self.track(file, flags, &opened);
        if self.session.is_none() {
            let _ = self.record_open(ctx, file, flags);
        }
        Ok(opened)
    }

    fn create(
        &self,
        ctx: &RequestContext,
        dir: FileId,
        name: &[u8],
        mode: u32,
        flags: OpenFlags,
    ) -> Result<(Attr, Opened)> {
        let complete = |event: &mut HookEvent| (event.read, event.write) = (flags.read, flags.write);
        self.guard_new(
            ctx,
            (dir, name),
            &[PreCreate, PreOpen],
            "create",
            NewFile { kind: FileKind::Regular, mode },
            complete,
        )?;
        self.inner.create(ctx, dir, name, mode, flags).inspect(|(attr, opened)| self.track(attr.node, flags, opened))
    }

    fn release(&self, ctx: &RequestContext, file: FileId, handle: Handle) -> Result<()> {
        self.writers.lock().remove(&(file, handle));
        self.inner.release(ctx, file, handle)
    }
}
