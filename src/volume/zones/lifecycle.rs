//! [`Lifecycle`]: creates, mounts, unmounts, trashes and deletes zones on this node.

use std::sync::Arc;

use nexus_errors::{CodedError, error};
use nexus_history::claims::Area;
use nexus_kernel::model::MountTarget;
use nexus_kernel::{FileId, Zone};
use nexus_zone::cluster::integrity::LastCopies;
use nexus_zone::cluster::node::{FailedZone, JoinedZone, NewRoot};
use nexus_zone::cluster::pki::ZoneId;

use super::backup::restore::restore_kept;
use super::startup::{hold_name, publish_failed};
use super::{KeptBackup, RestoredZone, ZoneManager, is_id_prefix, refused};
use crate::error::{Error, Result};
use crate::volume::data_dir::random_u64;
use crate::volume::engine::Engine;

/// The mode of a new zone's root directory.
const ROOT_MODE: u32 = 0o755;

/// What happened to a zone after it was unmounted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unmounted {
    /// It is still mounted elsewhere on this node.
    Elsewhere,
    /// This node was not a member, or only a witness.
    NotJoined,
    /// Other members have its files, so this node left it.
    Left,
    /// No other member has its files, so it was put in the trash.
    InTrash,
}

/// Operations on the life cycle of zones; see [`ZoneManager::lifecycle`].
pub struct Lifecycle<'a> {
    pub(super) engine: &'a Engine,
    pub(super) zones: &'a ZoneManager,
}

