//! Makes the temporary data directory in which `mount --from` shows a backup.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nexus_drivers::object_store::Provider;
use nexus_kernel::model::encode;

use super::RestoreOptions;
use super::load::{self, Loaded};
use super::source::Source;
use crate::config::{Config, KeySource, StoreLocation};
use crate::error::{Error, Result};
use crate::volume::atomic_file::{create_private_dir, write_atomically};
use crate::volume::backup::chains::Dependencies;
use crate::volume::backup::clock::to_ms;
use crate::volume::backup::listing::{BackupChoice, ListedBackup, Listing};
use crate::volume::backup::remote::backup_store;
use crate::volume::backup::verdict::{Findings, is_backup};
use crate::volume::backup_view::{ShownBackup, ViewRecord};
use crate::volume::data_dir::{DataDir, Layout, random_u64};
use crate::volume::stores::{StoreList, cloud};

const ADVICE: &str = "--at chooses an earlier backup, and `nexus-fuse restore URL --list` shows all";
/// A directory that no daemon has opened after this long was left by a crash.
const ABANDONED_AFTER: Duration = Duration::from_secs(600);

/// A backup that is ready to be mounted.
pub struct PreparedView {
    /// The data directory, which the daemon removes when it exits.
    pub data: PathBuf,
    /// The backup.
    pub backup: ListedBackup,
    /// Warnings for the user, one sentence each.
    pub notes: Vec<String>,
}

/// Loads a backup from the store `config.cloud` into a new directory below `config.data`.
pub fn prepare_view(config: &Config, at: Option<BackupChoice>) -> Result<PreparedView> {
    remove_abandoned(&config.data);
    let name = random_u64().map_err(|error| Error::io("read random numbers", error))?;
    let data = config.data.join(format!("{:08x}", name as u32));
    // The marker comes first, so that the directory can never be opened as the volume itself.
    let created = fs::create_dir_all(&config.data)
        .and_then(|()| create_private_dir(&data))
        .and_then(|()| fs::write(Layout::of(&data).view(), ""));
    created.map_err(|error| Error::io(format!("create {}", data.display()), error))?;
    fill(config, at, &data).inspect_err(|_| remove_view(&data))
}

/// Removes a data directory, if it is that of a mounted backup.
pub fn remove_view(data: &Path) {
    if Layout::of(data).view().exists()
        && let Err(error) = fs::remove_dir_all(data)
    {
        tracing::warn!("cannot remove {}: {error}", data.display());
    }
}

fn remove_abandoned(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let age = entry.metadata().and_then(|metadata| metadata.modified()).ok().and_then(|time| time.elapsed().ok());
        if age > Some(ABANDONED_AFTER) && matches!(DataDir::holder(&entry.path()), Ok(None)) {
            remove_view(&entry.path());
        }
    }
}

fn fill(config: &Config, at: Option<BackupChoice>, data: &Path) -> Result<PreparedView> {
    let source = Source::open(config, &Layout::of(data).cache)?;
    let listing = source.listing(ADVICE)?;
    let number = listing.choose(at).map_err(|why| source.refused(why))?;
    let Loaded { mut dir, header, zones, mut notes, .. } = load_any(&source, &listing, number, at, data)?;
    notes.extend(keep_trusted_stores(&source.location, data)?);
    // These would reach other systems.
    for name in ["attachments.json", "record-store"] {
        crate::volume::backup::chain_state::forget(&data.join(name)).map_err(|error| source.failed(error))?;
    }
    let backup =
        listing.entry(number).unwrap_or(ListedBackup { number, time_ms: to_ms(header.taken), is_complete: true });
    // Its chain has just been read.
    let mut losses = Dependencies::of(&listing.header).map_err(|error| source.failed(error))?.losses;
    losses.retain(|id, _| !is_backup(*id));
    if let Some(cause) = (Findings { losses, ..Findings::default() }).verdict(backup.number, true).cause() {
        notes.push(format!("it may lack content, because {cause}: `nexus-fuse fsck --deep` lists the files"));
    }
    let zones = zones.into_iter().filter(|zone| zone.header.inodes > 0).map(|zone| zone.path).collect();
    let record = ViewRecord { shown: ShownBackup { url: source.location.url.to_string(), backup }, zones };
    let written = encode(&record).and_then(|bytes| write_atomically(&Layout::of(data).view(), &bytes));
    written.map_err(|error| source.failed(error))?;
    dir.finish()?;
    Ok(PreparedView { data: dir.path().to_owned(), backup, notes })
}

fn load_any(source: &Source, listing: &Listing, number: u64, at: Option<BackupChoice>, data: &Path) -> Result<Loaded> {
    #[cfg(feature = "cluster")]
    if crate::volume::backup::manifest::is_of_zone(&listing.header) {
        return load::zone(source, listing, number, data, ADVICE);
    }
    let options = RestoreOptions { at, ..RestoreOptions::default() };
    let loaded = load::volume(source, listing, number, options, data, ADVICE)?;
    // Every blob is from before, so its checksums are computed if the backup lacks them.
    write_atomically(&Layout::of(data).restored, format!("{}\n", u64::MAX).as_bytes())
        .map_err(|error| source.failed(error))?;
    Ok(loaded)
}

/// Whoever can write to the bucket can write the backup's list of stores. So no key command from that list is run, and
/// no bearer token goes to an endpoint that only the list names. Returns a note for each store that is left out.
fn keep_trusted_stores(given: &StoreLocation, data: &Path) -> Result<Vec<String>> {
    let mut list = StoreList::load(data)?;
    let mut notes = Vec::new();
    for store in list.stores().to_vec() {
        if store.id == backup_store(data)? {
            continue;
        }
        let mut place = StoreLocation {
            credentials: store.place.credentials.clone().filter(|from| from.file.exists()),
            ..store.place
        };
        let mut problem = None;
        match (&mut place.coding.key, &given.coding.key) {
            (Some(key), Some(given)) if key.mark == given.mark => key.source = given.source.clone(),
            (Some(key), _) if matches!(key.source, KeySource::Command(_)) => {
                problem = Some("its key comes from a command, which only `restore` runs");
            }
            _ => {}
        }
        if place.url.provider != Provider::S3
            && place.endpoint.is_some()
            && place.endpoint != cloud::resolved_endpoint(given)?
        {
            problem = Some("it has another endpoint, which only `restore` sends credentials to");
        }
        match problem {
            Some(problem) => {
                notes.push(format!("content in store {} cannot be read: {problem}", store.name));
                list.remove(store.id)?;
            }
            None => list.set_location(store.id, place)?,
        }
    }
    Ok(notes)
}
