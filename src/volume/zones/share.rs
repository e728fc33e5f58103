//! Making a directory a zone of its own, in the volume itself or in another zone: its records are
//! copied while nothing changes around it, then a mount entry takes its place, for all nodes at once.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_kernel::model::{self, MountTarget};
use nexus_kernel::ports::metastore::Table;
use nexus_kernel::query::scan::zone_blobs;
use nexus_kernel::util::failpoint::reach;
use nexus_kernel::{BlobId, Command, FileId, Ino, MetaRead, Result as KernelResult, Zone};
use nexus_zone::cluster::node::{JoinedZone, NewRoot, ZoneNode};
use nexus_zone::cluster::raft::Pause;
use nexus_zone::{ExportError, export};

use super::ZoneManager;
use super::metastores::inodes_below_root;
use crate::error::{Error, Result};
use crate::volume::engine::Engine;

/// How long files of the directory may stay open on other nodes before it can't be shared.
const OPEN_ELSEWHERE: Duration = Duration::from_secs(3);

/// Why a directory was not shared.
enum Refused {
    /// A file of this name has another one outside.
    Linked(String),
    /// A member of the zone around it has a file open.
    InUse(String),
    /// Something failed; nothing has changed.
    Failed(nexus_kernel::Error),
    /// It is not known whether the zone stands in the directory's place.
    Unclear(nexus_kernel::Error),
}

impl From<nexus_kernel::Error> for Refused {
    fn from(error: nexus_kernel::Error) -> Refused {
        Refused::Failed(error)
    }
}

impl From<ExportError> for Refused {
    fn from(error: ExportError) -> Refused {
        match error {
            ExportError::Failed(error) => Refused::Failed(error),
            ExportError::Linked { name, .. } => Refused::Linked(nexus_kernel::util::text::Printable(&name).to_string()),
        }
    }
}

/// A directory on its way to be a zone.
struct Conversion<'a> {
    engine: &'a Engine,
    node: Arc<ZoneNode>,
    dir: FileId,
    joined: Arc<JoinedZone>,
    /// Has programs find the zone in the directory's place.
    show: &'a dyn Fn(&Arc<JoinedZone>),
}

/// Turns directories into zones; see [`ZoneManager::sharing`].
pub struct Sharing<'a> {
    pub(super) engine: &'a Engine,
    pub(super) zones: &'a ZoneManager,
}

impl Sharing<'_> {
    /// Makes the directory `dir`, with all that is in it, a zone of its own. `show` is called once
    /// that is filled, right before it is put in place, to have programs see it there.
    pub fn share(&self, dir: FileId, name: &str, show: &dyn Fn(&Arc<JoinedZone>)) -> Result<Arc<JoinedZone>> {
        self.engine.check_writable()?;
        let refused = |problem: String| Error::Setting { place: name.to_owned(), problem };
        let failed = |error| self.engine.error("share a directory of", error);
        if dir.ino() == Ino::ROOT {
            return Err(refused(
                "only a directory below the root of this volume, or of a zone, can be shared: give the directory \
                 that is to be a zone"
                    .to_owned(),
            ));
        }
        let _alone = self.zones.share_lock.lock();
        let inode = self.engine.fs.getattr(dir).map_err(failed)?.inode;
        if !inode.is_dir() {
            return Err(refused("no directory".to_owned()));
        }
        let (around, _) = self.engine.fs.router().resolve(dir).map_err(failed)?;
        let node = self.zones.node()?;
        let outer = node.zones().into_iter().find(|joined| joined.index() == dir.zone());
        let info = around.info();
        let root = NewRoot {
            hash_seed: info.hash_seed,
            mode: inode.mode,
            uid: inode.uid,
            gid: inode.gid,
            within: Some(info.id),
        };
        let joined = node.create_zone(name, root).map_err(failed)?;
        // Before files of the zone refer to content, so that none of it is taken for garbage.
        self.engine.zones.add(joined.zone().clone());
        let conversion = Conversion { engine: self.engine, node: node.clone(), dir, joined: joined.clone(), show };
        let shared = match &outer {
            Some(outer) => conversion.within_zone(outer, &around),
            None => conversion.within_volume(),
        };
        if let Err(why) = shared {
            if !matches!(why, Refused::Unclear(_))
                && let Err(error) = self.take_back(&joined)
            {
                tracing::warn!("what was made of the zone can't be removed: {error}");
            }
            return Err(match why {
                Refused::Linked(file) => refused(format!(
                    "\"{file}\" has another name outside of the directory (a hard link), which a zone can't have: \
                     remove one of the two first"
                )),
                Refused::InUse(whom) => refused(format!(
                    "a file of it is open on {whom}: end what uses it first, or what that writes from now on would \
                     be lost"
                )),
                Refused::Failed(error) => failed(error),
                Refused::Unclear(error) => refused(format!(
                    "it is not known whether the directory is a zone now ({error}): `nexus-fuse zone ls` tells, once \
                     a majority of the zone around it is there"
                )),
            });
        }
        node.finish_import(&joined).map_err(failed)?;
        if let Err(error) = self.engine.fs.empty_detached(dir.zone()) {
            tracing::warn!("what was shared is not removed from its old place yet: {error}");
        }
        Ok(joined)
    }

    /// Removes a zone that was made for a directory, and did not take its place.
    pub(super) fn take_back(&self, joined: &Arc<JoinedZone>) -> KernelResult<()> {
        let _ = self.engine.fs.router().detach(joined.index());
        let zone: Arc<dyn Zone> = joined.zone().clone();
        self.engine.zones.remove(&zone);
        match self.zones.running_node() {
            Some(node) => node.leave(joined),
            None => Ok(()),
        }
    }
}

