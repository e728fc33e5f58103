//! [`Overlay`]: what one run sees in place of the real files, while it is in progress.

pub(crate) mod claims;
mod guarded;
mod load;
mod secrets;

use std::collections::{BTreeSet, HashSet};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use nexus_history::rules::Files;
use nexus_history::rules::path::{below, file_name, join, lineage, names};
use nexus_hostfs::parts::split;
use nexus_hostfs::{HostFs, Tree};
use nexus_kernel::vfs::{AttachedFileSystems, Handle, Invalidation, Resolved};
use nexus_kernel::{Error, FileId, FileSystem, Ino, Result, ZoneIndex};
use nexus_services::TrackedFiles;
use nexus_services::holding::{Effect, PathRules, Room, ViewGuard};
use parking_lot::{Condvar, Mutex, ReentrantMutex, ReentrantMutexGuard, RwLock};

use self::claims::{Claim, Claims, FILES};
use self::secrets::{Secrets, Shown};
use super::blobs::Blobs;
use super::change::{Change, Original, Paths, bytes};
use super::origin::Origin;
use super::path_fs::{self, PathFs};

pub(crate) use self::load::Loaded;

/// An overlay has one of these indexes in the ids of its files. It gets the next after each restart of the daemon, so that
/// the ids from before are stale.
const INDEXES: std::ops::Range<u16> = 0xFE00..0xFF00;
/// The number of indexes of attached file systems below those.
const INDEXES_BELOW: usize = 0x3E00;
const WRITER_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_WITHHELD: usize = 100;
pub(crate) const SCRATCH: &str = "scratch";

/// Whether an id of a view is that of a file in its overlay.
pub fn is_held_file(file: FileId) -> bool {
    INDEXES.contains(&file.zone().0)
}

