//! [`Sharing`]: turns a directory of the root zone, or of a replicated zone, into a zone of its own.
//!
//! Changes to the directory wait while its records are copied. In a replicated zone, all changes of that zone do. One
//! command then replaces the directory with a mount point, atomically for all members.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_content::Held;
use nexus_errors::combinations::{self, Operation, Situation};
use nexus_errors::error;
use nexus_history::claims::Area;
use nexus_kernel::model::{self, MountTarget};
use nexus_kernel::ports::metastore::{MetaSnapshot, Table};
use nexus_kernel::query::scan::{find_blob, zone_blobs};
use nexus_kernel::util::failpoint::reach;
use nexus_kernel::{BlobId, Command, FileId, Ino, MetaRead, Result as KernelResult, Zone};
use nexus_zone::cluster::integrity::LastCopies;
use nexus_zone::cluster::node::{JoinedZone, NewRoot, ZoneNode};
use nexus_zone::cluster::raft::{Pause, ZoneIds, ZoneMode, ZoneSettings};
use nexus_zone::cluster::replication::SharedContent;
use nexus_zone::{ExportError, FrozenSubtree, export, numbering};

use super::ZoneManager;
use super::metastores::inodes_below_root;
use super::snapshot_checks::SnapshotChecks;
use crate::error::{Error, Result};
use crate::volume::engine::Engine;

/// How long sharing waits for the directory's files to be closed on all members.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long sharing waits for a command on snapshots or branches, which may itself be waiting for the directory.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(60);
/// The name under which the directory's content is held while its records are copied.
const CONTENT_HOLD: &str = "sharing";
/// How many states of the directory are tried, if garbage collection keeps moving its content.
const MAX_STATES: usize = 8;

/// Why sharing failed.
enum ShareError {
    /// The named file has a hard link outside the directory.
    Linked(String),
    /// The named member of the enclosing zone has a file open.
    InUse(String),
    /// A check failed, and nothing has changed.
    Refused(Error),
    /// An operation failed, and nothing has changed.
    Failed(nexus_kernel::Error),
    /// It is unknown whether the mount point was committed.
    Indeterminate(nexus_kernel::Error),
}

impl From<nexus_kernel::Error> for ShareError {
    fn from(error: nexus_kernel::Error) -> ShareError {
        ShareError::Failed(error)
    }
}

impl From<ExportError> for ShareError {
    fn from(error: ExportError) -> ShareError {
        match error {
            ExportError::Failed(error) => ShareError::Failed(error),
            ExportError::Linked { name, .. } => {
                ShareError::Linked(nexus_kernel::util::text::Printable(&name).to_string())
            }
        }
    }
}

/// The conversion of one directory into a zone.
struct Conversion<'a> {
    engine: &'a Engine,
    drivers: &'a super::offline::Drivers,
    backups: &'a super::backup::ZoneBackups,
    content: &'a SharedContent,
    node: Arc<ZoneNode>,
    dir: FileId,
    joined: Arc<JoinedZone>,
    /// Makes the zone visible to programs at the directory's path.
    show: &'a dyn Fn(&Arc<JoinedZone>),
}

/// Turns directories into zones; see [`ZoneManager::sharing`].
pub struct Sharing<'a> {
    pub(super) engine: &'a Engine,
    pub(super) zones: &'a ZoneManager,
}

