//! WAL segments, through recovery and repair. Whatever opens must keep its records, and one more, across a restart.
//!
//! The input is a series of minimal segments, each without the unused part of its header.

use std::path::Path;
use std::sync::Arc;

use nexus_drivers::disk::SimDisk;
use nexus_kernel::model::BlobSlice;
use nexus_kernel::ports::content::{ContentSync, JournalLimits, JournaledData};
use nexus_kernel::ports::disk::Disk;
use nexus_kernel::{BlobId, Command, Error, Lsn, Result, ZoneIndex};
use nexus_zone::{Preallocate, SpaceClass, Wal, WalConfig};

use crate::seal_trailer;

pub(crate) const ZONE: ZoneIndex = ZoneIndex(1);
const DIR: &str = "/log";
const HEADER_USED: usize = 64;
const HEADER_BYTES: usize = 4096;
const RECORD_HEADER_BYTES: usize = 32;
const SEGMENT_BYTES: usize = WalConfig::MIN_SEGMENT_BYTES as usize;

/// Journals some data at every sync, and has lost the content whose checksum is even.
struct Content;

impl ContentSync for Content {
    fn sync(&self) -> Result<()> {
        Ok(())
    }

    fn verify(&self, piece: &BlobSlice) -> Result<bool> {
        Ok(piece.crc % 2 == 1)
    }

    fn journal(&self, _: JournalLimits, keep: &mut dyn FnMut(JournaledData<'_>) -> Result<()>) -> Result<bool> {
        keep(JournaledData { blob: BlobId(7), offset: 9, bytes: b"data" }).map(|()| true)
    }

    fn replay(&self, _: JournaledData<'_>) -> Result<()> {
        Ok(())
    }
}

fn config() -> WalConfig {
    WalConfig { segment_bytes: SEGMENT_BYTES as u64, preallocate: Preallocate::Inline, ..WalConfig::default() }
}

pub(crate) fn open(disk: &SimDisk) -> Result<Arc<Wal>> {
    Wal::open(Arc::new(disk.clone()), Path::new(DIR), Arc::new(Content), config())
}

pub(crate) fn repair(disk: &SimDisk) -> Result<Arc<Wal>> {
    Wal::open_damaged(Arc::new(disk.clone()), Path::new(DIR), Arc::new(Content), config(), Lsn(0)).map(|(wal, _)| wal)
}

/// One WAL at several moments: empty, with unsynced records, synced and closed, in two epochs.
pub fn seeds() -> Vec<Vec<u8>> {
    let (disk, commands, mut seeds) = (SimDisk::new(), super::command::seeds(), Vec::new());
    for count in [1, 18] {
        let wal = open(&disk).unwrap();
        wal.activate().unwrap();
        seeds.push(to_input(&disk));
        wal.append_group(ZONE, SpaceClass::Normal, b"group").unwrap();
        for command in &commands[..count] {
            wal.append(ZONE, SpaceClass::Normal, command).unwrap();
        }
        seeds.push(to_input(&disk));
        wal.settle_to(wal.last()).unwrap();
        seeds.push(to_input(&disk));
        wal.close().unwrap();
        seeds.push(to_input(&disk));
    }
    seeds
}

fn to_input(disk: &SimDisk) -> Vec<u8> {
    let mut input = Vec::new();
    for (path, _) in disk.files().iter().filter(|(path, _)| path.extension() == Some("log".as_ref())) {
        let bytes = disk.open(path).unwrap().read_new(SEGMENT_BYTES, 0).unwrap();
        input.extend([&bytes[..HEADER_USED], &bytes[HEADER_BYTES..]].concat());
    }
    while input.pop_if(|byte| *byte == 0).is_some() {}
    input
}

/// Corrects all checksums. A wrong magic number or record kind still counts as damage.
pub(crate) fn to_disk(input: &[u8]) -> SimDisk {
    let disk = SimDisk::new();
    disk.create_dir_all(Path::new(DIR)).unwrap();
    for chunk in input.chunks(HEADER_USED + SEGMENT_BYTES - HEADER_BYTES) {
        let (mut bytes, (header, records)) = ([0; SEGMENT_BYTES], chunk.split_at(chunk.len().min(HEADER_USED)));
        bytes[..header.len()].copy_from_slice(header);
        bytes[HEADER_BYTES..][..records.len()].copy_from_slice(records);
        seal_trailer(&mut bytes[..HEADER_USED]);
        let mut at = HEADER_BYTES;
        while let Some(&[_, _, _, _, len @ ..]) = records.get(at - HEADER_BYTES..).and_then(<[u8]>::first_chunk::<8>)
            && let Some(record) = bytes[at..].get_mut(..RECORD_HEADER_BYTES + u32::from_be_bytes(len) as usize)
        {
            let (crc, rest) = record.split_at_mut(4);
            crc.copy_from_slice(&crc32c::crc32c(rest).to_be_bytes());
            at += record.len().next_multiple_of(8);
        }
        let number = u64::from_be_bytes(bytes[16..24].try_into().unwrap());
        if let Ok(file) = disk.create(&Path::new(DIR).join(format!("{number:016x}.log"))) {
            file.write_at(&bytes, 0).unwrap();
            file.sync_data().unwrap();
        }
    }
    disk
}

pub fn run(input: &[u8]) -> bool {
    let disk = to_disk(input);
    let opened = open(&disk);
    let is_intact = opened.is_ok();
    let Ok(wal) = opened.or_else(|_| repair(&disk)) else { return false };
    let Ok(mut expected) = commands(&wal) else { return false };
    let command = Command::SetSys { key: "key".into(), value: None };
    match wal.append(ZONE, SpaceClass::Normal, &command.encode().unwrap()) {
        // A counter is exhausted.
        Err(Error::Unavailable(_)) => return false,
        appended => expected.push((appended.unwrap(), command)),
    }
    drop(wal);
    assert_eq!(commands(&open(&disk).unwrap()).unwrap(), expected);
    is_intact
}

fn commands(wal: &Wal) -> Result<Vec<(Lsn, Command)>> {
    let mut found = Vec::new();
    wal.replay(ZONE, Lsn(wal.first()?.0 - 1), &mut |lsn, command| {
        found.push((lsn, command));
        Ok(())
    })?;
    Ok(found)
}