pub(crate) type Listener = Box<dyn Fn(&Invalidation<'_>) + Send + Sync>;

/// Why names of a run lead to other files than the client of a server would expect.
#[derive(Clone, Copy)]
pub enum OverlayChange {
    /// The call in progress has moved a name into or out of the overlay.
    ByRun,
    /// The overlay has been made anew.
    Renewed,
}

/// The real files of a run, and its rules.
pub(crate) struct Project {
    pub origin: Origin,
    pub guard: ViewGuard,
    pub real: PathFs,
}

pub(crate) struct Overlay {
    pub project: Project,
    pub blobs: Blobs,
    /// The content of the claims, by slot.
    pub files: PathFs,
    /// The same under the run's quota.
    pub counted: Arc<dyn FileSystem>,
    /// A client must not get around the quota of its branch or project.
    pub room: Option<Room>,
    host_fs: Arc<HostFs>,
    pub claims: RwLock<Claims>,
    pub secrets: Mutex<Secrets>,
    /// The overlay's files that are open for writing.
    pub writers: Mutex<HashSet<Handle>>,
    /// Signalled when one of them is closed.
    pub closed: Condvar,
    /// Taken before the other locks, by all that reads or changes claimed paths.
    turn: ReentrantMutex<()>,
    pub has_ended: AtomicBool,
    /// Raised when the run's git has replaced its index or a ref.
    pub git_changed: Arc<Signal>,
    /// The held files that are [flagged](crate::committed) in git's index. It stays locked while that is written.
    pub flagged: Mutex<Paths>,
    /// The held changes that a prompt has announced, and those of them that were flagged then.
    pub announced: Mutex<Announced>,
    pub listener: OnceLock<Listener>,
    pub client_listener: OnceLock<Box<dyn Fn(OverlayChange) + Send + Sync>>,
    /// Whether safe changes are applied.
    pub may_apply: AtomicBool,
    /// The secrets that the run has looked for.
    pub withheld: Mutex<BTreeSet<Vec<u8>>>,
}

/// Wakes a thread. Several events before it looks count as one.
#[derive(Default)]
pub(crate) struct Signal {
    is_raised: Mutex<bool>,
    changed: Condvar,
}

impl Signal {
    pub(crate) fn raise(&self) {
        *self.is_raised.lock() = true;
        self.changed.notify_all();
    }

    /// Waits until it is raised, and lowers it. Returns `false` after the timeout.
    pub(crate) fn take_within(&self, timeout: Duration) -> bool {
        let mut is_raised = self.is_raised.lock();
        self.changed.wait_while_for(&mut is_raised, |is_raised| !*is_raised, timeout);
        std::mem::take(&mut *is_raised)
    }
}

#[derive(Default)]
pub(crate) struct Announced {
    pub changes: Vec<Change>,
    pub flagged: Paths,
}

/// What a name in a real directory leads to.
pub(crate) enum Cover {
    /// Whatever the view has.
    Real,
    /// Nothing, although there is a secret.
    Withheld,
    Claimed(Claim),
}

impl Project {
    pub(crate) fn new(origin: Origin, guard: ViewGuard) -> Project {
        let real = PathFs { fs: guard.unfiltered.clone(), root: guard.root, replace: Box::new(guard.replacements()) };
        Project { origin, guard, real }
    }

    /// The rules at a path, which need not exist.
    pub(crate) fn rules_at(&self, path: &[u8]) -> Result<PathRules> {
        let mut dir: Option<Resolved<'_>> = None;
        let id = |dir: &Option<Resolved<'_>>| dir.as_ref().map_or(self.real.root, Resolved::id);
        let mut rest = path;
        for name in names(path) {
            if path_fs::is_dot(name) {
                return Err(Error::Invalid);
            }
            match self.real.child(id(&dir), name)? {
                Some(child) if child.attr.inode.is_dir() => dir = Some(child),
                _ => break,
            }
            rest = below(rest, name).ok_or(Error::Invalid)?;
        }
        self.guard.below(id(&dir), rest)
    }
}

impl Overlay {
    /// Makes an empty one in the folder of a run, whose daemon has been restarted so many times.
    pub(crate) fn new(project: Project, home: &Path, restarts: usize) -> Result<Overlay> {
        let mut claims = Claims::open(home)?;
        claims.clear()?;
        let host_fs = path_fs::serve(Tree::open(&home.join(FILES), None)?, &home.join(SCRATCH))?;
        let attached = Arc::<AttachedFileSystems>::default();
        attached.continue_after(INDEXES_BELOW + restarts % INDEXES.len());
        let root = attached.attach(FileId::ROOT, host_fs.clone())?;
        let table = project.guard.table(attached);
        let mut counted = project.guard.with_quota(table.clone());
        let mut room = None;
        if project.origin.client.is_some() {
            let dir = project.real.find(&project.origin.project())?.map_or(project.real.root, |dir| dir.id());
            counted = room.insert(Room::of(project.real.fs.clone(), dir)).wrap(counted);
        }
        Ok(Overlay {
            counted,
            room,
            files: PathFs::new(table, root),
            blobs: Blobs::of(home),
            project,
            host_fs,
            claims: RwLock::new(claims),
            secrets: Mutex::default(),
            writers: Mutex::default(),
            closed: Condvar::new(),
            turn: ReentrantMutex::new(()),
            has_ended: AtomicBool::new(false),
            git_changed: Arc::default(),
            flagged: Mutex::default(),
            announced: Mutex::default(),
            listener: OnceLock::new(),
            client_listener: OnceLock::new(),
            may_apply: AtomicBool::new(true),
            withheld: Mutex::default(),
        })
    }

    pub(crate) fn lock(&self) -> ReentrantMutexGuard<'_, ()> {
        self.turn.lock()
    }

    /// Locks it, if possible at a moment when no file is open for writing. Linux reports a close a little after it.
    pub(crate) fn lock_without_writers(&self) -> ReentrantMutexGuard<'_, ()> {
        self.closed.wait_while_for(&mut self.writers.lock(), |writers| !writers.is_empty(), WRITER_TIMEOUT);
        self.lock()
    }

    /// Locks it for a call of the run, which must still have its rights.
    pub(crate) fn enter(&self) -> Result<ReentrantMutexGuard<'_, ()>> {
        let turn = self.lock();
        if self.has_ended.load(Ordering::SeqCst) {
            return Err(Error::AccessDenied);
        }
        self.project.guard.check_open().map(|()| turn)
    }

    /// The path at which the run sees one of the overlay's files, unless that has lost its name.
    pub(crate) fn path_of(&self, file: FileId) -> Option<Vec<u8>> {
        let mut at = FileId::new(ZoneIndex(0), file.ino());
        let mut rest = Vec::new();
        loop {
            let (dir, name) = self.host_fs.names(at).pop()?;
            if dir.ino() == Ino::ROOT {
                return Some(join(self.claims.read().path_of(&name)?, &rest));
            }
            rest = join(&name, &rest);
            at = dir;
        }
    }

    /// Whether a name needs nothing but the view, as most do.
    pub(crate) fn is_ordinary(&self, rules: &PathRules) -> bool {
        let claims = self.claims.read();
        !rules.is_secret() && !rules.is_inspected() && rules.on_write() != Effect::Held && claims.has_none_at(rules)
    }

    /// Says what a name in a real directory leads to, and makes or renews its substitute. The caller has the lock.
    pub(crate) fn cover(&self, dir: FileId, rules: &PathRules) -> Result<Cover> {
        let path = rules.path();
        let mut claim = self.claims.read().get(&path).cloned();
        if let Some(own) = claim.take_if(|claim| claim.substitute_of.is_none()) {
            if self.follow_real_settings(&own)? {
                return self.cover(dir, rules);
            }
            if !self.is_outdated_copy(dir, &own) {
                return Ok(Cover::Claimed(own));
            }
            self.claims.write().remove(&path)?;
        }
        let mut verdict = None;
        if (rules.is_secret() || rules.is_inspected())
            && let Some(real) = self.project.real.child(dir, split(&path).1)?
        {
            verdict = Some(self.secrets.lock().judge(&self.project, &self.blobs, rules, &real.attr)?);
        }
        if let Some(claim) = claim {
            // A program may have the substitute open, so it stays if a new one would be the same.
            let is_current = verdict.as_ref().is_some_and(|verdict| match &verdict.shown {
                _ if claim.substitute_of == Some(verdict.stamp) => true,
                Shown::Substitute(all) => {
                    all.values().all(|new| claim.base.as_ref() == Some(&new.version) && claim.original == new.original)
                }
                Shown::Real | Shown::Nothing => false,
            });
            if is_current {
                return Ok(Cover::Claimed(claim));
            }
            self.claims.write().remove_within(&path)?;
        }
        let Some(verdict) = verdict else { return Ok(Cover::Real) };
        let substitutes = match &verdict.shown {
            Shown::Real => return Ok(Cover::Real),
            Shown::Nothing => return Ok(Cover::Withheld),
            Shown::Substitute(substitutes) => substitutes,
        };
        let mut claims = self.claims.write();
        let mut made: Vec<_> = substitutes
            .iter()
            .map(|(path, new)| claims.prepare(path, Some(new.version.clone()), new.original))
            .collect();
        let top = made.first_mut().ok_or(Error::NotFound)?;
        top.substitute_of = Some(verdict.stamp);
        let top = top.clone();
        // The content comes first, or a crash would leave the claims as removals.
        for (inner, new) in substitutes {
            self.files.create(
                &join(top.slot.as_bytes(), below(inner, &path).unwrap_or_default()),
                &new.version,
                &self.blobs,
            )?;
        }
        made.into_iter().try_for_each(|claim| claims.insert(claim))?;
        Ok(Cover::Claimed(top))
    }

    /// Whether a claim has no change left, as after a switch to another branch and back, while the real file has one.
    fn is_outdated_copy(&self, dir: FileId, claim: &Claim) -> bool {
        let Some(base) = claim.base.as_ref().filter(|base| !base.is_dir()) else { return false };
        let real = self.project.real.child(dir, split(bytes(&claim.path)).1);
        real.is_ok_and(|real| real.is_none_or(|real| real.attr.inode.mtime != base.mtime))
            && self.writers.lock().is_empty()
            && self.files.version(claim.slot.as_bytes(), None).is_ok_and(|own| own == claim.base)
    }

    /// Runs a change of the slot that stands for a path. If that succeeds, the path is claimed as long as it needs to be.
    pub(crate) fn with_claim<T>(
        &self,
        rules: &PathRules,
        cover: Cover,
        change: impl FnOnce(&Claim) -> Result<T>,
    ) -> Result<T> {
        let path = &rules.path();
        let is_new = !matches!(cover, Cover::Claimed(_));
        let claim = match cover {
            Cover::Claimed(claim) => claim,
            Cover::Withheld => self.claims.write().prepare(path, None, Original::Secret),
            Cover::Real => {
                let base = self.project.real.version(path, Some(&self.blobs))?;
                let original = if rules.is_secret() { Original::Committed } else { Original::Plain };
                self.claims.write().prepare(path, base, original)
            }
        };
        // The claim comes first, so that neither a crash nor a full disk leaves a renamed file without one.
        if is_new {
            self.claims.write().insert(claim.clone())?;
        }
        let result = change(&claim);
        self.tell_client(OverlayChange::ByRun);
        if is_new && result.is_err() || claim.base.is_none() && !self.has_content(&claim)? {
            self.claims.write().remove(bytes(&claim.path))?;
        }
        result
    }

    /// The name under which a real file is inspected, if it is.
    pub(crate) fn inspected_name(&self, file: FileId) -> Option<Vec<u8>> {
        let names = self.project.guard.of_file(file).ok()?;
        names.iter().find(|rules| rules.is_inspected()).map(|rules| file_name(&rules.path()).to_vec())
    }

    pub(crate) fn note_written(&self, file: FileId) {
        if let Some(name) = self.inspected_name(file) {
            self.secrets.lock().note_written(&self.project, file, &name);
        }
    }

    /// Whether it can be made anew without disturbing a program: it has no directory, lock file or writer.
    pub(crate) fn is_at_rest(&self) -> bool {
        let claims = self.claims.read();
        let is_dir = |claim: &Claim| self.files.is_dir(claim.slot.as_bytes()) != Ok(false);
        let is_in_use = |path: &Vec<u8>| path.ends_with(b".lock") || claims.get(path).is_some_and(is_dir);
        !claims.paths_within(b"").iter().any(is_in_use) && self.writers.lock().is_empty()
    }

    /// Whether the run sees its own version of a path, or of a directory above it.
    pub(crate) fn is_claimed(&self, path: &[u8]) -> bool {
        let claims = self.claims.read();
        lineage(path).into_iter().any(|at| claims.get(at).is_some_and(|claim| claim.substitute_of.is_none()))
    }

    /// Whether git may have committed any of its files, now or earlier.
    pub(crate) fn has_held_working_files(&self) -> bool {
        let paths = self.claims.read().paths_within(b"");
        paths.iter().any(|path| names(path).all(|name| name != b".git") && self.is_claimed(path))
            || !self.flagged.lock().is_empty()
    }

    pub(crate) fn has_content(&self, claim: &Claim) -> Result<bool> {
        Ok(self.files.child(self.files.root, claim.slot.as_bytes())?.is_some())
    }

    /// The names that Linux may have cached at some paths, to be invalidated once those have changed.
    pub(crate) fn cached_names<'a>(&self, paths: impl IntoIterator<Item = &'a [u8]>) -> Vec<CachedName> {
        let mut cached = Vec::new();
        for path in paths {
            let (dir, name) = split(path);
            if let Ok(Some(dir)) = self.project.real.find(dir) {
                let file = self.project.real.child(dir.id(), name).ok().flatten().map(|file| file.id());
                cached.push(CachedName { dir: dir.id(), name: name.to_vec(), file });
            }
        }
        cached
    }

    /// Logs that the run has got a substitute for a secret, or nothing.
    pub(crate) fn note_withheld(&self, rules: &PathRules, op: &str) {
        self.project.guard.record_denial(rules, op);
        let mut withheld = self.withheld.lock();
        if withheld.len() < MAX_WITHHELD {
            withheld.insert(rules.path());
        }
    }

    pub(crate) fn tell_client(&self, change: OverlayChange) {
        if let Some(listener) = self.client_listener.get() {
            listener(change);
        }
    }

    /// The caller must not have the lock, for which a call in one of these directories may be waiting.
    pub(crate) fn invalidate(&self, names: &[CachedName]) {
        self.tell_client(OverlayChange::Renewed);
        let Some(listener) = self.listener.get() else { return };
        for CachedName { dir, name, file } in names {
            listener(&Invalidation::Entry { dir: *dir, name, previous: *file });
        }
    }
}

pub(crate) struct CachedName {
    dir: FileId,
    name: Vec<u8>,
    file: Option<FileId>,
}