impl Sharing<'_> {
    /// What ids mean in the replicated zone that contains `dir`, if there is one.
    pub fn enclosing_ids(&self, dir: FileId) -> Option<ZoneIds> {
        let outer = self.zones.joined().into_iter().find(|joined| joined.index() == dir.zone())?;
        Some(outer.zone().settings().get().ids)
    }

    /// Turns the directory `dir` and its contents into a zone. `show` is called when the zone is filled, just before
    /// the mount point is committed, and must make the zone visible to programs at that path.
    pub fn share(
        &self,
        dir: FileId,
        name: &str,
        (mode, ids): (ZoneMode, ZoneIds),
        show: &dyn Fn(&Arc<JoinedZone>),
    ) -> Result<Arc<JoinedZone>> {
        self.engine.check_writable()?;
        self.zones.snapshot_checks().check_live(dir)?;
        let refused = |why| Error::refused(name, why);
        let failed = |error| self.engine.error("share a directory of", error);
        if dir.ino() == Ino::ROOT {
            return Err(refused(
                error!(InvalidInput, "only a directory below the root of this volume, or of a zone, can be shared")
                    .hint("give the directory that should become a zone"),
            ));
        }
        // The stored ids and setuid bits were chosen by other members, and mean nothing without their mapping.
        if let Some(outer) = self.enclosing_ids(dir).filter(|outer| ![ZoneIds::Numeric, ids].contains(outer)) {
            return Err(refused(
                error!(InvalidInput, "the enclosing zone has --ids {outer}, which a zone inside it must keep")
                    .hint("leave --ids out, or share a copy of the directory from outside the zone"),
            ));
        }
        let _guard = self.zones.share_lock.lock();
        let top = self.engine.fs.path_in_zone(dir).map_err(failed)?;
        let path = top.iter().map(|name| OsStr::from_bytes(name)).collect();
        let _claim = self.zones.catalog.claim(vec![Area::Directory(self.zones.catalog.timeline_of(dir)?.id, path)])?;
        let exclusive = self.zones.catalog.begin_change()?;
        let inode = self.engine.fs.getattr(dir).map_err(failed)?.inode;
        if !inode.is_dir() {
            return Err(refused(error!(InvalidInput, "not a directory")));
        }
        let (enclosing, _) = self.engine.fs.router().resolve(dir).map_err(failed)?;
        let node = self.zones.node()?;
        let outer = node.zones().into_iter().find(|joined| joined.index() == dir.zone());
        let nested = self.engine.fs.zone_mounts(dir.zone()).map_err(failed)?;
        let is_below = |node| self.engine.fs.path_in_zone(node).is_ok_and(|path| path.starts_with(&top));
        if enclosing.may_go_offline() || mode == ZoneMode::Eventual && nested.iter().any(|mount| is_below(mount.node)) {
            combinations::check(Operation::Share, Situation::InEventualZone).map_err(refused)?;
        }
        self.zones.snapshot_checks().check_shareable(dir, outer.as_deref())?;
        let info = enclosing.info();
        let root = NewRoot {
            hash_seed: info.hash_seed,
            mode: inode.mode,
            uid: inode.uid,
            gid: inode.gid,
            within: Some(info.id),
        };
        let joined = node.create_zone(name, root).map_err(failed)?;
        // Register the zone before its files refer to content, so that GC deletes none of it.
        self.engine.zones.add(joined.zone().clone());
        let conversion = Conversion {
            engine: self.engine,
            drivers: &self.zones.drivers,
            backups: &self.zones.backups,
            content: &self.zones.deps.shared,
            node: node.clone(),
            dir,
            joined: joined.clone(),
            show,
        };
        let checks = self.zones.snapshot_checks();
        let shared = conversion.configure(&*enclosing, mode, ids).and_then(|()| match &outer {
            Some(outer) => {
                let _exclusive = exclusive;
                joined.zone().settings().inherit_local_owner(&outer.zone().settings())?;
                conversion.convert_in_replicated_zone(outer, &enclosing, &checks)
            }
            None => {
                drop(exclusive);
                conversion.convert_in_root_zone(&checks)
            }
        });
        self.engine.zones.release(CONTENT_HOLD);
        if let Err(failure) = shared {
            if !matches!(failure, ShareError::Indeterminate(_))
                && let Err(error) = self.roll_back(&joined)
            {
                tracing::warn!("cannot remove the unfinished zone: {error}");
            }
            return Err(match failure {
                ShareError::Linked(file) => refused(
                    error!(
                        InvalidState,
                        "\"{file}\" has another name outside of the directory (a hard link), which a zone can't have"
                    )
                    .hint("remove one of the two first"),
                ),
                ShareError::InUse(member) => refused(
                    error!(Busy, "a file in it is open on {member}")
                        .hint("stop the program that uses it first, or its later writes would be lost"),
                ),
                ShareError::Refused(error) => error,
                ShareError::Failed(error) => failed(error),
                ShareError::Indeterminate(error) => refused(
                    error!(TimedOut, "it is not known whether the directory is a zone now ({error})")
                        .hint("check `nexus-fuse zone ls` once the enclosing zone has a quorum"),
                ),
            });
        }
        node.finish_import(&joined).map_err(failed)?;
        self.zones.backups.announce(&joined);
        if let Some(outer) = &outer
            && let Err(error) = self.zones.backups.inherit(&joined, outer)
        {
            tracing::warn!("cannot record that zone {name} is not in the backups of zone {}: {error}", outer.name());
        }
        if let Err(error) = self.engine.fs.empty_detached(dir.zone()) {
            tracing::warn!("cannot yet remove the old copy of the shared directory: {error}");
        }
        Ok(joined)
    }

    /// Removes a zone that was created for a directory but never replaced it.
    pub(super) fn roll_back(&self, joined: &Arc<JoinedZone>) -> KernelResult<()> {
        let _ = self.zones.drivers.detach(joined.index());
        let zone: Arc<dyn Zone> = joined.zone().clone();
        self.engine.zones.remove(&zone);
        match self.zones.running_node() {
            Some(node) => node.leave(joined, LastCopies::Keep),
            None => Ok(()),
        }
    }
}

