//! Turns the zones of a backup into new zones, whose only member is this node.
//!
//! Content that the stores lack, or have only in a damaged copy, is marked as lost, so that reading it fails.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use nexus_errors::error;
use nexus_kernel::model::{self, Extent, keys};
use nexus_kernel::ports::metastore::{Durability, WriteBatch};
use nexus_kernel::query::scan::zone_blobs;
use nexus_kernel::{
    BlobId, Command, Error as KernelError, FileId, Ino, MetaRead, Metastore, Result as KernelResult, StoreId, Table,
    Zone,
};
use nexus_services::ZoneOrigin;
use nexus_zone::ExportError;
use nexus_zone::cluster::node::{JoinedZone, NewRoot};
use nexus_zone::cluster::raft::ZoneSettings;

use super::KeptBackup;
use super::copy_reader::CopyReader;
use crate::error::{Error, Result};
use crate::volume::backup::lost_files::{self, paths_of};
use crate::volume::engine::Engine;
use crate::volume::zones::{ZoneManager, share};

/// The most changes of extents in one commit.
const BATCH_WRITES: usize = 10_000;
/// The most files that a note names.
const MAX_NAMED: usize = 20;

/// A zone that was restored from a kept backup.
pub struct RestoredZone {
    /// The new zone.
    pub zone: Arc<JoinedZone>,
    /// Warnings for the user, one sentence each.
    pub notes: Vec<String>,
}

/// The zones of the volume's newest backup.
#[cfg(feature = "cloud")]
pub(in crate::volume) mod of_volume {
    use std::net::{Ipv4Addr, SocketAddr};

    use nexus_kernel::model::MountTarget;
    use nexus_kernel::util::text::printable;
    use nexus_zone::backup::Header;

    use super::super::{KeptReason, NAME_ENTRY};
    use super::*;
    use crate::volume::backup::repository::BackupRepository;

    /// A zone as the newest backup has it.
    pub(crate) struct ZoneImage<'a> {
        pub header: &'a Header,
        pub metastore: &'a dyn Metastore,
    }

    /// Creates a zone from each image, and mounts it wherever its original was. Returns notes for the user.
    pub(crate) fn restore(
        zones: &ZoneManager,
        images: &[ZoneImage<'_>],
        repository: &BackupRepository,
    ) -> Result<Vec<String>> {
        let failed = |error| zones.engine.error("restore a zone of", error);
        let mut notes = Vec::new();
        for kept in zones.backups.kept_backups().map_err(failed)? {
            let which = match kept.reason {
                KeptReason::Destroyed => "the last backup of the destroyed zone",
                KeptReason::LastComplete => "an older backup, which lacks no content, of zone",
            };
            let name = printable(&kept.name);
            notes.push(format!("{which} {name} is kept too: `nexus-fuse zone restore {name} DIR --from-backup`"));
        }
        if images.is_empty() {
            return Ok(notes);
        }
        // A zone needs an address. The first mount replaces it with the machine's own.
        zones.listen(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), Vec::new())?;
        let numbers = repository.copies().map_err(failed)?.into_iter().collect();
        let copies = Arc::new(CopyReader::open(repository, &numbers).map_err(failed)?);
        let mut successors = BTreeMap::new();
        for image in images {
            if let Some(restored) = create(zones, &name_of(image.header), image.metastore, &copies)? {
                zones.node()?.finish_import(&restored.zone).map_err(failed)?;
                notes.extend(restored.notes);
                successors.insert(image.header.volume, restored.zone);
            }
        }
        let mount_points = zones.mount_points();
        for (index, _) in zones.engine.fs.router().zones() {
            for (dir, old) in mount_points.list(index)? {
                let Some(joined) = successors.get(&old.zone) else { continue };
                mount_points.remove(dir).map_err(failed)?;
                mount_points.add(dir, &MountTarget { zone: joined.id().0, addresses: Vec::new(), ..old })?;
            }
        }
        for joined in successors.values() {
            if !zones.lifecycle().is_mounted(joined)? {
                zones.lifecycle().trash(joined)?;
                let name = printable(joined.name());
                notes.push(format!(
                    "zone {name} has no mount point: `nexus-fuse zone restore` takes it out of the trash"
                ));
            }
        }
        Ok(notes)
    }

    fn name_of(header: &Header) -> String {
        let name = header.files.iter().find(|(entry, _)| entry == NAME_ENTRY);
        name.map(|(_, name)| String::from_utf8_lossy(name).into_owned()).unwrap_or_default()
    }
}

