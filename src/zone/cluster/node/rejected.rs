//! Keeps the acknowledged changes that a zone has rejected, as plain files in the data directory.
//!
//! Each rejection gets a directory `zones/rejected/<time>-<zone id>-<n>`. It has a list of the changes, and a file with
//! the written bytes for each file that they wrote to. Nothing but the user deletes it, so it outlasts the membership.
//! The text that a failed or outdated save has displaced is kept in the same way.
//!
//! A copy of late text is different, because its save may have been meant. Its directory's name ends with `-late`, and it is
//! deleted when there are too many or it is too old.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Write as _;
use std::fs::{self, DirBuilder, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use nexus_kernel::model::BlobSlice;
use nexus_kernel::query::names::InodeName;
use nexus_kernel::util::ranges::Ranges;
use nexus_kernel::util::state_file;
use nexus_kernel::util::text::Printable;
use nexus_kernel::{Clock, Command, ContentStore, Error, Ino, Result, Zone};
use parking_lot::Mutex;

use super::Listeners;
use super::change_feed::ChangeFeed;
use super::change_paths::{Link, paths_of};
use crate::cluster::pki::ZoneId;
use crate::cluster::raft::{MAX_KEPT_BYTES, OldText, RaftZone, RejectedChanges, SaveHost, ServedZone};

/// The name of the list of changes.
const LIST: &str = "changes.txt";
/// How the name of a directory begins while a text is copied into it.
const INCOMPLETE: &str = ".incomplete.";
/// How the name of a directory with a copy of late text ends.
const LATE: &str = "-late";
/// The bounds on those copies.
const MAX_LATE_COPIES: usize = 1000;
const MAX_LATE_BYTES: u64 = MAX_KEPT_BYTES / 4;
const LATE_TEXT_DAYS: u32 = 30;
/// The most bytes of a file's name that its copy takes over.
const MAX_NAME_BYTES: usize = 200;

/// The directory of rejected changes, which all zones of a node share.
pub(crate) struct RejectedDir {
    path: PathBuf,
    content: Arc<dyn ContentStore>,
    clock: Arc<dyn Clock>,
    /// Held while a rejection is written.
    writing: Mutex<()>,
    has_failed: AtomicBool,
}

/// What a node has of rejected changes.
pub struct Rejections {
    /// The directory that has a subdirectory for each rejection.
    pub path: PathBuf,
    /// The number of those subdirectories for each zone, by the zone's id in hexadecimal.
    pub counts: BTreeMap<String, usize>,
    /// The number of copies of late text for each zone. They are not among `counts`.
    pub late_counts: BTreeMap<String, usize>,
    /// Whether this process has failed to keep one.
    pub has_failed: bool,
    /// Why the directory cannot be listed.
    pub read_error: Option<io::Error>,
}

impl Rejections {
    /// For how many days a copy of late text stays.
    pub const LATE_TEXT_DAYS: u32 = LATE_TEXT_DAYS;
}

/// Receives the rejected changes of one zone.
pub(crate) struct ZoneRejections {
    pub dir: Arc<RejectedDir>,
    pub listeners: Weak<dyn Listeners>,
    pub id: ZoneId,
    pub name: String,
    pub feed: Arc<ChangeFeed>,
    /// Set once the zone is open. Without it, files are known only by their inode numbers.
    pub zone: OnceLock<Weak<RaftZone>>,
    /// The files of the last rejection that created any. Their buffered writes are rejected after it.
    pub last_created: Mutex<HashMap<Ino, Link>>,
}

/// One step in the making of a file's copy.
enum Edit {
    /// Without an offset, the slices follow what the copy has so far.
    Write {
        offset: Option<u64>,
        pieces: Vec<BlobSlice>,
    },
    Resize(u64),
}

impl RejectedChanges for ZoneRejections {
    fn keep(&self, commands: &[Command], cause: &str) {
        let paths = match self.zone.get().and_then(Weak::upgrade) {
            Some(zone) => self.paths(&*zone, commands, &commands.iter().flat_map(Command::inodes).collect()),
            None => Paths::default(),
        };
        let mut list = format!("Zone {} did not accept these changes: {cause}.\n\n", self.name);
        let mut edits = BTreeMap::new();
        let mut is_empty = true;
        for command in commands.iter().map(Command::unfenced) {
            if let Some(line) = describe(command, &paths) {
                list += &line;
                list.push('\n');
                is_empty = false;
            }
            add_edits(&mut edits, command);
        }
        if is_empty {
            return;
        }
        match self.dir.write(self.id, list, &edits, &paths) {
            Ok(path) => tracing::warn!("zone {}: the rejected changes are kept in {}", self.name, path.display()),
            Err(error) => {
                tracing::error!("zone {}: cannot keep the rejected changes: {error}", self.name);
                self.dir.has_failed.store(true, Ordering::Relaxed);
            }
        }
    }
}

impl SaveHost for ZoneRejections {
    fn content(&self) -> Arc<dyn ContentStore> {
        self.listeners.upgrade().and_then(|node| node.content()).unwrap_or_else(|| self.dir.content.clone())
    }

    fn keep_text(&self, text: &OldText, cause: &str) -> Result<()> {
        let zone = self.zone.get().and_then(Weak::upgrade).ok_or(Error::Stale)?;
        let paths = self.paths(&ServedZone::new(zone), &[], &BTreeSet::from([text.ino]));
        let name = format!("{}.old", paths.copy_name(1, text.ino));
        let list = format!("In zone {}, {cause}.\n\nThe earlier text of {}", self.name, paths.of(text.ino));
        let path = self.dir.write_text(self.id, "", list, &name, text, &*self.content())?;
        tracing::warn!("zone {}: {cause}; see {}", self.name, path.display());
        Ok(())
    }

    fn keep_late_text(&self, name: &InodeName, text: &OldText) -> Result<()> {
        const CAUSE: &str = "a program saved a file without text that had arrived late from another member";
        let zone = self.zone.get().and_then(Weak::upgrade).ok_or(Error::Stale)?;
        let paths = self.paths(&ServedZone::new(zone), &[], &BTreeSet::from([name.parent]));
        let file = paths.of_entry(name.parent, &name.name);
        let list = format!("In zone {}, {CAUSE}.\n\nThe earlier text of {file}", self.name);
        let copy = format!("{}.old", harmless_name(1, &name.name));
        let path = self.dir.write_text(self.id, LATE, list, &copy, text, &*self.content())?;
        tracing::info!("zone {}: {CAUSE}; see {}", self.name, path.display());
        self.dir.expire_late_texts();
        Ok(())
    }

    fn expire_late_texts(&self) {
        self.dir.expire_late_texts();
    }
}

impl ZoneRejections {
    fn paths(&self, zone: &dyn Zone, commands: &[Command], inodes: &BTreeSet<Ino>) -> Paths {
        // A file that another member has replaced has no name any more, and one that was rejected never had one.
        let mut former: HashMap<Ino, Link> = HashMap::new();
        for (_, named) in self.feed.removed_names(0) {
            former.extend(named.inode.map(|ino| (ino, (named.parent, named.name))));
        }
        let mut created: HashMap<Link, Ino> = HashMap::new();
        for command in commands.iter().map(Command::unfenced) {
            match command {
                Command::Create { parent, name, ino, .. } => {
                    created.insert((*parent, Bytes::copy_from_slice(name)), *ino);
                }
                Command::Rename { parent, name, new_parent, new_name, .. } => {
                    if let Some(ino) = created.remove(&(*parent, Bytes::copy_from_slice(name))) {
                        created.insert((*new_parent, Bytes::copy_from_slice(new_name)), ino);
                    }
                }
                _ => {}
            }
        }
        if !created.is_empty() {
            *self.last_created.lock() = created.into_iter().map(|(link, ino)| (ino, link)).collect();
        }
        former.extend(self.last_created.lock().clone());
        Paths(paths_of(zone, inodes, &former).unwrap_or_else(|error| {
            tracing::warn!("zone {}: cannot find the paths of rejected changes: {error}", self.name);
            HashMap::new()
        }))
    }
}

/// Paths from the zone's root.
#[derive(Default)]
struct Paths(HashMap<Ino, Vec<u8>>);

impl Paths {
    fn of(&self, ino: Ino) -> String {
        match self.0.get(&ino) {
            Some(path) if path.is_empty() => ".".to_owned(),
            Some(path) => Printable(path).to_string(),
            None => format!("(inode {ino})"),
        }
    }

    fn of_entry(&self, parent: Ino, name: &[u8]) -> String {
        match parent {
            Ino::ROOT => Printable(name).to_string(),
            _ => format!("{}/{}", self.of(parent), Printable(name)),
        }
    }

    /// The name of a file's copy.
    fn copy_name(&self, number: usize, ino: Ino) -> String {
        let path = self.0.get(&ino).map_or(&[][..], Vec::as_slice);
        harmless_name(number, path.rsplit(|byte| *byte == b'/').next().unwrap_or_default())
    }
}

/// Another member chooses a file's name, so its copy takes over only harmless characters.
fn harmless_name(number: usize, original: &[u8]) -> String {
    let mut name = format!("{number}-");
    for character in String::from_utf8_lossy(original).chars() {
        if name.len() < MAX_NAME_BYTES {
            name.push(if character.is_alphanumeric() || ".-".contains(character) { character } else { '_' });
        }
    }
    name
}

/// A line of the list. `None` for a command that changes nothing that a user would miss.
fn describe(command: &Command, paths: &Paths) -> Option<String> {
    let bytes: u64 = command.pieces().map(|piece| piece.len).sum();
    Some(match command {
        Command::Create { parent, name, .. } => format!("create {}", paths.of_entry(*parent, name)),
        Command::Link { ino, parent, name, .. } => {
            format!("link {} to {}", paths.of_entry(*parent, name), paths.of(*ino))
        }
        Command::Unlink { parent, name, .. } | Command::RemoveDir { parent, name, .. } => {
            format!("remove {}", paths.of_entry(*parent, name))
        }
        Command::Rename { parent, name, new_parent, new_name, .. } => {
            format!("rename {} to {}", paths.of_entry(*parent, name), paths.of_entry(*new_parent, new_name))
        }
        Command::Write { ino, .. } | Command::WriteMany { ino, .. } => {
            format!("write {bytes} bytes to {}", paths.of(*ino))
        }
        Command::Append { ino, .. } => format!("append {bytes} bytes to {}", paths.of(*ino)),
        Command::Clone { from, to, len, .. } => {
            format!("copy up to {len} bytes from {} to {}", paths.of(*from), paths.of(*to))
        }
        Command::Range { ino, offset, len, .. } => {
            format!("allocate or clear {len} bytes at offset {offset} of {}", paths.of(*ino))
        }
        Command::SetAttr { ino, change, .. } => match change.size {
            Some(size) => format!("set the size of {} to {size}", paths.of(*ino)),
            None => format!("change the attributes of {}", paths.of(*ino)),
        },
        Command::SetXattr { ino, name, value, .. } => {
            format!("set {} of {} to \"{}\"", Printable(name), paths.of(*ino), value.escape_ascii())
        }
        Command::RemoveXattr { ino, name, .. } => format!("remove {} from {}", Printable(name), paths.of(*ino)),
        Command::Place { ino, .. } => format!("change the placement of {}", paths.of(*ino)),
        _ => return None,
    })
}

fn add_edits(edits: &mut BTreeMap<Ino, Vec<Edit>>, command: &Command) {
    let mut add = |ino: &Ino, edit| edits.entry(*ino).or_default().push(edit);
    match command {
        Command::Write { ino, offset, pieces, .. } => {
            add(ino, Edit::Write { offset: Some(*offset), pieces: pieces.to_vec() });
        }
        Command::WriteMany { ino, writes, .. } => {
            for write in writes {
                add(ino, Edit::Write { offset: Some(write.offset), pieces: write.pieces.to_vec() });
            }
        }
        Command::Append { ino, pieces, .. } => add(ino, Edit::Write { offset: None, pieces: pieces.to_vec() }),
        Command::SetAttr { ino, change, .. } => change.size.into_iter().for_each(|size| add(ino, Edit::Resize(size))),
        _ => {}
    }
}

/// Durably writes the list of the rejection in `dir`.
fn write_list(dir: &Path, list: &str) -> io::Result<()> {
    let mut file = File::create(dir.join(LIST))?;
    file.write_all(list.as_bytes())?;
    file.sync_all()?;
    sync_directories(dir)
}

fn sync_directories(dir: &Path) -> io::Result<()> {
    dir.ancestors().take(3).try_for_each(|synced| File::open(synced)?.sync_all())
}

/// The time with which the name of a rejection begins. Such names sort by it.
fn time_in_name(sec: i64) -> String {
    let time = time::OffsetDateTime::from_unix_timestamp(sec).unwrap_or(time::OffsetDateTime::UNIX_EPOCH);
    let date = format!("{:04}{:02}{:02}", time.year(), u8::from(time.month()), time.day());
    format!("{date}T{:02}{:02}{:02}Z", time.hour(), time.minute(), time.second())
}

/// The space that the files of one rejection take. What cannot be read counts as nothing, so no copy expires because of it.
fn bytes_in(dir: &Path) -> u64 {
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    files.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.blocks() * 512).sum()
}

