//! [`HoldingFs`]: the layer above a view that sends each call to the view or to the run's overlay.
//!
//! A file gets another id when it moves between the two: at its first change, or by a rename. Linux goes on using the old
//! one until it looks the name up again, and open descriptors use it for good. So the old id is *redirected*.

mod file_system;
mod index;
mod listing;
mod names;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use nexus_hostfs::parts::{split, unless_absent};
use nexus_kernel::fs::DirEntry;
use nexus_kernel::model::Inode;
use nexus_kernel::vfs::{Barrier, CacheControl, CachePolicy, Handle, Layer, OpenFlags, Stage};
use nexus_kernel::{Error, FileId, FileSystem, RequestContext, Result};
use nexus_services::holding::{Effect, PathRules, ViewGuard};
use parking_lot::{Mutex, ReentrantMutexGuard, RwLock};

use super::overlay::{Cover, Overlay, OverlayChange, is_held_file};
use super::path_fs::{CTX, Stream};

const MAX_REDIRECTS: usize = 1 << 16;
/// The size of all holes that a run can make in held files, since those are copied and hashed whole.
const MAX_HOLE_BYTES: u64 = 1 << 30;

pub(crate) struct HoldingLayer(pub Arc<Overlay>);

impl Layer for HoldingLayer {
    fn stage(&self) -> Stage {
        Stage::Audit
    }

    fn wrap(&self, view: Arc<dyn FileSystem>) -> Arc<dyn FileSystem> {
        Arc::new(HoldingFs {
            view,
            overlay: self.0.clone(),
            redirects: RwLock::default(),
            hole_bytes: Mutex::default(),
            listings: Mutex::default(),
            indexes: RwLock::default(),
        })
    }
}

struct HoldingFs {
    view: Arc<dyn FileSystem>,
    overlay: Arc<Overlay>,
    redirects: RwLock<Redirects>,
    hole_bytes: Mutex<u64>,
    /// For each open real directory that has been read: its entries, if it had claims then.
    listings: Mutex<HashMap<Descriptor, Option<Arc<[DirEntry]>>>>,
    /// For each open index of git that has flags: what the run reads of it.
    indexes: RwLock<HashMap<Descriptor, Arc<[u8]>>>,
}

/// An open file as Linux names it.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Descriptor {
    file: FileId,
    handle: Handle,
}

#[derive(Default)]
struct Redirects {
    /// Each holds a reference to its new file.
    files: HashMap<FileId, FileId>,
    /// The old ids, oldest first.
    order: VecDeque<FileId>,
    /// The files that were opened through a redirect.
    opened: HashMap<Descriptor, FileId>,
}

/// The file system that has a file, and the overlay's lock if that is the overlay.
struct Side<'a> {
    fs: &'a dyn FileSystem,
    file: FileId,
    _turn: Option<ReentrantMutexGuard<'a, ()>>,
}

impl HoldingFs {
    fn guard(&self) -> &ViewGuard {
        &self.overlay.project.guard
    }

    fn fs_of(&self, file: FileId) -> &dyn FileSystem {
        if is_held_file(file) { &*self.overlay.counted } else { &*self.view }
    }

    /// The file that an id stands for now. Each redirect leads to a newer file, so there is no cycle.
    fn follow(&self, mut file: FileId) -> FileId {
        let redirects = self.redirects.read();
        while let Some(next) = redirects.files.get(&file) {
            file = *next;
        }
        file
    }

    /// Takes over a reference to `new`.
    fn redirect(&self, old: FileId, new: FileId) {
        self.end_redirect(new);
        let mut redirects = self.redirects.write();
        let mut dropped = Vec::from_iter(redirects.files.insert(old, new));
        redirects.order.push_back(old);
        if redirects.order.len() > MAX_REDIRECTS
            && let Some(oldest) = redirects.order.pop_front()
        {
            dropped.extend(redirects.files.remove(&oldest));
        }
        drop(redirects);
        self.overlay.tell_client(OverlayChange::ByRun);
        dropped.into_iter().for_each(|file| self.forget(file, 1));
    }

    /// Has an id stand for its own file again, to which a name has led.
    fn end_redirect(&self, file: FileId) {
        if !self.redirects.read().files.contains_key(&file) {
            return;
        }
        let target = self.redirects.write().files.remove(&file);
        if let Some(target) = target {
            self.forget(target, 1);
        }
    }