/// Creates a zone from a kept backup, and mounts it at the empty directory `dir`. The backup stays.
pub(in crate::volume::zones) fn restore_kept(
    zones: &ZoneManager,
    backup: &KeptBackup,
    dir: FileId,
) -> Result<RestoredZone> {
    let engine = &zones.engine;
    let failed = |error| engine.error("restore a zone of", error);
    let kept = &zones.backups.kept;
    engine.check_writable()?;
    zones.snapshot_checks().check_live(dir)?;
    // The new zone is unfinished for a while, and must not be taken for an interrupted share.
    let _sharing = zones.share_lock.lock();
    let _restoring = kept.begin_restoring();
    let mut object = None;
    let extended = kept.change(|records| {
        for record in records.iter_mut().filter(|record| record.about == *backup) {
            record.extend(engine.clock.now());
            object = record.object;
        }
    });
    extended.map_err(failed)?;
    let unavailable = || {
        let problem = error!(Unavailable, "its last backup has not been set aside yet")
            .hint("`nexus-fuse flush` does that, or says why it cannot");
        Error::refused(format!("zone {}", backup.name), problem)
    };
    let (repository, number) = zones.backups.repository.get().zip(object).ok_or_else(unavailable)?;
    let (loaded, content) = kept.load(repository, number).map_err(failed)?;
    let copies = Arc::new(CopyReader::open(repository, &content.copies).map_err(failed)?);
    let name = unused_name(zones, &backup.name);
    // Before, so that the blobs count as stored, and after, since they can be condemned until a zone refers to them.
    engine.content.reprieve(&content.blobs);
    let mut restored = create(zones, &name, &loaded.metastore, &copies)?.ok_or_else(unavailable)?;
    engine.content.reprieve(&content.blobs);
    if let Err(error) = zones.lifecycle().mount(&restored.zone, dir) {
        zones.sharing().roll_back(&restored.zone).map_err(failed)?;
        return Err(error);
    }
    zones.node()?.finish_import(&restored.zone).map_err(failed)?;
    zones.backups.announce(&restored.zone);
    restored.notes.extend(lost_files_note(engine, &restored.zone).map_err(failed)?);
    Ok(restored)
}

/// A name like `wanted` that no zone of this node has.
pub(in crate::volume::zones) fn unused_name(zones: &ZoneManager, wanted: &str) -> String {
    let mut name = wanted.to_owned();
    while zones.joined().iter().any(|joined| joined.name() == name) {
        name.push_str("-restored");
    }
    name
}

/// Says what is new about a restored zone.
pub(in crate::volume::zones) fn new_zone_note(name: &str) -> String {
    format!(
        "zone {} is a new zone, with this node as its only member: invite the others again. Its snapshots and their \
         schedules are not restored, and its files have only the grants that this node had for them",
        nexus_kernel::util::text::printable(name)
    )
}

/// Records the files that are marked as lost, and names those of a restored zone.
pub(in crate::volume::zones) fn lost_files_note(engine: &Engine, zone: &JoinedZone) -> KernelResult<Option<String>> {
    let mut lost = lost_files::record(engine)?;
    lost.retain(|file| file.zone == zone.index());
    if lost.is_empty() {
        return Ok(None);
    }
    Ok(Some(format!(
        "these files had content that is not in the store, and reading it returns an error ({} lists all): {}",
        lost_files::path(engine.path()).display(),
        listed(lost.into_iter().map(|file| file.path).collect())
    )))
}

