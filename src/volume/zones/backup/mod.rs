//! [`ZoneBackups`]: adds replicated zones to the volume's remote backups.
//!
//! A zone's section holds its files, without its members, keys and snapshots ([`image`]). The content that this node wrote
//! is in the store anyway. That of other members is copied there ([`copies`]). If some of it cannot be copied, the zone's
//! section stays empty, so a restore always finds a state of the zone with all its content.

mod copies;
mod image;
#[cfg(feature = "cloud")]
pub(in crate::volume) mod restore;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufWriter, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_kernel::util::text::printable;
use nexus_kernel::{BlobId, ContentStore, Error, MetaRead, Result, Zone};
use nexus_zone::backup::{Changes, Header};
use nexus_zone::cluster::node::ZoneNode;
use nexus_zone::cluster::pki::ZoneId;
use nexus_zone::cluster::raft::RaftZone;
use parking_lot::Mutex;

use self::copies::Copies;
use self::image::{Blobs, Image};
use crate::volume::atomic_file::write_atomically;
use crate::volume::backup::remote::zones::{MAGIC, SharedZones, ZoneSections};
use crate::volume::backup::repository::{BackupRepository, temporary_file};
use crate::volume::data_dir::Layout;

/// The entry of a section's header that has the zone's name.
const NAME_ENTRY: &str = "name";

/// Knows which zones this node backs up, and what the backups lack of them.
pub(super) struct ZoneBackups {
    layout: Layout,
    writer: u32,
    /// Reads the content of all members.
    content: Arc<dyn ContentStore>,
    /// The node while it runs. Afterwards, the final backup uses the zones that were open last.
    node: Mutex<Option<Arc<ZoneNode>>>,
    /// Held while the list of chosen zones is rewritten.
    choosing: Mutex<()>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    zones: BTreeMap<ZoneId, Tracked>,
    /// The zones that have a section in the newest backup, if this process has made it.
    stored: Option<BTreeSet<ZoneId>>,
    /// The blobs of other members that the last capture refers to. Unknown if it has held a zone back.
    needed: Option<BTreeSet<BlobId>>,
    copies: Option<Copies>,
}

/// A zone that is backed up.
struct Tracked {
    name: String,
    /// `None` if it has failed to open.
    zone: Option<Arc<RaftZone>>,
    /// The changes that no stored backup has.
    pending: Changes,
    /// Whether the last capture has them.
    is_captured: bool,
}

impl ZoneBackups {
    pub fn new(layout: Layout, writer: u32, content: Arc<dyn ContentStore>) -> ZoneBackups {
        ZoneBackups {
            layout,
            writer,
            content,
            node: Mutex::default(),
            choosing: Mutex::default(),
            state: Mutex::default(),
        }
    }

    /// Follows the zones of `node` from now on.
    pub fn attach(&self, node: &Arc<ZoneNode>) {
        *self.node.lock() = Some(node.clone());
    }

    /// Lets go of the node, which is about to close.
    pub fn detach(&self) {
        // A backup that holds the lock has just looked at the zones itself.
        if let Some(mut state) = self.state.try_lock()
            && let Err(error) = self.refresh(&mut state)
        {
            tracing::warn!("{error}");
        }
        self.node.lock().take();
    }

    /// The zones that are to be backed up.
    pub fn chosen(&self) -> Result<BTreeSet<ZoneId>> {
        let path = self.list_path();
        let text = match std::fs::read_to_string(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
            text => text.map_err(|error| Error::from_io(format!("read {}", path.display()), &error))?,
        };
        let damaged = |_| Error::Corrupt(format!("{} must have one zone id on each line", path.display()));
        text.split_whitespace().map(|id| ZoneId::parse(id).map_err(damaged)).collect()
    }

    /// Starts or stops backing a zone up.
    pub fn choose(&self, zone: ZoneId, is_backed_up: bool) -> Result<()> {
        let _choosing = self.choosing.lock();
        let mut chosen = self.chosen()?;
        let is_changed = if is_backed_up { chosen.insert(zone) } else { chosen.remove(&zone) };
        let text: String = chosen.iter().map(|id| format!("{id}\n")).collect();
        if is_changed { write_atomically(&self.list_path(), text.as_bytes()) } else { Ok(()) }
    }

    fn list_path(&self) -> PathBuf {
        self.layout.backup.with_extension("zones")
    }

    /// Makes `state` list the chosen zones of which this node is a member.
    fn refresh(&self, state: &mut State) -> Result<()> {
        let Some(node) = self.node.lock().clone() else { return Ok(()) };
        let failed = node.failed_zones();
        let mut before = std::mem::take(&mut state.zones);
        for id in self.chosen()? {
            let open = node.zone(id).filter(|joined| !joined.is_witness());
            let (name, zone) = match (open, failed.iter().find(|zone| zone.id.is_none_or(|own| own == id))) {
                (Some(joined), _) => (joined.name().to_owned(), Some(joined.zone().clone())),
                (None, Some(failed)) => (failed.title(), None),
                (None, None) => continue,
            };
            // A zone that was opened again reports everything as changed.
            let pending = before.remove(&id).map_or_else(Changes::all, |tracked| tracked.pending);
            state.zones.insert(id, Tracked { name, zone, pending, is_captured: false });
        }
        Ok(())
    }
}