    fn side(&self, file: FileId) -> Result<Side<'_>> {
        let file = self.follow(file);
        let turn = if is_held_file(file) { Some(self.overlay.enter()?) } else { None };
        Ok(Side { fs: self.fs_of(file), file, _turn: turn })
    }

    /// The file that a handle was opened on.
    fn owner(&self, file: FileId, handle: Handle) -> FileId {
        self.redirects.read().opened.get(&Descriptor { file, handle }).copied().unwrap_or(file)
    }

    fn note_open(&self, asked: FileId, opened: FileId, handle: Handle) {
        if asked != opened {
            self.redirects.write().opened.insert(Descriptor { file: asked, handle }, opened);
        }
    }

    /// Returns the file that a handle was opened on.
    fn note_close(&self, file: FileId, handle: Handle) -> FileId {
        let owner = self.owner(file, handle);
        if owner != file {
            self.redirects.write().opened.remove(&Descriptor { file, handle });
        }
        owner
    }

    /// Makes a call through a handle. If its file has moved since, the call gets a handle of the new one.
    fn through<T>(
        &self,
        open: Descriptor,
        flags: OpenFlags,
        call: impl FnOnce(&dyn FileSystem, FileId, Handle) -> Result<T>,
    ) -> Result<T> {
        let owner = self.owner(open.file, open.handle);
        let side = self.side(owner)?;
        if side.file != owner {
            match Stream::open(self, side.file, flags) {
                Ok(stream) => return call(side.fs, side.file, stream.handle),
                Err(error) if flags.write => return Err(error),
                Err(_) => {}
            }
        }
        call(self.fs_of(owner), owner, open.handle)
    }

    fn check_hole(&self, file: FileId, end_bytes: u64) -> Result<()> {
        if is_held_file(file)
            && let Some(inode) = self.peek(file)
        {
            let mut hole_bytes = self.hole_bytes.lock();
            let total_bytes = hole_bytes.saturating_add(end_bytes.saturating_sub(inode.size));
            if total_bytes > MAX_HOLE_BYTES {
                return Err(Error::FileTooLarge);
            }
            if total_bytes > *hole_bytes
                && self.overlay.room.as_ref().is_some_and(|room| total_bytes > room.available_bytes())
            {
                return Err(Error::QuotaExceeded);
            }
            *hole_bytes = total_bytes;
        }
        Ok(())
    }

    /// Checks and logs a change of the overlay.
    fn admit(&self, thread: u32, rules: &PathRules, op: &str) -> Result<()> {
        if self.overlay.project.origin.client.as_ref().is_some_and(|client| client.is_read_only) {
            return Err(Error::ReadOnly);
        }
        if rules.on_write() == Effect::Refused {
            self.guard().record_denial(rules, op);
            return Err(Error::AccessDenied);
        }
        self.overlay.claims.write().touch(&rules.path());
        self.guard().record(rules, op);
        self.guard().report_change(thread, rules);
        Ok(())
    }

    /// The rules at those names of a real file that need more than the view. The view reports a file without any name.
    fn special_names(&self, file: FileId) -> Result<Vec<PathRules>> {
        let mut names = match self.guard().of_file(file) {
            Err(Error::AccessDenied) => return self.view.getattr(CTX, file, None).and(Err(Error::AccessDenied)),
            names => unless_absent(names)?.unwrap_or_default(),
        };
        names.retain(|rules| !self.overlay.is_ordinary(rules));
        Ok(names)
    }

    /// Fails if one of these names no longer leads to the real file. Linux then looks it up again.
    fn check_uncovered(&self, names: &[PathRules]) -> Result<()> {
        for rules in names {
            let dir = self.overlay.project.real.find(split(&rules.path()).0)?.ok_or(Error::Stale)?;
            if rules.is_readable() && !matches!(self.overlay.cover(dir.id(), rules)?, Cover::Real) {
                return Err(Error::Stale);
            }
        }
        Ok(())
    }

    fn for_reading(&self, file: FileId) -> Result<Side<'_>> {
        let side = self.side(file)?;
        if is_held_file(side.file) {
            return Ok(side);
        }
        let names = self.special_names(side.file)?;
        if names.is_empty() {
            return Ok(side);
        }
        let turn = self.overlay.enter()?;
        self.check_uncovered(&names)?;
        Ok(Side { _turn: Some(turn), ..side })
    }

    /// Returns the file to change. A real one whose changes are held is copied into the overlay.
    fn for_change(&self, ctx: &RequestContext, file: FileId, op: &str) -> Result<Side<'_>> {
        let side = self.side(file)?;
        if is_held_file(side.file) {
            if let Some(path) = self.overlay.path_of(side.file) {
                self.admit(ctx.pid, &self.overlay.project.rules_at(&path)?, op)?;
            }
            return Ok(side);
        }
        let names = self.special_names(side.file)?;
        if names.is_empty() {
            return Ok(side);
        }
        let turn = self.overlay.enter()?;
        self.check_uncovered(&names)?;
        let is_dir = self.view.getattr(CTX, side.file, None)?.inode.is_dir();
        let held = names.iter().rfind(|rules| rules.on_write() == Effect::Held);
        let (Some(rules), false) = (held, is_dir) else { return Ok(Side { _turn: Some(turn), ..side }) };
        self.admit(ctx.pid, rules, op)?;
        let Overlay { files, blobs, .. } = &*self.overlay;
        let copy = self.overlay.with_claim(rules, Cover::Real, |claim| {
            files.create(claim.slot.as_bytes(), claim.base.as_ref().ok_or(Error::Stale)?, blobs)?;
            files.fs.lookup(CTX, files.root, claim.slot.as_bytes())
        })?;
        self.redirect(side.file, copy.node);
        self.side(copy.node)
    }
}

impl CacheControl for HoldingFs {
    fn policy(&self, file: FileId) -> CachePolicy {
        if is_held_file(file) || self.follow(file) != file {
            CachePolicy::UNCACHED
        } else {
            self.view.cache().policy(file)
        }
    }

    fn peek(&self, file: FileId) -> Option<Inode> {
        let file = self.follow(file);
        self.fs_of(file).cache().peek(file)
    }

    fn catch_up(&self, file: FileId, barrier: Barrier) -> Result<()> {
        if is_held_file(file) { Ok(()) } else { self.view.cache().catch_up(file, barrier) }
    }

    fn has_replicated_locks(&self, file: FileId) -> bool {
        !is_held_file(file) && self.view.cache().has_replicated_locks(file)
    }

    fn inode_number(&self, file: FileId) -> Option<u64> {
        /// Held files may be on another file system than the project, where the same numbers are in use.
        const HELD_TAG: u64 = 0x7FFF << 48;
        let file = self.follow(file);
        let number = self.fs_of(file).cache().inode_number(file)?;
        Some(if is_held_file(file) { number ^ HELD_TAG } else { number })
    }
}