/// Creates an unfinished zone from the state in `image`, which it changes. Returns `None` if that is empty, because the
/// zone's content was never copied in full.
fn create(
    zones: &ZoneManager,
    name: &str,
    image: &dyn Metastore,
    copies: &Arc<CopyReader>,
) -> Result<Option<RestoredZone>> {
    let failed = |error| zones.engine.error("restore a zone of", error);
    // This comes before the state is read, because `fill` fails on content that it cannot rewrite.
    let doubtful = mark_lost(&zones.engine, image, copies).map_err(failed)?;
    let state = image.snapshot().map_err(failed)?;
    let Some(zone) = begin(zones, name, &*state)? else { return Ok(None) };
    if let Err(error) = fill(zones, &zone, &*state, copies) {
        if let Err(error) = zones.sharing().roll_back(&zone) {
            tracing::warn!("cannot remove the unfinished zone: {error}");
        }
        return Err(failed(error));
    }
    let mut notes = vec![new_zone_note(name)];
    let name = nexus_kernel::util::text::printable(name);
    let doubtful = paths_of(&**zone.zone(), &doubtful).map_err(failed)?;
    if !doubtful.is_empty() {
        notes.push(format!(
            "check these files of zone {name}. They have zeros that were copied while a member ran release 0.2.0, which \
             could send zeros in place of content: {}",
            listed(doubtful.into_iter().map(|(_, path)| path).collect())
        ));
    }
    Ok(Some(RestoredZone { zone, notes }))
}

/// Creates an unfinished zone with the root directory of `state`, unless that is empty.
pub(in crate::volume::zones) fn begin(
    zones: &ZoneManager,
    name: &str,
    state: &dyn MetaRead,
) -> Result<Option<Arc<JoinedZone>>> {
    let failed = |error| zones.engine.error("restore a zone of", error);
    let Some(info) = state.zone_info().map_err(failed)? else { return Ok(None) };
    let root = state.inode(Ino::ROOT).and_then(|root| root.ok_or(KernelError::Stale)).map_err(failed)?;
    let within = Some(zones.engine.root.info().id);
    let root = NewRoot { hash_seed: info.hash_seed, mode: root.mode, uid: root.uid, gid: root.gid, within };
    let zone = zones.node()?.create_zone(name, root).map_err(failed)?;
    Ok(Some(zone))
}

/// Copies the settings and the files of `state` into an unfinished zone.
pub(in crate::volume::zones) fn import(
    zones: &ZoneManager,
    joined: &JoinedZone,
    state: &dyn MetaRead,
) -> KernelResult<()> {
    zones.engine.zones.add(joined.zone().clone());
    share::configure(joined, ZoneSettings::read(state)?)?;
    share::import(joined, state, Ino::ROOT).map_err(export_failed)?;
    // Hooks, triggers and grants name the original, and the services let them follow.
    let Some(original) = state.zone_info()? else { return Ok(()) };
    let origin = ZoneOrigin { zone: original.id, next_ino: state.usage()?.next_ino.0 };
    let value = Some(model::encode(&origin)?.to_vec());
    joined.zone().propose(&Command::SetSys { key: ZoneOrigin::KEY.to_owned(), value }).map(drop)
}

/// The error of an export of a whole zone.
pub(in crate::volume::zones) fn export_failed(error: ExportError) -> KernelError {
    match error {
        ExportError::Failed(error) => error,
        ExportError::Linked { ino, .. } => {
            KernelError::Corrupt(format!("inode {ino} of a zone lacks one of its names"))
        }
    }
}

fn listed(mut paths: Vec<String>) -> String {
    let more = paths.drain(MAX_NAMED.min(paths.len())..).count();
    if more == 0 { paths.join(", ") } else { format!("{} and {more} more", paths.join(", ")) }
}

/// Tells which of this node's blobs the stores have.
struct OwnBlobs<'a> {
    engine: &'a Engine,
    /// The lengths that are known, with 0 for a missing blob. A listing spares most requests.
    stored: BTreeMap<BlobId, u64>,
    unreachable: BTreeSet<StoreId>,
}

impl OwnBlobs<'_> {
    /// Returns whether a blob is certain to lack the bytes up to `end`.
    fn lacks(&mut self, blob: BlobId, end: u64) -> bool {
        if !self.stored.contains_key(&blob) && !self.unreachable.contains(&blob.store()) {
            let len = match self.engine.content.stored_len(blob) {
                Ok(len) => len,
                Err(KernelError::NotFound | KernelError::NoStore) => 0,
                // A store that cannot be reached may still have the blob, so nothing in it is marked as lost.
                Err(KernelError::Unavailable(_)) => {
                    self.unreachable.insert(blob.store());
                    return false;
                }
                // Reading it says what is wrong.
                Err(_) => u64::MAX,
            };
            self.stored.insert(blob, len);
        }
        self.stored.get(&blob).is_some_and(|len| *len < end)
    }
}