impl RejectedDir {
    pub(super) fn new(path: PathBuf, content: Arc<dyn ContentStore>, clock: Arc<dyn Clock>) -> RejectedDir {
        // Their texts are copied again.
        for entry in fs::read_dir(&path).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(INCOMPLETE) {
                let _ = fs::remove_dir_all(entry.path());
            }
        }
        RejectedDir { path, content, clock, writing: Mutex::new(()), has_failed: AtomicBool::new(false) }
    }

    /// Counts the rejections that the user has not deleted.
    pub(super) fn rejections(&self) -> Rejections {
        let mut counts = BTreeMap::new();
        let mut late_counts = BTreeMap::new();
        let names = state_file::list(&self.path);
        for name in names.iter().flatten() {
            let counts = if name.ends_with(LATE) { &mut late_counts } else { &mut counts };
            if let Some(zone) = name.split('-').nth(1) {
                *counts.entry(zone.to_owned()).or_default() += 1;
            }
        }
        let has_failed = self.has_failed.load(Ordering::Relaxed);
        Rejections { path: self.path.clone(), counts, late_counts, has_failed, read_error: names.err() }
    }

    /// Deletes the oldest copies of late text, until the rest are within their bounds. The newest may exceed the size.
    fn expire_late_texts(&self) {
        let _writing = self.writing.lock();
        // `status` reports a directory that cannot be listed.
        let Ok(mut names) = state_file::list(&self.path) else { return };
        names.retain(|name| name.ends_with(LATE));
        names.sort();
        let oldest = time_in_name(self.clock.now().sec - i64::from(LATE_TEXT_DAYS) * 24 * 3600);
        let mut bytes = 0;
        for (newer, name) in names.iter().rev().enumerate() {
            let dir = self.path.join(name);
            bytes += bytes_in(&dir);
            if newer >= MAX_LATE_COPIES || newer > 0 && bytes > MAX_LATE_BYTES || *name < oldest {
                match fs::remove_dir_all(&dir) {
                    Ok(()) => tracing::info!("the copy of late text in {} has expired", dir.display()),
                    Err(error) => tracing::warn!("cannot delete {}: {error}", dir.display()),
                }
            }
        }
    }

    /// Durably writes one rejection, and returns its directory.
    fn write(
        &self,
        zone: ZoneId,
        mut list: String,
        edits: &BTreeMap<Ino, Vec<Edit>>,
        paths: &Paths,
    ) -> Result<PathBuf> {
        let _writing = self.writing.lock();
        let failed = |error| Error::from_io(format_args!("write to {}", self.path.display()), &error);
        let dir = self.create_dir(zone, "").map_err(failed)?;
        let is_full = self.used_bytes() >= MAX_KEPT_BYTES;
        let written = edits.iter().filter(|(_, edits)| edits.iter().any(|edit| matches!(edit, Edit::Write { .. })));
        for (index, (ino, edits)) in written.enumerate() {
            let name = paths.copy_name(index + 1, *ino);
            let copied = if is_full { Err(Error::QuotaExceeded) } else { self.copy(&dir, name, edits) };
            let _ = match copied {
                Ok(summary) => write!(list, "\nWhat was written to {} is in {summary}.\n", paths.of(*ino)),
                Err(error) => write!(list, "\nWhat was written to {} could not be kept: {error}.\n", paths.of(*ino)),
            };
        }
        write_list(&dir, &list).map_err(failed)?;
        Ok(dir)
    }

    /// Durably writes a rejection with one text, called `name`, and returns its directory. It completes the last sentence
    /// of `list`.
    fn write_text(
        &self,
        zone: ZoneId,
        suffix: &str,
        list: String,
        name: &str,
        text: &OldText,
        content: &dyn ContentStore,
    ) -> Result<PathBuf> {
        let failed = |error| Error::from_io(format_args!("write to {}", self.path.display()), &error);
        let is_full = self.used_bytes() >= MAX_KEPT_BYTES;
        let obstacle = text.unavailable_reason().or(is_full.then_some("the rejected changes take too much space"));
        // Reading may wait for other members, and `status` must not count the directory meanwhile.
        let staged = self.path.join(format!("{INCOMPLETE}{:016x}", RandomState::new().hash_one(())));
        let write = || {
            DirBuilder::new().recursive(true).mode(0o700).create(&staged).map_err(failed)?;
            let mut list = list;
            if let Some(obstacle) = obstacle {
                let _ = writeln!(list, " could not be kept: {obstacle}.");
            } else {
                let file = File::create(staged.join(name)).map_err(failed)?;
                text.read(content, &mut |offset, bytes| {
                    // A large copy must leave the volume its reserve.
                    if text.needs_blobs() {
                        content.check_space((text.size - offset).min(MAX_KEPT_BYTES))?;
                    }
                    file.write_all_at(bytes, offset).map_err(failed)
                })?;
                file.set_len(text.size).and_then(|()| file.sync_all()).map_err(failed)?;
                let _ = writeln!(list, " is in {name}.");
            }
            write_list(&staged, &list).map_err(failed)?;
            let dir = self.create_dir(zone, suffix).map_err(failed)?;
            fs::rename(&staged, &dir).and_then(|()| sync_directories(&dir)).map_err(failed)?;
            Ok(dir)
        };
        write().inspect_err(|_| _ = fs::remove_dir_all(&staged))
    }

    fn create_dir(&self, zone: ZoneId, suffix: &str) -> io::Result<PathBuf> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.path)?;
        let stem = format!("{}-{zone}", time_in_name(self.clock.now().sec));
        let mut number = 1;
        loop {
            let dir = self.path.join(format!("{stem}-{number}{suffix}"));
            match fs::create_dir(&dir) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => number += 1,
                created => return created.map(|()| dir),
            }
        }
    }

    fn used_bytes(&self) -> u64 {
        fs::read_dir(&self.path).into_iter().flatten().flatten().map(|rejection| bytes_in(&rejection.path())).sum()
    }

    /// Writes the bytes of one file at their offsets. Returns the copy's name, and what it lacks.
    fn copy(&self, dir: &Path, name: String, edits: &[Edit]) -> Result<String> {
        let path = dir.join(&name);
        let failed = |error| Error::from_io(format_args!("write {}", path.display()), &error);
        let file = File::create(&path).map_err(failed)?;
        let mut known = Ranges::default();
        let mut len = 0;
        for edit in edits {
            match edit {
                Edit::Resize(size) => {
                    // Whatever lay beyond that size reads as zeros from now on.
                    known.add(*size, u64::MAX);
                    len = *size;
                    file.set_len(len).map_err(failed)?;
                }
                Edit::Write { offset, pieces } => {
                    let mut at = offset.unwrap_or(len);
                    for piece in pieces {
                        file.write_all_at(&self.read(piece)?, at).map_err(failed)?;
                        known.add(at, at + piece.len);
                        at += piece.len;
                    }
                    len = len.max(at);
                }
            }
        }
        file.sync_all().map_err(failed)?;
        let gaps: Vec<String> = known.missing(0, len).iter().map(|(start, end)| format!("{start}..{end}")).collect();
        if gaps.is_empty() {
            return Ok(name);
        }
        let partial = format!("{name}.partial");
        fs::rename(&path, dir.join(&partial)).map_err(failed)?;
        Ok(format!("{partial}, with zeros in place of the bytes that were not written: {}", gaps.join(", ")))
    }

    fn read(&self, piece: &BlobSlice) -> Result<Vec<u8>> {
        let mut bytes = vec![0; piece.len as usize];
        self.content.read(piece.blob, piece.blob_offset, &mut bytes)?;
        if crc32c::crc32c(&bytes) != piece.crc {
            return Err(Error::Corrupt(format!("blob {} does not match its checksum", piece.blob)));
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_copy_stays_inside_its_directory() {
        let names: [&[u8]; 4] = [b"docs/r\xc3\xa9sum\xc3\xa9.txt", b"a/..", b"two\nlines \xff", &[b'x'; 255]];
        let paths = Paths((1..).map(Ino).zip(names.map(<[u8]>::to_vec)).collect());
        assert_eq!(paths.copy_name(1, Ino(1)), "1-résumé.txt");
        assert_eq!(paths.copy_name(2, Ino(2)), "2-..");
        assert_eq!(paths.copy_name(3, Ino(3)), "3-two_lines__");
        assert_eq!(paths.copy_name(4, Ino(4)).len(), MAX_NAME_BYTES);
        assert_eq!(paths.copy_name(5, Ino(5)), "5-");
    }
}