/// Gives a zone that has no files yet its settings.
pub(super) fn configure(joined: &JoinedZone, wanted: ZoneSettings) -> KernelResult<()> {
    let settings = joined.zone().settings();
    settings.init_ids(wanted.ids)?;
    if wanted.mode == settings.get().mode { Ok(()) } else { settings.set_mode(wanted.mode) }
}

/// Copies the records of the directory `top` of `state` into a new zone.
pub(super) fn import(joined: &JoinedZone, state: &dyn MetaRead, top: Ino) -> std::result::Result<(), ExportError> {
    let zone = joined.zone();
    export(state, top, &mut |pairs| zone.propose(&Command::Import { pairs, done: false }).map(drop))?;
    zone.propose(&Command::Import { pairs: Vec::new(), done: true })?;
    zone.settings().name_imported(state)?;
    Ok(nexus_history::zone_quotas::carry_over(state, top, &**zone)?)
}

/// The blobs that the files below the directory `top` refer to.
pub(super) fn blobs_below(state: &dyn MetaRead, top: Ino) -> std::result::Result<BTreeSet<BlobId>, ExportError> {
    let mut blobs = BTreeSet::new();
    export(state, top, &mut |pairs| {
        for (table, key, _) in pairs {
            if table == Table::Blob as u8
                && let Ok(id) = key.as_slice().try_into()
            {
                blobs.insert(BlobId(u64::from_be_bytes(id)));
            }
        }
        Ok(())
    })?;
    Ok(blobs)
}

