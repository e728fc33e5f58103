//! Finds, creates, removes and moves names, in the view, in the overlay, and between the two.

use nexus_history::rules::path::{is_within, join};
use nexus_hostfs::parts::{OwnerAccess, unless_absent};
use nexus_kernel::command::{NewKind, RenameMode};
use nexus_kernel::fs::Attr;
use nexus_kernel::model::FileKind;
use nexus_kernel::vfs::{OpenFlags, Resolved, SetAttr, SetTime};
use nexus_kernel::{Error, FileId, FileSystem, RequestContext, Result};
use nexus_services::holding::{Effect, PathRules};

use super::HoldingFs;
use crate::change::{Original, Version};
use crate::overlay::{Cover, OverlayChange, is_held_file};
use crate::path_fs::{CTX, Stream, list_names};

/// The most levels of directories that are moved by copying.
const MAX_MOVED_DEPTH: usize = 32;

/// A name in a directory of the view or of the overlay.
pub(crate) struct Name<'a> {
    pub dir: FileId,
    pub name: &'a [u8],
    pub rules: PathRules,
    /// The caller that has named it.
    thread: u32,
}

impl HoldingFs {
    pub(super) fn name<'a>(&self, ctx: &RequestContext, dir: FileId, name: &'a [u8]) -> Result<Name<'a>> {
        nexus_kernel::Name::new(name)?;
        let dir = self.follow(dir);
        let rules = if is_held_file(dir) {
            self.overlay.project.rules_at(&join(&self.overlay.path_of(dir).ok_or(Error::Stale)?, name))?
        } else {
            // The view logs why it denies.
            self.guard()
                .below(dir, name)
                .or_else(|error| Resolved::lookup(&*self.view, CTX, dir, name).and(Err(error)))?
        };
        Ok(Name { dir, name, rules, thread: ctx.pid })
    }

    /// Whether a change of a name with this effect is the view's business alone.
    pub(super) fn is_real(&self, at: &Name<'_>, effect: Effect) -> Result<bool> {
        if is_held_file(at.dir) || effect == Effect::Held {
            return Ok(false);
        }
        if self.overlay.is_ordinary(&at.rules) {
            return Ok(true);
        }
        let _turn = self.overlay.enter()?;
        Ok(matches!(self.overlay.cover(at.dir, &at.rules)?, Cover::Real))
    }

    pub(super) fn find(&self, ctx: &RequestContext, at: &Name<'_>) -> Result<Attr> {
        let in_view = || self.view.lookup(ctx, at.dir, at.name).inspect(|found| self.end_redirect(found.node));
        if self.overlay.is_ordinary(&at.rules) {
            let _flags = self.wait_for_flags(at.name);
            return in_view();
        }
        let _turn = self.overlay.enter()?;
        match self.overlay.cover(at.dir, &at.rules)? {
            Cover::Real => in_view(),
            Cover::Withheld => {
                self.overlay.note_withheld(&at.rules, "lookup");
                Err(Error::NotFound)
            }
            Cover::Claimed(claim) => {
                let is_filtered = claim.substitute_of.is_some() && claim.original == Original::Secret;
                if is_filtered && !self.overlay.project.origin.is_masked(&at.rules.path()) {
                    self.overlay.note_withheld(&at.rules, "substituted");
                }
                self.overlay.counted.lookup(ctx, self.overlay.files.root, claim.slot.as_bytes())
            }
        }
    }

    fn existing(&self, ctx: &RequestContext, at: &Name<'_>) -> Result<Option<Resolved<'_>>> {
        unless_absent(Resolved::lookup(self, ctx, at.dir, at.name))
    }

    /// Changes a name in the overlay. `change` gets the directory and the name under which it is stored.
    pub(super) fn in_overlay<T>(
        &self,
        at: &Name<'_>,
        op: &str,
        change: impl FnOnce(FileId, &[u8]) -> Result<T>,
    ) -> Result<T> {
        let _turn = self.overlay.enter()?;
        if is_held_file(at.dir) {
            self.admit(at.thread, &at.rules, op)?;
            return change(at.dir, at.name);
        }
        let cover = self.overlay.cover(at.dir, &at.rules)?;
        self.admit(at.thread, &at.rules, op)?;
        self.overlay.with_claim(&at.rules, cover, |claim| change(self.overlay.files.root, claim.slot.as_bytes()))
    }

    /// Gives a new file in the overlay its name.
    pub(super) fn add<T>(&self, at: &Name<'_>, op: &str, make: impl FnOnce(FileId, &[u8]) -> Result<T>) -> Result<T> {
        let _turn = self.overlay.enter()?;
        if self.existing(CTX, at)?.is_some() {
            return Err(Error::Exists);
        }
        self.in_overlay(at, op, make)
    }

    /// Shows a real directory again whose removal is held, so that ordinary files can be made in it. Its entries stay removed.
    pub(super) fn uncover_directory(&self, at: &Name<'_>) -> Result<bool> {
        let path = at.rules.path();
        let Some(claim) = self.overlay.claims.read().get(&path).cloned() else { return Ok(false) };
        let is_removed_directory = !is_held_file(at.dir)
            && claim.original == Original::Plain
            && claim.base.as_ref().is_some_and(Version::is_dir)
            && !self.overlay.has_content(&claim)?
            && self.overlay.project.real.child(at.dir, at.name)?.is_some_and(|real| real.attr.inode.is_dir());
        if is_removed_directory {
            self.overlay.claims.write().remove(&path)?;
            self.overlay.tell_client(OverlayChange::ByRun);
        }
        Ok(is_removed_directory)
    }

    pub(super) fn remove_file(&self, ctx: &RequestContext, at: &Name<'_>) -> Result<()> {
        if self.is_real(at, at.rules.on_removal())? {
            return self.view.unlink(ctx, at.dir, at.name);
        }
        let _turn = self.overlay.enter()?;
        let found = self.existing(ctx, at)?.ok_or(Error::NotFound)?;
        if found.attr.inode.is_dir() {
            return Err(Error::IsDirectory);
        }
        self.in_overlay(at, "unlink", |dir, name| {
            if is_held_file(found.id()) { self.overlay.counted.unlink(ctx, dir, name) } else { Ok(()) }
        })
    }

    pub(super) fn remove_directory(&self, ctx: &RequestContext, at: &Name<'_>) -> Result<()> {
        let _turn = self.overlay.enter()?;
        let path = at.rules.path();
        let claims = self.overlay.claims.read().in_directory(&path);
        if claims.is_empty() && self.is_real(at, at.rules.on_removal())? {
            return self.view.rmdir(ctx, at.dir, at.name);
        }
        let found = self.existing(ctx, at)?.ok_or(Error::NotFound)?;
        if is_held_file(found.id()) {
            return self.in_overlay(at, "rmdir", |dir, name| self.overlay.counted.rmdir(ctx, dir, name));
        }
        for claim in &claims {
            if self.overlay.has_content(claim)? {
                return Err(Error::NotEmpty);
            }
        }
        let real_names = list_names(&*self.overlay.project.real.fs, found.id())?;
        if real_names.iter().any(|name| self.overlay.claims.read().get(&join(&path, name)).is_none()) {
            return Err(Error::NotEmpty);
        }
        self.in_overlay(at, "rmdir", |_, _| Ok(()))
    }

    pub(super) fn move_name(
        &self,
        ctx: &RequestContext,
        from: &Name<'_>,
        to: &Name<'_>,
        mode: RenameMode,
        depth: usize,
    ) -> Result<()> {
        let _turn = self.overlay.enter()?;
        let source = self.existing(ctx, from)?.ok_or(Error::NotFound)?;
        let [old, new] = [from.rules.path(), to.rules.path()];
        let is_dir = source.attr.inode.is_dir();
        let leaving =
            if is_dir && from.rules.leads_to_held() { from.rules.on_symlink() } else { from.rules.on_removal() };
        // A directory, like a link, would bring files under a pattern that has begun to match.
        let arriving = if is_dir && to.rules.leads_to_guarded() || source.attr.inode.kind == FileKind::Symlink {
            to.rules.on_symlink()
        } else {
            to.rules.on_write()
        };
        let has_claims = |path: &[u8]| !self.overlay.claims.read().paths_within(path).is_empty();
        let stays_real = self.is_real(from, leaving)? && self.is_real(to, arriving)? && !has_claims(&new);
        if stays_real && !(mode == RenameMode::Exchange && has_claims(&old)) {
            self.view.rename(ctx, (from.dir, from.name), (to.dir, to.name), mode, false)?;
            if to.rules.git().is_in_git_directory() {
                self.overlay.git_changed.raise();
            }
            if to.rules.is_inspected() {
                self.overlay.note_written(source.id());
            }
            return self.overlay.claims.write().rename(&old, &new);
        }
        // Moving a real part of a git directory would take its data along, and leave the owner the rest.
        let splits_repository = !is_held_file(source.id())
            && from.rules.git().is_in_git_directory()
            && (is_dir && !to.rules.git().is_in_git_directory() || from.rules.git().is_fixed());
        if leaving == Effect::Refused || arriving == Effect::Refused || splits_repository {
            self.guard().record_denial(if arriving == Effect::Refused { &to.rules } else { &from.rules }, "rename");
            return Err(Error::AccessDenied);
        }
        if old == new {
            return Ok(());
        }
        if mode == RenameMode::Exchange || is_within(&new, &old) {
            return Err(Error::Invalid);
        }
        let replaced = self.existing(ctx, to)?.map(|target| target.attr.inode);
        match replaced {
            Some(_) if mode == RenameMode::NoReplace => return Err(Error::Exists),
            Some(target) if target.is_dir() && is_dir => self.remove_directory(ctx, to)?,
            Some(target) if target.is_dir() => return Err(Error::IsDirectory),
            Some(_) if is_dir => return Err(Error::NotDirectory),
            _ => {}
        }
        if is_held_file(source.id()) && !self.is_real(to, arriving)? {
            return self.in_overlay(from, "rename", |old_dir, old_name| {
                self.in_overlay(to, "rename", |dir, name| {
                    self.overlay.counted.rename(ctx, (old_dir, old_name), (dir, name), RenameMode::Replace, false)
                })
            });
        }
        if replaced.is_some() && !is_dir {
            self.remove_file(ctx, to)?;
        }
        self.move_by_copying(ctx, &source.attr, from, to, depth)
    }

    /// Does what mv(1) does between file systems, since few other programs expect EXDEV within a directory.
    fn move_by_copying(
        &self,
        ctx: &RequestContext,
        source: &Attr,
        from: &Name<'_>,
        to: &Name<'_>,
        depth: usize,
    ) -> Result<()> {
        let _access = OwnerAccess::begin();
        let ctx = &ctx.with_umask(0);
        let inode = source.inode;
        let kind = match inode.kind {
            FileKind::Regular => NewKind::Regular,
            FileKind::Symlink => NewKind::Symlink(self.readlink(ctx, source.node)?.to_vec()),
            FileKind::Directory if depth < MAX_MOVED_DEPTH => NewKind::Directory,
            _ => return Err(Error::CrossZone),
        };
        let copy =
            self.mknod(ctx, to.dir, to.name, kind, inode.mode & 0o777 | if inode.is_dir() { 0o700 } else { 0 })?.node;
        let moved = if inode.is_dir() {
            self.move_entries(ctx, source.node, copy, depth).and_then(|()| self.remove_directory(ctx, from))
        } else {
            self.copy_content(ctx, source, copy).and_then(|()| self.remove_file(ctx, from))
        };
        if moved.is_ok() {
            self.redirect(source.node, copy);
        } else {
            self.forget(copy, 1);
            let _ = if inode.is_dir() { self.remove_directory(ctx, to) } else { self.remove_file(ctx, to) };
        }
        moved
    }

    fn move_entries(&self, ctx: &RequestContext, from: FileId, to: FileId, depth: usize) -> Result<()> {
        for name in list_names(self, from)? {
            self.move_name(
                ctx,
                &self.name(ctx, from, &name)?,
                &self.name(ctx, to, &name)?,
                RenameMode::NoReplace,
                depth + 1,
            )?;
        }
        Ok(())
    }

    fn copy_content(&self, ctx: &RequestContext, source: &Attr, copy: FileId) -> Result<()> {
        if source.inode.kind != FileKind::Regular {
            return Ok(());
        }
        let mut stream = Stream::open(self, copy, OpenFlags::WRITE)?;
        stream.fill(&mut Stream::open(self, source.node, OpenFlags::READ)?)?;
        // The program may have synced the source.
        self.fsync(ctx, copy, stream.handle, false)?;
        self.setattr(ctx, copy, None, &SetAttr { mtime: Some(SetTime::At(source.inode.mtime)), ..SetAttr::default() })
            .map(drop)
    }
}
