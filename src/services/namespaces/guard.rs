//! [`ViewGuard`]: what the layer for held changes learns from the view below it.
//!
//! The view itself refuses every change that is to be held. So a call that the layer passes on by mistake fails, and
//! does not reach a file that the owner's tools run.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use nexus_kernel::vfs::{AttachedFileSystems, Layer, MountTable, chain};
use nexus_kernel::{Error, FileId, FileSystem, Result};

use super::git_guard::GitPlace;
use super::place::Place;
use super::quota::QuotaLayer;
pub use super::quota::Room;
use super::viewpoint::Viewpoint;
use super::{View, ViewSession};
use crate::api::Holding;
use crate::steps::Through;

/// Makes the layer that holds a view's changes.
pub trait Holder: Send + Sync {
    fn layer(&self, guard: ViewGuard) -> Result<Box<dyn Layer>>;
}

/// What becomes of a change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    Made,
    Held,
    Refused,
}

pub struct ViewGuard {
    session: Arc<ViewSession>,
    quota: Option<QuotaLayer>,
    /// The files without the view's rules. The guards of hooks still apply.
    pub unfiltered: Arc<dyn FileSystem>,
    /// The directory that the view serves, at which paths start.
    pub root: FileId,
    /// Its path from the root of the volume.
    pub root_path: std::path::PathBuf,
}

/// How the rules stand at a path.
pub struct PathRules {
    place: Arc<Place>,
    root: FileId,
    refuses_git: bool,
}

impl PathRules {
    /// The path from the view's root.
    pub fn path(&self) -> Vec<u8> {
        let root = self.place.upward().find(|place| place.id == self.root);
        self.place.path_after(root.map_or(0, |root| root.path_len + 1))
    }

    /// Whether the overlay has nothing at the path. Once `ask` has said so, that holds throughout a `generation`, which
    /// is never 0.
    pub fn is_unclaimed(&self, generation: u64, ask: impl Fn(&[u8]) -> bool) -> bool {
        if self.place.unclaimed_in.load(Ordering::Relaxed) == generation {
            debug_assert!(ask(&self.path()));
            return true;
        }
        let is_unclaimed = ask(&self.path());
        if is_unclaimed {
            self.place.unclaimed_in.store(generation, Ordering::Relaxed);
        }
        is_unclaimed
    }

    pub fn on_write(&self) -> Effect {
        if self.place.standing.rights.write { Effect::Made } else { self.held_or_refused(self.git().is_read_only()) }
    }

    pub fn on_removal(&self) -> Effect {
        if self.git().is_fixed() { self.held_or_refused(true) } else { self.on_write() }
    }

    pub fn on_symlink(&self) -> Effect {
        let is_of_git = self.git().is_in_git_directory();
        if is_of_git || self.leads_to_guarded() { self.held_or_refused(is_of_git) } else { self.on_write() }
    }

    fn held_or_refused(&self, is_of_git: bool) -> Effect {
        let is_granted = self.place.upward().take(2).all(|place| place.standing.granted.write);
        let is_refused = self.place.standing.rules.marks.is_refused || is_of_git && self.refuses_git;
        if is_granted && !is_refused { Effect::Held } else { Effect::Refused }
    }

    /// Whether a pattern hides or protects it.
    pub fn is_guarded(&self) -> bool {
        self.place.standing.rules.hidden_by.or(self.place.standing.rules.read_only_by).is_some()
    }

    pub fn is_readable(&self) -> bool {
        self.place.standing.rights.read
    }

    /// Whether its name marks it as a secret, for which another version may be shown.
    pub fn is_secret(&self) -> bool {
        self.place.standing.allows_substitute()
    }

    /// Whether its content decides if it is shown.
    pub fn is_inspected(&self) -> bool {
        self.place.standing.rules.marks.is_inspected && self.is_readable()
    }

    /// Whether later runs must not see a change that is held there.
    pub fn is_for_one_run(&self) -> bool {
        self.place.standing.rules.marks.is_for_one_run
    }

    /// Whether its name is part of a pattern that protects, as `.vscode` is.
    pub fn leads_to_guarded(&self) -> bool {
        self.place.standing.rules.leads_to_read_only
    }