/// One call of [`SharedZones::capture`].
struct Capture<'a> {
    backups: &'a ZoneBackups,
    repository: &'a BackupRepository,
    copies: &'a mut Copies,
    copy_until: Instant,
    is_full: bool,
}

impl Capture<'_> {
    /// Takes a state of the zone, and copies the other members' content in it.
    fn prepare(&mut self, tracked: &mut Tracked) -> Result<(Image, Blobs)> {
        let zone = tracked.zone.clone().ok_or_else(|| Error::Unavailable("it has failed to open".to_owned()))?;
        let (changes, state) = zone.replica().take_changes()?;
        tracked.pending.add(if self.is_full { Changes::all() } else { changes });
        let image = Image { state, zone };
        let blobs = image.blobs(self.backups.writer, &tracked.pending)?;
        for (blob, ranges) in &blobs.foreign_ranges {
            self.copies.add(self.repository, &*self.backups.content, *blob, ranges, self.copy_until)?;
        }
        Ok((image, blobs))
    }
}

impl SharedZones for ZoneBackups {
    fn position(&self) -> Vec<u64> {
        let Some(node) = self.node.lock().clone() else { return Vec::new() };
        let chosen = self.chosen().unwrap_or_default();
        let zones = chosen.into_iter().filter_map(|id| node.zone(id));
        zones.flat_map(|joined| [joined.index().0.into(), joined.zone().replica().applied()]).collect()
    }

    fn capture(&self, is_full: bool, repository: &BackupRepository, copy_time: Duration) -> Result<ZoneSections> {
        if self.layout.zone_images().exists() {
            return Err(Error::Unavailable("the zones of the last backup are still being restored".to_owned()));
        }
        let mut state = self.state.lock();
        self.refresh(&mut state)?;
        let State { zones, stored, needed, copies } = &mut *state;
        let ids: BTreeSet<ZoneId> = zones.keys().copied().collect();
        let is_changed = stored.as_ref().map_or(self.list_path().exists(), |stored| *stored != ids);
        let mut sections = ZoneSections { is_changed, ..ZoneSections::default() };
        *needed = Some(BTreeSet::new());
        if zones.is_empty() {
            return Ok(sections);
        }
        let copies = copies.get_or_insert_with(|| Copies::load(&self.layout));
        let copy_until = Instant::now() + copy_time;
        let mut capture = Capture { backups: self, repository, copies, copy_until, is_full };
        let file = temporary_file(&self.layout.backup.with_extension("new"))?;
        let mut out = BufWriter::new(&file);
        let failed = |error| Error::from_io("write the backup of a zone", &error);
        for (id, tracked) in zones.iter_mut() {
            let prepared = capture.prepare(tracked);
            out.write_all(MAGIC).map_err(failed)?;
            let files = vec![(NAME_ENTRY.to_owned(), tracked.name.clone().into_bytes())];
            let header = Header { volume: id.0, files, ..Header::default() };
            tracked.is_captured = prepared.is_ok();
            match prepared {
                Ok((image, blobs)) => {
                    let header = Header { taken: image.zone.now(), inodes: image.usage()?.inodes, ..header };
                    nexus_zone::backup::write(&mut out, &header, &tracked.pending, &image)?;
                    sections.is_changed |= !tracked.pending.is_empty();
                    sections.open_blobs.extend(blobs.own_open);
                    needed.iter_mut().for_each(|needed| needed.extend(&blobs.foreign));
                }
                Err(error) => {
                    nexus_zone::backup::write(&mut out, &header, &Changes::default(), &image::Nothing)?;
                    let name = printable(&tracked.name);
                    sections.held_back = Some(Error::Unavailable(format!("zone {name} is left out for now: {error}")));
                    *needed = None;
                }
            }
        }
        out.flush().map_err(failed)?;
        drop(out);
        capture.copies.save()?;
        Ok(ZoneSections { file: Some(file), ..sections })
    }

    fn confirm(&self, repository: &BackupRepository) {
        let mut state = self.state.lock();
        for tracked in state.zones.values_mut().filter(|tracked| tracked.is_captured) {
            tracked.pending = Changes::default();
        }
        state.stored = Some(state.zones.keys().copied().collect());
        let Some(needed) = state.needed.take().filter(|_| self.list_path().exists()) else { return };
        let copies = state.copies.get_or_insert_with(|| Copies::load(&self.layout));
        if let Err(error) = copies.retain(repository, &needed) {
            tracing::warn!("cannot delete old copies of other members' content yet: {error}");
        }
    }
}
