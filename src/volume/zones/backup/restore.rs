//! Turns the zones of a backup into new zones, whose only member is this node.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use nexus_kernel::model::{BlobSlice, MountTarget, decode};
use nexus_kernel::ports::content::{ContentSync, Staged, WriteHint};
use nexus_kernel::ports::disk::DiskSpace;
use nexus_kernel::query::scan::zone_blobs;
use nexus_kernel::util::text::printable;
use nexus_kernel::{BlobId, ContentStore, Error as KernelError, Ino, MetaRead, Result as KernelResult, Zone};
use nexus_zone::ExportError;
use nexus_zone::backup::Header;
use nexus_zone::cluster::node::{JoinedZone, NewRoot};
use nexus_zone::cluster::raft::ZoneSettings;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use super::NAME_ENTRY;
use super::copies::{CopyHeader, MAGIC};
use crate::error::Result;
use crate::volume::backup::repository::BackupRepository;
use crate::volume::zones::{ZoneManager, share};

/// The longest header of a copy that is accepted.
const MAX_HEADER_BYTES: u32 = 64 << 20;

/// A zone as the newest backup has it.
pub struct ZoneImage<'a> {
    pub header: &'a Header,
    pub state: &'a dyn MetaRead,
}

/// Creates a zone from each image, and mounts it wherever its original was. Returns notes for the user.
pub fn restore(zones: &ZoneManager, images: &[ZoneImage<'_>], repository: &BackupRepository) -> Result<Vec<String>> {
    let failed = |error| zones.engine.error("restore a zone of", error);
    // A zone needs an address. The first mount replaces it with the machine's own.
    zones.listen(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), Vec::new())?;
    let copies = Arc::new(CopyReader::open(repository).map_err(failed)?);
    let mut successors = BTreeMap::new();
    for image in images {
        let node = zones.node()?;
        // It was chosen, but its content was never copied in full.
        let Some(info) = image.state.zone_info().map_err(failed)? else { continue };
        let root = image.state.inode(Ino::ROOT).and_then(|root| root.ok_or(KernelError::Stale)).map_err(failed)?;
        let within = Some(zones.engine.root.info().id);
        let root = NewRoot { hash_seed: info.hash_seed, mode: root.mode, uid: root.uid, gid: root.gid, within };
        let joined = node.create_zone(&name_of(image.header), root).map_err(failed)?;
        fill(zones, &joined, image.state, &copies).and_then(|()| node.finish_import(&joined)).map_err(failed)?;
        successors.insert(image.header.volume, joined);
    }
    let mount_points = zones.mount_points();
    for (index, _) in zones.engine.fs.router().zones() {
        for (dir, old) in mount_points.list(index)? {
            let Some(joined) = successors.get(&old.zone) else { continue };
            mount_points.remove(dir).map_err(failed)?;
            mount_points.add(dir, &MountTarget { zone: joined.id().0, addresses: Vec::new(), ..old })?;
        }
    }
    let mut notes = Vec::new();
    for joined in successors.values() {
        let name = printable(joined.name());
        notes.push(format!(
            "zone {name} is a new zone, with this node as its only member: invite the others again. Its snapshots, and the \
             grants on its files, are not restored"
        ));
        if !zones.lifecycle().is_mounted(joined)? {
            zones.lifecycle().trash(joined)?;
            notes.push(format!("zone {name} has no mount point: `nexus-fuse zone restore` takes it out of the trash"));
        }
    }
    Ok(notes)
}

fn name_of(header: &Header) -> String {
    let name = header.files.iter().find(|(entry, _)| entry == NAME_ENTRY);
    name.map(|(_, name)| String::from_utf8_lossy(name).into_owned()).unwrap_or_default()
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
    engine.zones.add(zone.clone());
    share::configure(joined, ZoneSettings::read(state)?)?;
    share::import(joined, state, Ino::ROOT).map_err(|error| match error {
        ExportError::Failed(error) => error,
        ExportError::Linked { ino, .. } => {
            KernelError::Corrupt(format!("inode {ino} of a zone lacks one of its names"))
        }
    })?;
    joined.grant_imported(&*engine.root)?;
    let foreign: Vec<BlobId> =
        zone_blobs(&*zone)?.into_keys().filter(|blob| blob.origin().0 != engine.writer()).collect();
    engine.reclaimer(Default::default()).with_source(copies.clone()).take_over(&zone, &foreign)?;
    zones.drivers.attach(joined)?;
    zones.backups.choose(joined.id(), true)
}