/// Marks the parts of the image's extents that the stores lack as lost. Returns the files with doubtful zeros.
fn mark_lost(engine: &Engine, image: &dyn Metastore, copies: &CopyReader) -> KernelResult<BTreeSet<Ino>> {
    let stored = engine.content.stored_blobs().unwrap_or_default();
    let mut own = OwnBlobs { engine, stored, unreachable: BTreeSet::new() };
    let mut doubtful = BTreeSet::new();
    let mut batch = WriteBatch::default();
    image.snapshot()?.try_scan(Table::Extent, &[], &[0xff; 9], &mut |key, value| {
        let extent: Extent = model::decode("extent", value)?;
        let (ino, offset) = keys::parse_pair(key)?;
        let range = extent.blob_offset..extent.blob_offset.saturating_add(extent.len);
        let mut missing = Vec::new();
        if extent.blob.is_some() && extent.blob.origin().0 != engine.writer() {
            missing = copies.missing(extent.blob, &range);
            if copies.is_doubtful(extent.blob, &range) {
                doubtful.insert(Ino(ino));
            }
        } else if extent.blob.is_some() && own.lacks(extent.blob, range.end) {
            missing.push((range.start, range.end));
        }
        for (skip, part) in split(extent, &missing) {
            batch.writes.push((Table::Extent, keys::pair(ino, offset + skip), Some(model::encode(&part)?)));
        }
        if batch.writes.len() >= BATCH_WRITES {
            image.commit(&std::mem::take(&mut batch), Durability::Buffered)?;
        }
        Ok(ControlFlow::Continue(()))
    })?;
    image.commit(&batch, Durability::Buffered)?;
    Ok(doubtful)
}

/// Returns the extents that replace one whose blob lacks the `missing` ranges, each with its distance from the start.
/// There are none if nothing is missing.
fn split(extent: Extent, missing: &[(u64, u64)]) -> Vec<(u64, Extent)> {
    let mut parts = Vec::new();
    let mut at = 0;
    for (start, end) in missing {
        let skip = start - extent.blob_offset;
        if skip > at {
            parts.push((at, extent.part(at, skip - at)));
        }
        parts.push((skip, Extent { len: end - start, blob: BlobId::LOST, blob_offset: 0 }));
        at = end - extent.blob_offset;
    }
    if !missing.is_empty() && at < extent.len {
        parts.push((at, extent.part(at, extent.len - at)));
    }
    parts
}

/// Imports the files, and rewrites the content of other members as this node's own.
fn fill(
    zones: &ZoneManager,
    joined: &Arc<JoinedZone>,
    state: &dyn MetaRead,
    copies: &Arc<CopyReader>,
) -> KernelResult<()> {
    let engine = &zones.engine;
    let zone: Arc<dyn Zone> = joined.zone().clone();
    import(zones, joined, state)?;
    joined.grant_imported(&*engine.root)?;
    let rewriter = engine.reclaimer(Default::default()).with_source(copies.clone());
    // One call moves only so many extents of each blob.
    loop {
        let mut foreign = zone_blobs(&*zone)?;
        foreign.retain(|id, blob| id.origin().0 != engine.writer() && blob.live > 0);
        if foreign.is_empty() {
            break;
        }
        if rewriter.take_over(&zone, &Vec::from_iter(foreign.into_keys()))? == 0 {
            return Err(KernelError::Unavailable("the content of other members could not be rewritten".to_owned()));
        }
    }
    zones.drivers.attach(joined)?;
    zones.backups.choose(joined.id(), true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_missing_parts_of_an_extent_are_lost() {
        let extent = Extent { len: 100, blob: BlobId(9), blob_offset: 1000 };
        let lost = |len| Extent { len, blob: BlobId::LOST, blob_offset: 0 };
        assert_eq!(split(extent, &[]), []);
        assert_eq!(split(extent, &[(1000, 1100)]), [(0, lost(100))]);
        assert_eq!(
            split(extent, &[(1010, 1020), (1050, 1060)]),
            [
                (0, extent.part(0, 10)),
                (10, lost(10)),
                (20, extent.part(20, 30)),
                (50, lost(10)),
                (60, extent.part(60, 40))
            ]
        );
    }
}