impl Conversion<'_> {
    fn configure(&self, enclosing: &dyn Zone, mode: ZoneMode, ids: ZoneIds) -> std::result::Result<(), ShareError> {
        self.joined.zone().propose(&numbering::continue_from(enclosing)?)?;
        let mut settings = ZoneSettings::default();
        settings.mode = mode;
        settings.ids = ids;
        Ok(configure(&self.joined, settings)?)
    }

    /// Converts a directory of the root zone. Changes elsewhere wait only while the zone is mounted.
    fn convert_in_root_zone(&self, checks: &SnapshotChecks<'_>) -> std::result::Result<(), ShareError> {
        let root = &self.engine.root;
        let frozen = root.freeze_subtree(self.dir.ino())?;
        self.fill(&*self.hold_content(&frozen)?)?;
        self.prepare(&**root)?;
        let tree = frozen.subtree();
        let Some(_exclusive) = checks.catalog.changing.try_lock_for(CATALOG_TIMEOUT) else {
            let problem = error!(Busy, "a command on snapshots or branches is in the way").hint("try again");
            return Err(ShareError::Refused(Error::refused("the directory", problem)));
        };
        // Schedules, branches and runs could begin until now.
        checks.check_shareable(self.dir, None).map_err(ShareError::Refused)?;
        let _pause = self.pause()?;
        root.replace_subtree(|| {
            // The directory can be renamed until now.
            let (parent, name, target) = self.mount_point()?;
            (self.show)(&self.joined);
            Ok((Command::MountZone { parent, name, replace: true, target, now: root.now() }, tree))
        })?;
        root.sync().map_err(ShareError::Indeterminate)?;
        reach("share.mounted");
        Ok(())
    }

    /// Returns a state of the frozen directory, and holds the content in it. Garbage collection goes on, and would delete
    /// a blob that it has compacted before the new zone has a record of it.
    fn hold_content(&self, frozen: &FrozenSubtree<'_>) -> std::result::Result<Arc<dyn MetaSnapshot>, ShareError> {
        'states: for _ in 0..MAX_STATES {
            let state = frozen.state()?;
            let blobs = blobs_below(&*state, self.dir.ino())?;
            self.engine.zones.hold(CONTENT_HOLD, Held::Blobs(blobs.clone()));
            for blob in blobs {
                if find_blob(&*self.engine.root, blob)?.is_none() {
                    continue 'states;
                }
            }
            return Ok(state);
        }
        Err(nexus_kernel::Error::Unavailable("the directory's content is being compacted: try again".into()).into())
    }

    /// Converts a directory of a replicated zone. All its members pause. Content that they wrote is copied to this
    /// node, because they need not join the new zone.
    fn convert_in_replicated_zone(
        &self,
        outer: &Arc<JoinedZone>,
        enclosing: &Arc<dyn Zone>,
        checks: &SnapshotChecks<'_>,
    ) -> std::result::Result<(), ShareError> {
        // Copy most of the content before pausing, to keep the pause short.
        let (_, state) = outer.zone().replica().snapshot(true)?;
        let mut foreign = blobs_below(&*state, self.dir.ino())?;
        drop(state);
        // Content that left an object would be uploaded again at once, so objects are only fetched.
        for object in foreign.iter().filter(|blob| outer.has_object(**blob)) {
            let len = find_blob(&**enclosing, *object)?.map_or(0, |blob| blob.len);
            self.content.copy(outer.index(), vec![(*object, 0..len)])?;
        }
        foreign.retain(|blob| self.is_foreign(*blob) && !blob.is_zone_object());
        self.engine.rewriter().take_over(enclosing, &foreign.into_iter().collect::<Vec<_>>())?;
        let pause = Pause::begin(outer.zone(), self.joined.id().0).map_err(|error| match error {
            nexus_kernel::Error::Busy => {
                nexus_kernel::Error::Unavailable("another directory of the zone is being shared: try again".into())
            }
            other => other,
        })?;
        // Other members could take snapshots until now.
        checks.check_shareable(self.dir, Some(outer)).map_err(ShareError::Refused)?;
        let (_, state) = outer.zone().replica().snapshot(true)?;
        self.fill(&*state)?;
        let inner: Arc<dyn Zone> = self.joined.zone().clone();
        let blobs = zone_blobs(&*inner)?.into_keys();
        let foreign: Vec<BlobId> = blobs.filter(|blob| self.is_foreign(*blob)).collect();
        self.engine.rewriter().take_over(&inner, &foreign)?;
        self.wait_unused(outer)?;
        pause.check()?;
        let (parent, name, target) = self.mount_point()?;
        self.prepare(&**enclosing)?;
        let inner = self.pause()?;
        (self.show)(&self.joined);
        let now = outer.zone().now();
        let placed = pause.end_with(|mark| Command::MountFilled { parent, name, mark, target, now });
        drop(inner);
        match placed {
            Ok(()) => {
                reach("share.mounted");
                Ok(())
            }
            Err(error) if error.is_indeterminate() => Err(ShareError::Indeterminate(error)),
            Err(error) => Err(ShareError::Failed(error)),
        }
    }

    /// Whether another node wrote the blob.
    fn is_foreign(&self, blob: BlobId) -> bool {
        blob.origin().0 != self.engine.writer()
    }

    /// Copies the directory's records into the zone.
    fn fill(&self, state: &dyn MetaRead) -> std::result::Result<(), ShareError> {
        import(&self.joined, state, self.dir.ino())?;
        reach("share.filled");
        Ok(())
    }

    /// Lets the filled zone read its content, and includes it in the backups.
    fn prepare(&self, enclosing: &dyn Zone) -> KernelResult<()> {
        self.joined.grant_imported(enclosing)?;
        // Before the mount point is committed, so that each backup has either the directory or the zone.
        self.backups.choose(self.joined.id(), true)
    }

    /// Adds the zone to the file system. It is paused until the result is dropped, so that it accepts no change before
    /// its mount point is committed.
    fn pause(&self) -> KernelResult<Pause> {
        let pause = Pause::begin(self.joined.zone(), self.joined.id().0)?;
        self.drivers.attach(&self.joined)?;
        Ok(pause)
    }

    /// The parent, the name and the encoded target of the mount point.
    fn mount_point(&self) -> KernelResult<(Ino, nexus_kernel::command::SmallBytes, Vec<u8>)> {
        let (parent, entry) = self.engine.fs.parent_and_name(self.dir)?;
        let joined = &self.joined;
        let target =
            MountTarget { zone: joined.id().0, name: joined.name().to_owned(), addresses: self.node.addresses() };
        Ok((parent.ino(), entry.as_ref().into(), model::encode(&target)?.to_vec()))
    }

    /// Waits until no member has a file of the directory open. No file can be opened for writing during a pause.
    fn wait_unused(&self, outer: &JoinedZone) -> std::result::Result<(), ShareError> {
        let inodes = inodes_below_root(&**self.joined.zone())?;
        let until = Instant::now() + CLOSE_TIMEOUT;
        let is_open_here = || inodes.iter().any(|ino| self.engine.fs.is_open(FileId::new(outer.index(), *ino)));
        let here = || is_open_here().then(|| "this node".to_owned());
        while let Some(member) = here().or_else(|| self.node.held_elsewhere(outer, &inodes)) {
            if Instant::now() >= until {
                return Err(ShareError::InUse(member));
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }
}