/// Reads the blobs of other members from their copies.
struct CopyReader {
    repository: BackupRepository,
    /// The objects of each blob, by their numbers.
    objects: BTreeMap<BlobId, BTreeMap<u64, CopyHeader>>,
    /// The number and the content of the object that was read last.
    last: Mutex<(u64, Vec<u8>)>,
}

impl CopyReader {
    fn open(repository: &BackupRepository) -> KernelResult<CopyReader> {
        let mut objects = BTreeMap::<_, BTreeMap<_, _>>::new();
        for number in repository.copies()? {
            let header = read_header(&mut repository.open(number)?)?;
            objects.entry(header.blob).or_default().insert(number, header);
        }
        Ok(CopyReader { repository: repository.clone(), objects, last: Mutex::default() })
    }

    fn load(&self, number: u64) -> KernelResult<Vec<u8>> {
        let mut object = self.repository.open(number)?;
        let header = read_header(&mut object)?;
        let mut data = Vec::new();
        object.read_to_end(&mut data).map_err(unreadable)?;
        if xxh3_64(&data) == header.hash { Ok(data) } else { Err(damaged()) }
    }
}

fn read_header(object: &mut dyn Read) -> KernelResult<CopyHeader> {
    let mut magic = [0; MAGIC.len()];
    let mut len = [0; 4];
    object.read_exact(&mut magic).and_then(|()| object.read_exact(&mut len)).map_err(unreadable)?;
    let len = u32::from_be_bytes(len);
    if magic != *MAGIC || len > MAX_HEADER_BYTES {
        return Err(damaged());
    }
    let mut encoded = vec![0; len as usize];
    object.read_exact(&mut encoded).map_err(unreadable)?;
    decode("copy", &encoded)
}

fn unreadable(error: io::Error) -> KernelError {
    KernelError::from_io("read a copy of another member's content", &error)
}

fn damaged() -> KernelError {
    KernelError::Corrupt("a copy of another member's content is damaged".to_owned())
}

impl ContentSync for CopyReader {
    fn sync(&self) -> KernelResult<()> {
        Ok(())
    }

    fn verify(&self, _: &BlobSlice) -> KernelResult<bool> {
        Err(KernelError::NotSupported)
    }
}

impl ContentStore for CopyReader {
    fn write(&self, _: WriteHint, _: &[u8]) -> KernelResult<Staged> {
        Err(KernelError::ReadOnly)
    }

    fn closed(&self, _: Ino) {}

    fn scattered(&self, _: Ino, _: std::ops::Range<u64>) {}

    fn check_space(&self, _: u64) -> KernelResult<()> {
        Err(KernelError::ReadOnly)
    }

    fn space(&self) -> KernelResult<DiskSpace> {
        Err(KernelError::NotSupported)
    }

    fn read(&self, blob: BlobId, offset: u64, out: &mut [u8]) -> KernelResult<()> {
        let wanted = offset..offset + out.len() as u64;
        let mut found = nexus_zone::cluster::replication::Ranges::default();
        let mut last = self.last.lock();
        for (number, header) in self.objects.get(&blob).into_iter().flatten() {
            let mut position = 0;
            for (start, end) in header.ranges.iter().copied() {
                let common = start.max(wanted.start)..end.min(wanted.end);
                if !common.is_empty() {
                    if last.0 != *number {
                        *last = (*number, self.load(*number)?);
                    }
                    let len = (common.end - common.start) as usize;
                    let source =
                        last.1.get((position + common.start - start) as usize..).and_then(|rest| rest.get(..len));
                    let target = out.get_mut((common.start - offset) as usize..).and_then(|rest| rest.get_mut(..len));
                    target.zip(source).map(|(target, source)| target.copy_from_slice(source)).ok_or_else(damaged)?;
                    found.add(common.start, common.end);
                }
                position += end - start;
            }
        }
        match found.missing(wanted.start, wanted.end).is_empty() {
            true => Ok(()),
            false => Err(KernelError::Corrupt("the store lacks a copy of another member's content".to_owned())),
        }
    }
}