impl Conversion<'_> {
    /// A directory of the volume: no change of that is made meanwhile.
    fn within_volume(&self) -> std::result::Result<(), Refused> {
        let root = &self.engine.root;
        let mut why = None;
        let mut inner = None;
        let done = root.replace_subtree(|| {
            let mut filled = Ok(());
            root.read(&mut |state| {
                filled = self.fill(state);
                Ok(())
            })?;
            let shown = filled.and_then(|()| Ok(self.put_up(&**root)?));
            match shown {
                Ok(pause) => inner = Some(pause),
                Err(error) => {
                    why = Some(error);
                    return Err(nexus_kernel::Error::Invalid);
                }
            }
            let (parent, name, target) = self.place()?;
            let tree = nexus_zone::Subtree { top: self.dir.ino(), below: inodes_below_root(&**self.joined.zone())? };
            Ok((Command::MountZone { parent, name, replace: true, target, now: root.now() }, tree))
        });
        if let Some(why) = why {
            return Err(why);
        }
        done?;
        root.sync().map_err(Refused::Unclear)?;
        reach("share.mounted");
        Ok(())
    }

    /// A directory of another zone: all its members pause, and what they wrote is copied, as they
    /// need not take part in the new one.
    fn within_zone(&self, outer: &Arc<JoinedZone>, around: &Arc<dyn Zone>) -> std::result::Result<(), Refused> {
        // Most of it before changes have to wait.
        let (_, state) = outer.zone().replica().snapshot(true)?;
        let mut foreign = BTreeSet::new();
        export(&*state, self.dir.ino(), &mut |pairs| {
            let blobs = pairs.iter().filter(|(table, ..)| *table == Table::Blob as u8);
            let ids = blobs.filter_map(|(_, key, _)| Some(BlobId(u64::from_be_bytes(key.as_slice().try_into().ok()?))));
            foreign.extend(ids.filter(|blob| self.is_foreign(*blob)));
            Ok(())
        })?;
        drop(state);
        self.engine.rewriter().take_over(around, &foreign.into_iter().collect::<Vec<_>>())?;
        let pause = Pause::begin(outer.zone(), self.joined.id().0).map_err(|error| match error {
            nexus_kernel::Error::Busy => {
                nexus_kernel::Error::Unavailable("another directory of the zone is being shared: try again".into())
            }
            other => other,
        })?;
        let (_, state) = outer.zone().replica().snapshot(true)?;
        self.fill(&*state)?;
        let inner: Arc<dyn Zone> = self.joined.zone().clone();
        let blobs = zone_blobs(&*inner)?.into_keys();
        let foreign: Vec<BlobId> = blobs.filter(|blob| self.is_foreign(*blob)).collect();
        self.engine.rewriter().take_over(&inner, &foreign)?;
        self.wait_unused(outer)?;
        pause.check()?;
        let (parent, name, target) = self.place()?;
        let inner = self.put_up(&**around)?;
        let now = outer.zone().now();
        let placed = pause.end_with(|mark| Command::MountFilled { parent, name, mark, target, now });
        drop(inner);
        match placed {
            Ok(()) => {
                reach("share.mounted");
                Ok(())
            }
            Err(error) if error.is_indeterminate() => Err(Refused::Unclear(error)),
            Err(error) => Err(Refused::Failed(error)),
        }
    }

    /// Whether another node wrote the blob.
    fn is_foreign(&self, blob: BlobId) -> bool {
        blob.origin().0 != self.engine.writer()
    }

    /// Copies the directory's records into the zone.
    fn fill(&self, state: &dyn MetaRead) -> std::result::Result<(), Refused> {
        let zone = self.joined.zone();
        export(state, self.dir.ino(), &mut |pairs| zone.propose(&Command::Import { pairs, done: false }).map(drop))?;
        zone.propose(&Command::Import { pairs: Vec::new(), done: true })?;
        reach("share.filled");
        Ok(())
    }

    /// Has programs find the zone where the directory is. Its changes wait as long as what this
    /// answers is kept, so that none is made before it is known that the zone stays there.
    fn put_up(&self, around: &dyn Zone) -> KernelResult<Pause> {
        self.joined.grant_imported(around)?;
        let pause = Pause::begin(self.joined.zone(), self.joined.id().0)?;
        self.engine.fs.attach_at(self.joined.index(), self.joined.zone().clone())?;
        (self.show)(&self.joined);
        Ok(pause)
    }

    /// Where the mount entry is to stand, and what it says.
    fn place(&self) -> KernelResult<(Ino, nexus_kernel::command::SmallBytes, Vec<u8>)> {
        let (parent, entry) = self.engine.fs.parent_and_name(self.dir)?;
        let joined = &self.joined;
        let target =
            MountTarget { zone: joined.id().0, name: joined.name().to_owned(), addresses: self.node.addresses() };
        Ok((parent.ino(), entry.as_ref().into(), model::encode(&target)?.to_vec()))
    }

    /// Waits until no member has a file of the directory open. None is opened for writing during a pause.
    fn wait_unused(&self, outer: &JoinedZone) -> std::result::Result<(), Refused> {
        let inodes = inodes_below_root(&**self.joined.zone())?;
        let until = Instant::now() + OPEN_ELSEWHERE;
        let is_open_here = || inodes.iter().any(|ino| self.engine.fs.is_open(FileId::new(outer.index(), *ino)));
        let here = || is_open_here().then(|| "this node".to_owned());
        while let Some(whom) = here().or_else(|| self.node.held_elsewhere(outer, &inodes)) {
            if Instant::now() >= until {
                return Err(Refused::InUse(whom));
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }
}
