//! Rebuilds a damaged metastore from the local backups. Opening the zone then replays the WAL on top.

use std::fs::{self, File};
use std::io::BufReader;
use std::path::Path;
use std::sync::Arc;

use nexus_drivers::disk::RealDisk;
use nexus_drivers::metastore::{RedbMetastore, RedbOptions};
use nexus_kernel::model::{encode, keys};
use nexus_kernel::ports::disk::Disk;
use nexus_kernel::ports::metastore::{Durability, WriteBatch};
use nexus_kernel::ports::zone::APPLIED_KEY;
use nexus_kernel::{Error, Lsn, Metastore, Result, Table, Timestamp};
use nexus_zone::Wal;
use nexus_zone::backup::apply;

use super::{applied_of, open_repository};
use crate::volume::backup::chains::{LoadedChain, chain_of};
use crate::volume::data_dir::Layout;

/// A damaged metastore that can be rebuilt.
pub(crate) struct Damage {
    /// What is wrong with it.
    pub problem: String,
    /// The time of the newest backup.
    pub copied: Timestamp,
    /// Whether the WAL has all changes since that backup.
    pub is_whole: bool,
    /// The numbers of the backups to apply, oldest first.
    chain: Vec<u64>,
    applied: Lsn,
}

/// Reads the root zone's whole metastore, and describes its damage if there is any.
pub(crate) fn problem(layout: &Layout) -> Result<Option<String>> {
    let path = &layout.root_meta;
    match RedbMetastore::check_integrity(&RealDisk::new(), path) {
        Ok(()) => Ok(None),
        Err(Error::Corrupt(problem)) => Ok(Some(problem)),
        Err(Error::NotFound) => Ok(Some(format!("{} is missing", path.display()))),
        Err(error) => Err(error),
    }
}

/// Looks for damage and for the backups to rebuild from. Damage without a usable backup is returned as an error.
pub(crate) fn damage(layout: &Layout) -> Result<Option<Damage>> {
    let Some(problem) = problem(layout)? else { return Ok(None) };
    let error = Error::Corrupt(problem.clone());
    if !layout.rescue.exists() {
        return Err(error);
    }
    let repository = open_repository(layout)?;
    let Some(newest) = repository.numbers()?.last().copied() else { return Err(error) };
    let LoadedChain { numbers: chain, header, .. } = chain_of(&repository, &[], newest)?;
    let Some(applied) = applied_of(&header) else { return Err(error) };
    let first = Wal::first_of(&RealDisk::new(), &layout.log)?;
    let is_whole = first.is_some_and(|first| first.0 <= applied.0 + 1);
    Ok(Some(Damage { problem, copied: header.taken, is_whole, chain, applied }))
}

/// Replaces a damaged metastore with one built from the backups. The damaged file is renamed to `aside`.
pub(crate) fn rebuild(layout: &Layout, damage: &Damage, aside: &Path) -> Result<()> {
    // Build in a separate directory, because a metastore has auxiliary files.
    let work = layout.meta.join("rebuilding");
    clear(&work)?;
    let rebuilt = rebuild_in(&work, layout, damage, aside);
    // Clean up after a failure too.
    clear(&work)?;
    rebuilt
}

fn rebuild_in(work: &Path, layout: &Layout, damage: &Damage, aside: &Path) -> Result<()> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
    disk.create_dir_all(work)?;
    let made = work.join("root.redb");
    let metastore = RedbMetastore::create(disk, &made, RedbOptions::default())?;
    let repository = open_repository(layout)?;
    for number in &damage.chain {
        apply(&mut BufReader::with_capacity(1 << 20, repository.open(*number)?), &metastore)?;
    }
    // `apply` has set the WAL position to 0. The replay must begin after the last record that the backups cover.
    let applied = (Table::Sys, keys::sys(APPLIED_KEY), Some(encode(&damage.applied)?));
    metastore.commit(&WriteBatch { expect: Vec::new(), writes: vec![applied] }, Durability::Durable)?;
    drop(metastore);
    let put = || -> std::io::Result<()> {
        match fs::rename(&layout.root_meta, aside) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        fs::rename(&made, &layout.root_meta)?;
        File::open(&layout.meta)?.sync_all()
    };
    put().map_err(|error| Error::from_io(format!("replace {}", layout.root_meta.display()), &error))
}

fn clear(work: &Path) -> Result<()> {
    match fs::remove_dir_all(work) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(Error::from_io(format!("remove {}", work.display()), &error))
        }
        _ => Ok(()),
    }
}
