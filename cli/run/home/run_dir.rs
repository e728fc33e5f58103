//! [`RunDir`]: the folder that is one run's home directory.
//!
//! 1. It starts empty, and the sandbox makes its mount points and copies in it. No link of another run can be in the way.
//! 2. Before the command starts, the kept files are hard-linked into the free places, and a manifest lists all entries.
//! 3. After the command has ended, whatever differs from the manifest is moved to the kept files, or removed from them.
//!
//! So no command ever has a directory that this code works in, and two runs never share one. For example, two runs start
//! with `~/notes`, and both replace it. The first to end finds the kept file that it started with, and replaces it. The
//! second finds another, which it moves to `displaced/` first.
//!
//! If a run is killed, the next one in its project does the third step.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File, Metadata};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use nexus_control::RawPath;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::layout::{Area, Layout, is_dotfile};
use super::store::{self, LOCK, Store};
use super::tree;

const MANIFEST: &str = "manifest.json";
/// Larger files count as different without being read.
const MAX_COMPARED_BYTES: u64 = 1 << 20;

/// All methods need the store's lock.
pub(crate) struct RunDir {
    store: Store,
    dir: PathBuf,
    /// Tells other processes that the run is open.
    lock: Mutex<Option<File>>,
}

/// What the user should hear about a run's home directory.
#[derive(Default)]
pub(crate) struct Saved {
    /// For each folder of the store, the paths of the sandbox whose new content it has.
    pub work: BTreeMap<PathBuf, BTreeSet<PathBuf>>,
    /// Like `work`, for the settings that later runs do not see.
    pub inactive: BTreeMap<PathBuf, BTreeSet<PathBuf>>,
    /// Like `work`, for the versions that this run has replaced without having seen them.
    pub displaced: BTreeMap<PathBuf, BTreeSet<PathBuf>>,
    /// The folder with the work of earlier runs that this one has deleted.
    pub removed: Option<PathBuf>,
}

#[derive(Serialize, Deserialize)]
struct Manifest {
    layout: Layout,
    entries: Vec<Entry>,
}

#[derive(Serialize, Deserialize)]
struct Entry {
    path: RawPath,
    is_dir: bool,
    version: Version,
    origin: Origin,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq)]
enum Origin {
    /// A mount point, a copy, a link of the user's, or a directory on the way to one.
    Sandbox,
    /// A hard link to a kept file, or a directory for such links.
    Linked(Area),
    /// A copy of this version of a kept file.
    Copied(Area, Version),
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq)]
struct Version {
    inode: u64,
    /// Tells apart two files that have had the same inode number.
    created_ns: u64,
    modified_ns: u64,
    size_bytes: u64,
}

impl Version {
    fn of(metadata: &Metadata) -> Version {
        Version {
            inode: metadata.ino(),
            created_ns: metadata.created().map_or(0, nanoseconds),
            modified_ns: metadata.modified().map_or(0, nanoseconds),
            size_bytes: metadata.len(),
        }
    }

    fn is_same_file(self, other: Version) -> bool {
        self.inode == other.inode && self.created_ns == other.created_ns
    }
}

fn nanoseconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as u64
}

impl Entry {
    fn new(path: &Path, metadata: &Metadata, origin: Origin) -> Entry {
        Entry { path: RawPath(path.to_owned()), is_dir: metadata.is_dir(), version: Version::of(metadata), origin }
    }

    /// Whether a kept file is still the one that the run was given.
    fn came_from(&self, kept: &Metadata) -> bool {
        match self.origin {
            Origin::Sandbox => false,
            Origin::Linked(_) => self.version.is_same_file(Version::of(kept)),
            Origin::Copied(_, source) => source == Version::of(kept),
        }
    }
}

impl RunDir {
    pub(crate) fn create(store: &Store) -> io::Result<RunDir> {
        let run = RunDir::claim(store, store.runs().join(nanoseconds(SystemTime::now()).to_string()))?;
        DirBuilder::new().mode(0o700).create(run.home())?;
        Ok(run)
    }

    /// The folders of the runs that were killed, oldest first.
    pub(crate) fn abandoned(store: &Store) -> io::Result<Vec<RunDir>> {
        let mut dirs = tree::children(&store.runs());
        dirs.retain(|dir| !store::is_locked(&dir.join(LOCK)));
        dirs.sort();
        dirs.into_iter().map(|dir| RunDir::claim(store, dir)).collect()
    }

    fn claim(store: &Store, dir: PathBuf) -> io::Result<RunDir> {
        Ok(RunDir { store: store.clone(), lock: Mutex::new(Some(store::lock(&dir.join(LOCK))?)), dir })
    }

