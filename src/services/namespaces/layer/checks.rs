//! [`Checker`]: the decisions of one call, made from one viewpoint.

use std::sync::Arc;

use bytes::Bytes;
use nexus_kernel::fs::Attr;
use nexus_kernel::model::{FileKind, Inode};
use nexus_kernel::vfs::{Handle, is_attached};
use nexus_kernel::{Error, FileId, RequestContext, Result};

use super::ViewFs;
use crate::api::Action;
use crate::namespaces::place::Place;
use crate::namespaces::viewpoint::Viewpoint;

pub(crate) struct Checker<'a> {
    fs: &'a ViewFs,
    /// The operation, for the record of a denial.
    op: &'static str,
    pub view: Arc<Viewpoint>,
}

/// A file at a name.
pub(crate) struct Found<'a> {
    pub place: Place,
    pub attr: Attr,
    pub is_shown: bool,
    pub reference: Reference<'a>,
}

/// The reference that a lookup has taken in an attached file system. No other counts them.
pub(crate) struct Reference<'a> {
    fs: &'a ViewFs,
    file: Option<FileId>,
}

impl Reference<'_> {
    /// Leaves it to the caller of the lookup.
    pub(super) fn hand_over(mut self) {
        self.file = None;
    }
}

impl Drop for Reference<'_> {
    fn drop(&mut self) {
        self.file.into_iter().for_each(|file| self.fs.inner.forget(file, 1));
    }
}

/// Turns a failure to decide into a denial.
fn decide<T>(fs: &ViewFs, result: crate::Result<T>) -> Result<T> {
    result.map_err(|error| match error {
        crate::Error::Volume(error) => error,
        error => {
            fs.session.record_denial(None, &error.to_string());
            Error::AccessDenied
        }
    })
}

/// Leaves out what a directory's attributes say about its entries.
pub(super) fn bare(attr: Attr) -> Attr {
    let time = attr.inode.btime;
    Attr { inode: Inode { nlink: 1, size: 0, atime: time, mtime: time, ctime: time, ..attr.inode }, ..attr }
}

/// Returns attributes as the view shows them.
pub(super) fn present(attr: Attr, place: &Place) -> Attr {
    if place.standing.rights.read { attr } else { bare(attr) }
}