    /// Whether that pattern is one of a preset that holds, and not derived from a repository's configuration.
    pub fn leads_to_held(&self) -> bool {
        self.place.standing.rules.leads_to_held
    }

    pub fn git(&self) -> GitPlace {
        self.place.standing.rules.git
    }
}

fn decide<T>(result: crate::Result<T>) -> Result<T> {
    result.map_err(|error| if let crate::Error::Volume(error) = error { error } else { Error::AccessDenied })
}

impl ViewGuard {
    pub(super) fn new(view: &View, base: Arc<dyn FileSystem>, root: FileId) -> crate::Result<ViewGuard> {
        let layers: Vec<_> = view.layers.iter().map(|layer| &**layer as &dyn Layer).collect();
        Ok(ViewGuard {
            session: view.session.clone(),
            quota: view.quota_bytes.map(|limit_bytes| QuotaLayer { limit_bytes, ledger: view.ledger.clone() }),
            unfiltered: chain(base, &layers),
            root,
            root_path: view.session.viewpoint()?.directory(root)?.path(),
        })
    }

    /// Fails if the view has been closed or fenced.
    pub fn check_open(&self) -> Result<()> {
        decide(self.session.viewpoint()).map(drop)
    }

    fn rules(&self, view: &Viewpoint, place: Arc<Place>) -> PathRules {
        PathRules { place, root: self.root, refuses_git: view.policy.rules.refuses_git }
    }

    /// The rules at a path below a directory, as far as its names tell.
    pub fn below(&self, dir: FileId, path: &[u8]) -> Result<PathRules> {
        let view = decide(self.session.viewpoint())?;
        let mut place = decide(view.directory(dir))?;
        for name in path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
            place = Arc::new(decide(view.entry(&place, Bytes::copy_from_slice(name), None))?);
        }
        Ok(self.rules(&view, place))
    }

    /// The rules at a name in a directory, as far as the name tells.
    pub fn inside(&self, dir: &PathRules, name: &[u8]) -> Result<PathRules> {
        let view = decide(self.session.viewpoint())?;
        let place = decide(view.entry(&dir.place, Bytes::copy_from_slice(name), None))?;
        Ok(self.rules(&view, Arc::new(place)))
    }

    /// The rules at each name of a file.
    pub fn of_file(&self, file: FileId) -> Result<Vec<PathRules>> {
        let view = decide(self.session.viewpoint())?;
        let places = decide(view.all_places(file))?;
        Ok(places.into_iter().map(|place| self.rules(&view, place)).collect())
    }

    /// Returns the function that gives the directory which the view shows for another: a branch replaces its origin.
    pub fn replacements(&self) -> impl Fn(FileId) -> FileId + Send + Sync + use<> {
        let tree = self.session.tree.clone();
        move |dir| tree.shown(dir)
    }

    /// Must follow a change that may have made a git directory.
    pub fn forget_directories(&self) {
        if let Ok(view) = self.session.viewpoint() {
            view.forget_directories();
        }
    }

    /// Logs what has happened to a held path.
    pub fn record(&self, rules: &PathRules, detail: &str) {
        if let Err(error) = self.session.record(Holding::OP, &rules.place, None, detail) {
            tracing::warn!("cannot record a held change: {error}");
        }
    }

    /// Tells the view's observer of a held change.
    pub fn report_change(&self, thread: u32, rules: &PathRules) {
        self.session.report_change(thread, Through::Name, &rules.place);
    }

    pub fn record_denial(&self, rules: &PathRules, op: &str) {
        self.session.record_denial(Some(&rules.place), op);
    }

    /// Returns a table that routes the ids of `attached` to them.
    pub fn table(&self, attached: Arc<AttachedFileSystems>) -> Arc<dyn FileSystem> {
        Arc::new(MountTable::new(Arc::new(self.session.tree.fs().new_mount()), attached))
    }

    /// Has what is added to `fs` count against the view's quota.
    pub fn with_quota(&self, fs: Arc<dyn FileSystem>) -> Arc<dyn FileSystem> {
        match &self.quota {
            Some(quota) => quota.wrap(fs),
            None => fs,
        }
    }
}