    pub(crate) fn home(&self) -> PathBuf {
        self.dir.join("home")
    }

    /// The folder of this run in a part of the store.
    fn folder_in(&self, part: &str) -> PathBuf {
        self.store.dir.join(part).join(self.dir.file_name().unwrap_or_default())
    }

    /// Adds the kept files to what the sandbox has made. Returns how many entries there are.
    pub(crate) fn restore(&self, mut layout: Layout) -> io::Result<usize> {
        let home = self.home();
        let mut entries = Vec::new();
        // The directories that the command will see. An empty one of the sandbox's is a mount point.
        let mut open_dirs = BTreeSet::from([PathBuf::new()]);
        for (path, metadata) in tree::list(&home)? {
            open_dirs.extend(path.parent().map(Path::to_owned));
            if metadata.is_symlink()
                && is_dotfile(&path)
                && let Ok(target) = layout.home.0.join(&path).canonicalize()
                && let Ok(below) = target.strip_prefix(&layout.home.0)
            {
                layout.linked_dotfiles.0.push(RawPath(below.to_owned()));
            }
            entries.push(Entry::new(&path, &metadata, Origin::Sandbox));
        }
        for area in [Area::Files, Area::Dotfiles] {
            let top = self.store.dir.join(layout.folder(area));
            for (path, metadata) in tree::list(&top)? {
                if !path.parent().is_some_and(|dir| open_dirs.contains(dir)) || !may_restore(&layout, &path, &metadata)
                {
                    continue;
                }
                let target = home.join(&path);
                if target.symlink_metadata().is_ok() {
                    continue;
                }
                let origin = restore_entry(&top.join(&path), &metadata, &target, area)?;
                entries.push(Entry::new(&path, &target.symlink_metadata()?, origin));
                if metadata.is_dir() {
                    open_dirs.insert(path);
                }
            }
        }
        let count = entries.len();
        store::replace(&self.dir.join(MANIFEST), &serde_json::to_vec(&Manifest { layout, entries })?)?;
        Ok(count)
    }

    /// Keeps what the command has written, and removes the folder.
    pub(crate) fn save(&self) -> io::Result<Saved> {
        let path = self.dir.join(MANIFEST);
        let mut saved = Saved::default();
        // Without a manifest, the command has not started.
        if path.try_exists()? {
            let Manifest { layout, entries } = serde_json::from_slice(&fs::read(&path)?)?;
            let before = entries.iter().map(|entry| (entry.path.0.as_path(), entry)).collect();
            Saving { run: self, layout: &layout, before, saved: &mut saved }.save_all()?;
            // Otherwise a folder that is half removed would look like the command's deletions.
            fs::remove_file(&path)?;
        }
        // On NFS, a file that is deleted while it is open keeps a hidden name in its folder.
        self.lock.lock().take();
        tree::remove(&self.dir)?;
        Ok(saved)
    }

    /// Leaves a folder that cannot be saved to the user. Returns where its files are.
    pub(crate) fn set_aside(&self) -> PathBuf {
        let target = self.folder_in("unsaved");
        match store::create_parent(&target).and_then(|()| fs::rename(&self.dir, &target)) {
            Ok(()) => target.join("home"),
            Err(_) => self.home(),
        }
    }
}

/// The run that has left an entry may have had another layout.
fn may_restore(layout: &Layout, path: &Path, metadata: &Metadata) -> bool {
    if layout.hidden.contains(path) || !metadata.is_dir() && layout.leads_to_settings(path) {
        return false;
    }
    matches!(layout.area_of(path), Some(Area::Files | Area::Dotfiles))
        || metadata.is_dir() && layout.history.0.iter().any(|history| history.0.starts_with(path))
}

fn restore_entry(source: &Path, metadata: &Metadata, target: &Path, area: Area) -> io::Result<Origin> {
    if metadata.is_dir() {
        DirBuilder::new().mode(metadata.mode() | 0o700).create(target)?;
        return Ok(Origin::Linked(area));
    }
    // Two runs would corrupt a database that they share without its journal.
    let needs_copy = metadata.is_file() && metadata.nlink() > 1 && is_sqlite(source);
    if !needs_copy {
        match fs::hard_link(source, target) {
            Ok(()) => return Ok(Origin::Linked(area)),
            Err(error) if !metadata.is_file() => return Err(error),
            // Some file systems have no hard links.
            Err(_) => {}
        }
    }
    fs::copy(source, target)?;
    Ok(Origin::Copied(area, Version::of(metadata)))
}