impl Lifecycle<'_> {
    /// Creates an empty zone whose root directory has the given owner and group. It is not mounted yet.
    pub fn create(&self, name: &str, (uid, gid): (u32, u32)) -> Result<Arc<JoinedZone>> {
        let failed = |error| self.engine.error("create a zone in", error);
        let hash_seed = random_u64().map_err(|error| Error::io("read random numbers", error))?;
        let root = NewRoot { hash_seed, mode: ROOT_MODE, uid, gid, within: None };
        let joined = self.zones.node()?.create_zone(name, root).map_err(failed)?;
        self.engine.zones.add(joined.zone().clone());
        self.zones.drivers.attach(&joined).map_err(failed)?;
        self.zones.backups.choose(joined.id(), true).map_err(failed)?;
        self.zones.backups.announce(&joined);
        Ok(joined)
    }

    /// Mounts a zone at the empty directory `dir`, in addition to its other mount points, and takes it out of the trash.
    pub fn mount(&self, joined: &JoinedZone, dir: FileId) -> Result<()> {
        self.zones.snapshot_checks().check_live(dir)?;
        if joined.is_witness() {
            return Err(refused(
                joined,
                error!(InvalidState, "this node is only a witness and has none of its files")
                    .hint("leave it, then join it"),
            ));
        }
        let mounts = self.zones.mount_points();
        mounts.check_no_cycle(self.zones.running_node().as_deref(), joined.id(), dir.zone())?;
        let node = self.zones.node()?;
        if !mounts.is_at(joined.id(), dir)? {
            let (zone, name) = (joined.id().0, joined.name().to_owned());
            mounts.add(dir, &MountTarget { zone, name, addresses: node.addresses() })?;
        }
        self.untrash(joined)
    }

    /// Unmounts the zone at `dir`, which no program may be using. If that was its last mount point on this node, leaves
    /// the zone or puts it in the trash.
    pub fn unmount(&self, dir: FileId) -> Result<Unmounted> {
        let failed = |error| self.engine.error("unmount a zone of", error);
        let Some(target) = self.engine.fs.mounted_at(dir).map_err(failed)? else {
            return Err(Error::refused(
                "zone unmount",
                error!(NotFound, "no zone is mounted there").hint("see `nexus-fuse zone ls`"),
            ));
        };
        self.zones.mount_points().remove(dir).map_err(failed)?;
        let joined = self.zones.running_node().and_then(|node| node.zone(ZoneId(target.zone)));
        let Some(joined) = joined.filter(|joined| !joined.is_witness()) else { return Ok(Unmounted::NotJoined) };
        if self.is_mounted(&joined)? {
            return Ok(Unmounted::Elsewhere);
        }
        // Witnesses do not count, because they have none of the files.
        if joined.zone().group().status().membership.other_data_voter(joined.member()).is_none() {
            self.trash(&joined)?;
            return Ok(Unmounted::InTrash);
        }
        if let Err(error) = self.zones.membership().leave(&joined, LastCopies::Keep) {
            // From the trash it can be left later, or restored.
            self.trash(&joined)?;
            let problem = format!(
                "it was unmounted, but this node could not leave it, so it is in the trash: {error}; \
                 `nexus-fuse zone leave` tries again, `nexus-fuse zone restore` brings it back"
            );
            return Err(refused(&joined, CodedError::new(error.code(), problem)));
        }
        Ok(Unmounted::Left)
    }

    /// Includes a zone in this volume's remote backups, or leaves it out. Those that this node creates are included.
    /// Leaving out a zone that is left out already ends the warning that nobody backs it up any more.
    pub fn set_backed_up(&self, joined: &JoinedZone, is_backed_up: bool) -> Result<()> {
        if is_backed_up && joined.is_witness() {
            return Err(refused(joined, error!(InvalidState, "this node is only a witness and has none of its files")));
        }
        if is_backed_up && joined.store_writer().is_some() {
            return Err(refused(
                joined,
                error!(InvalidState, "it backs itself up to its own store").hint("see `nexus-fuse zone store`"),
            ));
        }
        let failed = |error| self.engine.error("back up a zone of", error);
        let backups = &self.zones.backups;
        let was_active = backups.is_active(joined.id()).map_err(failed)?;
        backups.choose(joined.id(), is_backed_up).map_err(failed)?;
        backups.announce(joined);
        if !was_active && !is_backed_up && !joined.is_witness() {
            backups.accept_end(joined).map_err(failed)?;
        }
        Ok(())
    }

    /// The backups of zones that are kept beside the volume's newest one, oldest first.
    pub fn kept_backups(&self) -> Result<Vec<KeptBackup>> {
        self.zones.backups.kept_backups().map_err(|error| self.engine.error("list the kept backups of", error))
    }

    /// Finds the newest kept backup by its zone's name or a prefix of its id.
    pub fn find_kept_backup(&self, name: &str) -> Result<KeptBackup> {
        let found = self.kept_backups()?.into_iter().rfind(|kept| kept.name == name || is_id_prefix(name, &kept.id));
        found.ok_or_else(|| {
            let problem =
                error!(NotFound, "this volume keeps no backup of it").hint("see `nexus-fuse zone backup --kept`");
            Error::refused(format!("zone {name}"), problem)
        })
    }

    /// Creates a new zone from a kept backup, and mounts it at the empty directory `dir`.
    pub fn restore_kept_backup(&self, backup: &KeptBackup, dir: FileId) -> Result<RestoredZone> {
        restore_kept(self.zones, backup, dir)
    }

    /// Gives a kept backup up. The next backup of the volume deletes it.
    pub fn forget_kept_backup(&self, backup: &KeptBackup) -> Result<()> {
        self.zones.backups.forget_kept(backup).map_err(|error| self.engine.error("delete a kept backup of", error))
    }

    /// Whether the zone is included in this volume's remote backups, if it makes any.
    pub fn is_backed_up(&self, joined: &JoinedZone) -> bool {
        self.zones.backups.chosen().is_ok_and(|chosen| chosen.contains(&joined.id()))
    }

    /// Whether the zone is mounted anywhere on this node.
    pub fn is_mounted(&self, joined: &JoinedZone) -> Result<bool> {
        self.zones.mount_points().is_anywhere(joined.id())
    }

    /// Puts an unmounted zone in the trash. This node remains a member.
    pub fn trash(&self, joined: &JoinedZone) -> Result<()> {
        let trashed = self.zones.node()?.set_trashed(joined, Some(self.engine.clock.now().sec));
        trashed.map_err(|error| self.engine.error("put a zone in the trash of", error))
    }

    /// Takes a zone out of the trash after it was mounted again.
    pub fn untrash(&self, joined: &JoinedZone) -> Result<()> {
        let restored = self.zones.node()?.set_trashed(joined, None);
        restored.map_err(|error| self.engine.error("take a zone out of the trash of", error))
    }

    /// When the zone was put in the trash, in Unix seconds; `None` if it is not in the trash.
    pub fn trashed_since(&self, joined: &JoinedZone) -> Option<i64> {
        self.zones.running_node().and_then(|node| node.trashed(joined))
    }

    /// Deletes a zone on all members. Returns the names of the members that were unreachable and still have their copy.
    pub fn destroy(&self, joined: &Arc<JoinedZone>) -> Result<Vec<String>> {
        let claim = self.zones.catalog.claim(vec![Area::Everything])?;
        let (node, exclusive) = (self.zones.node()?, self.zones.catalog.changing.lock());
        self.zones.check_no_branches(joined)?;
        node.announce_end(joined).map_err(|error| self.engine.error("destroy a zone of", error))?;
        drop(exclusive);
        drop(claim);
        self.zones.mount_points().remove_all(joined.id())?;
        let unreachable = node.wait_for_end(joined);
        self.delete_local(joined)?;
        Ok(unreachable)
    }

    /// The zones that another member has destroyed and that this node has yet to delete. One with offline changes stays.
    pub fn destroyed(&self) -> Vec<Arc<JoinedZone>> {
        let may_go = |joined: &JoinedZone| self.zones.offline().check_no_unsent_changes(joined).is_ok();
        self.zones.joined().into_iter().filter(|joined| joined.is_ended() && may_go(joined)).collect()
    }

    /// Deletes this node's replica of a zone, without involving the other members. Its last backup is kept for
    /// [`KEEP_TIME`](super::KEEP_TIME).
    pub fn delete_local(&self, joined: &Arc<JoinedZone>) -> Result<()> {
        let failed = |error| self.engine.error("delete a zone of", error);
        let zone: Arc<dyn Zone> = joined.zone().clone();
        if !joined.is_witness() {
            self.zones.backups.keep_last(joined.id(), joined.name()).map_err(failed)?;
            self.zones.offline().discard_empty(joined)?;
            self.zones.drivers.detach(joined.index()).map_err(failed)?;
        }
        self.zones.node()?.forget(joined).map_err(failed)?;
        self.engine.zones.discard(&zone);
        self.zones.mount_points().remove_all(joined.id())
    }

    /// Deletes this node's replica of a zone that failed to open.
    pub fn delete_failed(&self, zone: &FailedZone) -> Result<()> {
        let Some(index) = zone.index else {
            return Err(Error::refused(
                "zones",
                error!(Damaged, "this node's zones cannot be listed").hint("repair the data directory first"),
            ));
        };
        let node = self.zones.node()?;
        let failed = |error| self.engine.error("delete a zone of", error);
        if let Some(id) = zone.id {
            self.zones.backups.keep_last(id, &zone.title()).map_err(failed)?;
        }
        node.forget_failed(index).map_err(failed)?;
        // Its content is identified as garbage at the next start.
        self.engine.zones.release(&hold_name(zone));
        publish_failed(&self.engine.fs, &node.failed_zones());
        zone.id.map_or(Ok(()), |id| self.zones.mount_points().remove_all(id))
    }
}