impl<'a> Checker<'a> {
    pub(super) fn new(fs: &'a ViewFs, op: &'static str) -> Result<Checker<'a>> {
        Ok(Checker { view: decide(fs, fs.session.viewpoint())?, fs, op })
    }

    pub(super) fn decide<T>(&self, result: crate::Result<T>) -> Result<T> {
        decide(self.fs, result)
    }

    /// Records a denial, and returns `error`.
    pub(super) fn deny(&self, place: &Place, error: Error) -> Error {
        self.fs.session.record_denial(Some(place), self.op);
        error
    }

    pub(super) fn require(&self, place: &Place, action: Action) -> Result<()> {
        if place.standing.rights.allows(action) { Ok(()) } else { Err(self.deny(place, Error::AccessDenied)) }
    }

    /// Fails if the descriptor is fenced.
    pub(super) fn through(self, file: FileId, handle: Handle) -> Result<Self> {
        let open = self
            .fs
            .session
            .open_files
            .lock()
            .get(&file)
            .and_then(|open| Some((open.place.clone(), open.handles.get(&handle)?.fence)));
        let (place, fence) = open.ok_or(Error::BadHandle)?;
        if fence == self.view.policy.fence() { Ok(self) } else { Err(self.deny(&place, Error::AccessDenied)) }
    }

    /// Fails with `NotFound` unless the view shows the place.
    pub(super) fn shown(&self, place: Arc<Place>) -> Result<Arc<Place>> {
        let is_shown = place.id == self.fs.root || self.decide(self.view.shows(&place))?;
        if is_shown { Ok(place) } else { Err(self.deny(&place, Error::NotFound)) }
    }

    pub(super) fn directory(&self, dir: FileId) -> Result<Arc<Place>> {
        self.shown(self.decide(self.view.directory(dir))?)
    }

    /// Returns the place of a file that the view shows, or that is open through it.
    pub(super) fn visible(&self, file: FileId) -> Result<Arc<Place>> {
        let opened_at = || self.fs.session.open_files.lock().get(&file).map(|open| open.place.clone());
        match self.decide(self.view.locate(file)) {
            Ok(place) if place.standing.rights.read || opened_at().is_some() => Ok(place),
            Ok(place) => self.shown(place),
            Err(Error::NotFound) if self.fs.inner.cache().peek(file).is_none_or(|inode| inode.nlink == 0) => {
                // The directories that it was in may be gone too.
                let last = opened_at().or_else(|| self.fs.session.recent_place(file)).ok_or(Error::NotFound)?;
                let dir =
                    last.upward().skip(1).find_map(|dir| self.view.directory(dir.id).ok()).ok_or(Error::NotFound)?;
                self.decide(self.view.entry(&dir, last.name.clone(), Some(file).filter(|file| !is_attached(*file))))
                    .map(|place| Arc::new(place.of(file)))
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the place of a file on which the principal has a right.
    pub(super) fn file(&self, file: FileId, action: Action) -> Result<Arc<Place>> {
        let place = self.visible(file)?;
        self.require(&place, action).map(|()| place)
    }

    /// Looks up a name, and says whether the view shows it.
    pub(super) fn find(&self, ctx: &RequestContext, dir: &Arc<Place>, name: &[u8]) -> Result<Option<Found<'a>>> {
        let (inner, tree) = (&self.fs.inner, self.view.tree());
        let mut attr = match self.fs.lookup_across(ctx, dir.id, name) {
            Err(Error::NotFound) => return Ok(None),
            found => found?,
        };
        let reference = Reference { fs: self.fs, file: Some(attr.node).filter(|file| is_attached(*file)) };
        if tree.shown(attr.node) != attr.node {
            attr = inner.getattr(ctx, tree.shown(attr.node), None)?;
        }
        let place = match self.decide(self.view.existing(dir, Bytes::copy_from_slice(name), attr.node)) {
            Err(Error::NotFound) => return Ok(None),
            place => place?,
        };
        let is_shown = self.decide(self.view.shows(&place))?;
        Ok(Some(Found { place, attr, is_shown, reference }))
    }

    /// Looks up a name that the view shows.
    pub(super) fn named(&self, ctx: &RequestContext, dir: &Arc<Place>, name: &[u8]) -> Result<Found<'a>> {
        match self.find(ctx, dir, name)? {
            Some(found) if found.is_shown => Ok(found),
            Some(found) => Err(self.deny(&found.place, Error::NotFound)),
            None => Err(Error::NotFound),
        }
    }

    /// Checks that a name can be removed.
    pub(super) fn removable(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<(Place, Attr)> {
        let dir = self.directory(dir)?;
        let Found { place, attr, .. } = self.named(ctx, &dir, name)?;
        let is_allowed =
            dir.standing.rights.write && place.standing.rights.write && !place.standing.rules.git.is_fixed();
        if is_allowed { Ok((place, attr)) } else { Err(self.deny(&place, Error::AccessDenied)) }
    }

    /// Checks that a name can be given to `file`, or to a new file.
    pub(super) fn new_name(&self, dir: FileId, name: &[u8], file: Option<FileId>, is_symlink: bool) -> Result<Place> {
        let dir = self.directory(dir)?;
        let place = self.decide(self.view.entry(&dir, Bytes::copy_from_slice(name), file))?;
        // A link named `.git` would let `.git/config` be written at another path.
        let rules = &place.standing.rules;
        let evades = is_symlink && (rules.leads_to_read_only || rules.git.is_in_git_directory());
        let is_allowed = dir.standing.rights.write && place.standing.rights.write && !evades;
        if is_allowed { Ok(place) } else { Err(self.deny(&place, Error::AccessDenied)) }
    }

    /// Checks that a file can get another name without gaining rights or leaving a rule. EXDEV makes programs copy it.
    pub(super) fn carry(&self, source: &Place, attr: &Attr, dir: FileId, name: &[u8]) -> Result<Place> {
        if source.id.zone() != dir.zone() {
            self.directory(dir)?;
            return Err(if attr.node.ino() == nexus_kernel::Ino::ROOT { Error::Busy } else { Error::CrossZone });
        }
        let target = self.new_name(dir, name, Some(source.id), attr.inode.kind == FileKind::Symlink)?;
        let (old, new) = (&source.standing, &target.standing);
        if attr.inode.is_dir() && !old.rules.continues_like(&new.rules) {
            return Err(self.deny(source, Error::AccessDenied));
        }
        let gains = !old.rights.write || new.user.share && !old.user.share;
        if gains { Err(self.deny(source, Error::CrossZone)) } else { Ok(target) }
    }
}