fn is_sqlite(path: &Path) -> bool {
    let name = path.to_string_lossy();
    let mut header = [0; 16];
    ["-wal", "-shm", "-journal"].iter().any(|suffix| name.ends_with(suffix))
        || File::open(path).and_then(|file| file.read_exact_at(&mut header, 0)).is_ok()
            && header == *b"SQLite format 3\0"
}

/// The third step.
struct Saving<'a> {
    run: &'a RunDir,
    layout: &'a Layout,
    before: BTreeMap<&'a Path, &'a Entry>,
    saved: &'a mut Saved,
}

impl Saving<'_> {
    fn top(&self, area: Area) -> PathBuf {
        self.run.store.dir.join(self.layout.folder(area))
    }

    fn save_all(&mut self) -> io::Result<()> {
        let now = tree::list(&self.run.home())?;
        let inodes = now.values().map(Metadata::ino).collect();
        for (path, entry) in self.before.clone().into_iter().rev() {
            if now.get(path).is_none_or(|metadata| metadata.is_dir() != entry.is_dir) {
                self.remove_kept(entry, &inodes)?;
            }
        }
        for (path, metadata) in &now {
            let entry = self.before.get(path.as_path());
            let is_unchanged = entry.is_some_and(|entry| {
                if metadata.is_dir() { entry.is_dir } else { entry.version == Version::of(metadata) }
            });
            let has_content = metadata.is_dir() || metadata.is_file() || metadata.is_symlink();
            if is_unchanged || !has_content {
                continue;
            }
            let Some(mut area) = self.layout.area_of(path) else { continue };
            match entry.map(|entry| entry.origin) {
                Some(Origin::Sandbox) => area = Area::Inactive,
                Some(Origin::Linked(origin) | Origin::Copied(origin, _)) => area = origin,
                None => {}
            }
            if metadata.is_dir() {
                self.make_dirs(area, path)?;
            } else if self.keep_file(area, path, metadata)? {
                self.report(area, path);
            }
        }
        Ok(())
    }

    /// Removes what the command has removed, unless another run has changed it. `inodes` are the files that it still has.
    fn remove_kept(&mut self, entry: &Entry, inodes: &BTreeSet<u64>) -> io::Result<()> {
        let (Origin::Linked(area) | Origin::Copied(area, _)) = entry.origin else { return Ok(()) };
        let top = self.top(area);
        // Another run may have put a link in place of a directory.
        if !entry.path.0.ancestors().skip(1).all(|dir| tree::is_dir(&top.join(dir))) {
            return Ok(());
        }
        let path = top.join(&entry.path.0);
        match path.symlink_metadata() {
            Ok(kept) if kept.is_dir() && entry.is_dir && tree::children(&path).is_empty() => fs::remove_dir(&path),
            Ok(kept) if !kept.is_dir() && entry.came_from(&kept) => {
                if area != Area::Files || inodes.contains(&kept.ino()) {
                    return fs::remove_file(&path);
                }
                // This may be the only copy of some work, and undo does not cover it.
                let target = self.saved.removed.insert(self.run.folder_in("removed")).join(&entry.path.0);
                store::create_parent(&target)?;
                fs::rename(&path, target)
            }
            _ => Ok(()),
        }
    }

    /// Makes a path and its parents directories of an area, so that no link is on the way.
    fn make_dirs(&mut self, area: Area, path: &Path) -> io::Result<()> {
        let top = self.top(area);
        if !tree::is_dir(&top) {
            fs::create_dir_all(&top)?;
        }
        let mut dir = PathBuf::new();
        for name in path {
            dir.push(name);
            match top.join(&dir).symlink_metadata() {
                Ok(kept) if kept.is_dir() => continue,
                Ok(_) => self.displace(area, &dir)?,
                Err(_) => {}
            }
            let mode = self.run.home().join(&dir).symlink_metadata()?.mode();
            DirBuilder::new().mode(mode).create(top.join(&dir))?;
        }
        Ok(())
    }

    /// Returns whether the area has got new content.
    fn keep_file(&mut self, area: Area, path: &Path, metadata: &Metadata) -> io::Result<bool> {
        self.make_dirs(area, path.parent().unwrap_or(path))?;
        let source = self.run.home().join(path);
        let target = self.top(area).join(path);
        let mut is_new = true;
        if let Ok(kept) = target.symlink_metadata()
            && !self.before.get(path).is_some_and(|entry| entry.came_from(&kept))
        {
            let can_compare = |file: &Metadata| file.is_file() && file.len() <= MAX_COMPARED_BYTES;
            if can_compare(metadata) && can_compare(&kept) {
                is_new = !matches!((fs::read(&source), fs::read(&target)), (Ok(new), Ok(old)) if new == old);
            }
            // Every run rewrites its agent's logs and indexes, so only their last version stays.
            let is_routine = area == Area::Inactive && !kept.is_dir() && !self.layout.is_users_setting(path);
            if is_new && !is_routine {
                self.displace(area, path)?;
            }
        }
        fs::rename(source, target)?;
        Ok(is_new)
    }

    fn displace(&mut self, area: Area, path: &Path) -> io::Result<()> {
        let folder = self.run.folder_in("displaced").join(self.layout.folder(area));
        let target = folder.join(path);
        store::create_parent(&target)?;
        fs::rename(self.top(area).join(path), target)?;
        if area != Area::Inactive {
            self.saved.displaced.entry(folder).or_default().insert(self.layout.home.0.join(path));
        }
        Ok(())
    }

    fn report(&mut self, area: Area, path: &Path) {
        let is_of_sandbox = |path: &Path| self.before.get(path).is_some_and(|entry| entry.origin == Origin::Sandbox);
        let top = self.top(area);
        if area == Area::Inactive {
            if is_of_sandbox(path) || self.layout.is_users_setting(path) {
                self.saved.inactive.entry(top).or_default().insert(self.layout.home.0.join(path));
            }
        } else if area == Area::Files || self.layout.beside.contains(path) {
            let own = path.ancestors().take_while(|dir| dir.parent().is_some() && !is_of_sandbox(dir));
            let highest = self.layout.home.0.join(own.last().unwrap_or(path));
            self.saved.work.entry(top).or_default().insert(highest);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::home::layout::Subtrees;

    fn start(temp: &tempfile::TempDir) -> RunDir {
        let run = RunDir::create(&Store { dir: temp.path().to_owned(), cache_dir: PathBuf::new() }).unwrap();
        let inactive = Subtrees(vec![RawPath(".config/git".into())]);
        run.restore(Layout { inactive, ..Layout::default() }).unwrap();
        run
    }

    /// Replaces a file, as an editor does.
    fn put(run: &RunDir, path: &str, text: &str) {
        store::replace(&run.home().join(path), text.as_bytes()).unwrap();
    }

    fn store_with(paths: &[&str], text: &str) -> tempfile::TempDir {
        let temp = tempfile::tempdir().unwrap();
        let run = start(&temp);
        for path in paths {
            put(&run, path, text);
        }
        run.save().unwrap();
        temp
    }

    #[test]
    fn two_runs_at_once_lose_no_version() {
        let temp = store_with(&["both", "edited", "removed"], "old");
        let [first, second] = [start(&temp), start(&temp)];
        put(&first, "both", "first");
        put(&first, "edited", "first");
        fs::remove_file(first.home().join("removed")).unwrap();
        let saved = first.save().unwrap();
        assert!(saved.displaced.is_empty() && saved.removed.unwrap().join("removed").exists());
        put(&second, "both", "second");
        fs::remove_file(second.home().join("edited")).unwrap();
        let displaced = second.save().unwrap().displaced.into_keys().next().unwrap();
        assert_eq!(fs::read(displaced.join("both")).unwrap(), b"first");
        let home = start(&temp).home();
        assert_eq!(fs::read(home.join("both")).unwrap(), b"second");
        assert_eq!(fs::read(home.join("edited")).unwrap(), b"first");
        assert!(!home.join("removed").exists());
    }

    #[test]
    fn the_links_of_another_run_are_not_followed() {
        let temp = store_with(&["dir/inner/file"], "old");
        let outside = temp.path().join("outside");
        fs::create_dir_all(outside.join("inner")).unwrap();
        let [first, second] = [start(&temp), start(&temp)];
        fs::remove_dir_all(first.home().join("dir")).unwrap();
        for name in ["dir", ".config"] {
            symlink(&outside, first.home().join(name)).unwrap();
        }
        first.save().unwrap();
        fs::remove_dir_all(second.home().join("dir/inner")).unwrap();
        put(&second, "dir/new", "new");
        second.save().unwrap();
        assert_eq!(tree::children(&outside), [outside.join("inner")]);
        assert!(!start(&temp).home().join(".config").exists());
    }

    #[test]
    fn two_runs_share_no_database() {
        let temp = store_with(&[".db"], "SQLite format 3\0");
        let inodes = [start(&temp), start(&temp)].map(|run| run.home().join(".db").metadata().unwrap().ino());
        assert_ne!(inodes[0], inodes[1]);
    }
}
