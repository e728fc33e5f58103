//! Changes of names: making, deleting, renaming.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use nexus::cloud::{ObjectInfo, PAGE_KEYS, Properties};
use nexus_kernel::text::printable;
use nexus_kernel::{Error, Result};
use parking_lot::Mutex;

use super::attached::{Attached, time_of};
use super::listing::{Listing, Row};
use super::tree::{Found, is_within};
use super::turns::Work;

/// Objects that a directory may have to be renamed here; beyond, mv(1) copies by itself.
const MOST_RENAMED: usize = 10_000;
/// Directories without an object that are kept in mind.
const MOST_HELD: usize = 10_000;
/// How often a rename copies anew what others store meanwhile.
const MOST_COPIES: usize = 5;
/// Objects of a directory that are copied or deleted at a time.
const AT_ONCE: usize = 32;
/// `RENAME_NOREPLACE`.
const NOREPLACE: u32 = 1;

impl Attached {
    /// Keeps a directory in mind that may have no object any more.
    pub(super) fn hold(&self, key: &str) {
        let mut held = self.held.lock();
        if !key.is_empty() && held.len() < MOST_HELD {
            held.insert(key.to_owned());
        }
    }

    fn hold_parent(&self, key: &str) {
        self.hold(key.rsplit_once('/').map_or("", |(parent, _)| parent));
    }

    /// OPENDIR; answers the handle.
    pub fn opendir(&self, id: u64) -> Result<u64> {
        let key = self.key_of(id)?;
        let below = |other: &str| {
            let name = if key.is_empty() { other } else { other.strip_prefix(&key)?.strip_prefix('/')? };
            (!name.is_empty() && !name.contains('/')).then(|| name.to_owned())
        };
        let mut local: Vec<Row> = Vec::new();
        let held: Vec<String> = self.held.lock().iter().filter_map(|key| below(key)).collect();
        local.extend(held.into_iter().map(|name| Row { name, found: Found::Dir }));
        {
            let tree = self.tree.lock();
            for (id, key) in tree.own_below(&key) {
                if let (Some(name), Some(node)) = (below(&key), tree.get(id)) {
                    local.push(Row { name, found: node.found.clone() });
                }
            }
        }
        let handle = self.number();
        self.listings.lock().insert(handle, Arc::new(Mutex::new(Listing::new(key, local))));
        Ok(handle)
    }

    /// MKNOD, and CREATE with O_EXCL, for which the kernel has just looked the name up. Answers the node, which counts
    /// a look-up.
    pub fn create_new(&self, parent: u64, name: &[u8]) -> Result<u64> {
        self.writable()?;
        let (_turn, [key]) = self.turns.take(Work::Store, || Ok([self.child(parent, name)?]))?;
        if self.tree.lock().own(&key).is_some() {
            return Err(Error::Exists);
        }
        let etag = self.ask(|bucket| bucket.create(&key));
        self.line.known.lock().changed(&key);
        let id = self.tree.lock().enter(&key, Found::File(empty(&key, etag?)), Instant::now());
        self.mark_created(id);
        Ok(id)
    }

    fn mark_created(&self, id: u64) {
        if let Some(node) = self.tree.lock().get_mut(id) {
            node.is_created = true;
        }
    }

    /// Any other CREATE; answers node and handle. The kernel takes the file for new, and `cuts` nothing itself of one
    /// that was stored elsewhere just now.
    pub fn create(&self, parent: u64, name: &[u8], cuts: bool) -> Result<(u64, u64)> {
        self.writable()?;
        self.turns.wait_for_name(&self.child(parent, name)?)?;
        let (key, asked) = (self.child(parent, name)?, Instant::now());
        let found = self.look(&key)?;
        if found == Some(Found::Dir) {
            return Err(Error::IsDirectory);
        }
        let is_new = found.is_none();
        let is_emptied = cuts || is_new;
        let id = self.tree.lock().enter(&key, found.unwrap_or_else(|| Found::File(empty(&key, None))), asked);
        if is_new {
            self.mark_created(id);
        }
        let handle = self.enter_open(id, true)?;
        if is_emptied && let Err(error) = self.cut(id, 0) {
            self.release(id, handle);
            self.tree.lock().forget(id, 1);
            return Err(error);
        }
        Ok((id, handle))
    }

    /// MKDIR.
    pub fn mkdir(&self, parent: u64, name: &[u8]) -> Result<u64> {
        self.writable()?;
        let (_turn, [key]) = self.turns.take(Work::Store, || Ok([self.child(parent, name)?]))?;
        if self.look(&key)?.is_some() {
            return Err(Error::Exists);
        }
        if !self.ask(|bucket| bucket.make_marker(&key))? {
            // Nothing else tells of it, however many are held.
            self.held.lock().insert(key.clone());
        }
        self.line.known.lock().changed(&key);
        self.hold(&key);
        Ok(self.tree.lock().enter(&key, Found::Dir, Instant::now()))
    }

    /// UNLINK.
    pub fn unlink(&self, parent: u64, name: &[u8]) -> Result<()> {
        self.writable()?;
        let (_turn, [key]) = self.turns.take(Work::Delete, || Ok([self.child(parent, name)?]))?;
        if self.seen(&key)?.ok_or(Error::NotFound)?.0 == Found::Dir {
            return Err(Error::IsDirectory);
        }
        let deleted = self.ask(|bucket| bucket.delete(&key));
        self.line.known.lock().changed(&key);
        deleted?;
        self.tree.lock().take_name(&key);
        self.hold_parent(&key);
        self.review_within(&key)
    }

    /// RMDIR.
    pub fn rmdir(&self, parent: u64, name: &[u8]) -> Result<()> {
        self.writable()?;
        let key = self.child(parent, name)?;
        self.check_unused(&key)?;
        let (_turn, [key]) = self.turns.take(Work::Delete, || Ok([self.child(parent, name)?]))?;
        match self.find(&key)? {
            None => return Err(Error::NotFound),
            Some(Found::File(_)) => return Err(Error::NotDirectory),
            Some(Found::Dir) => {}
        }
        self.check_empty(&key)?;
        self.ask(|bucket| bucket.drop_marker(&key))?;
        self.line.known.lock().changed(&key);
        self.held.lock().remove(&key);
        self.tree.lock().take_name(&key);
        self.hold_parent(&key);
        Ok(())
    }

    fn check_empty(&self, key: &str) -> Result<()> {
        self.check_unused(key)?;
        if self.has_below(key, |object| object.key != key)? { Err(Error::NotEmpty) } else { Ok(()) }
    }

    /// The same as far as this mount knows, which waits for no upload.
    fn check_unused(&self, key: &str) -> Result<()> {
        let is_held = self.held.lock().iter().any(|held| held != key && is_within(held, key));
        if is_held || !self.tree.lock().own_below(key).is_empty() { Err(Error::NotEmpty) } else { Ok(()) }
    }

    /// RENAME and RENAME2.
    pub fn rename(&self, parent: u64, name: &[u8], new_parent: u64, new_name: &[u8], flags: u32) -> Result<()> {
        self.writable()?;
        if flags & !NOREPLACE != 0 {
            return Err(Error::Invalid);
        }
        let keys = || Ok([self.child(parent, name)?, self.child(new_parent, new_name)?]);
        let (_turn, [from, to]) = self.turns.take(Work::Rename, keys)?;
        let (itself, below) = {
            let tree = self.tree.lock();
            (tree.id_of(&from), tree.own_below(&from))
        };
        // A new file that is still being written has no object to move, and must not get a partial one.
        let is_unfinished = |id: &u64| {
            self.node(*id).is_ok_and(|node| node.is_unstored() && !node.is_late) && self.is_being_written(*id)
        };
        let unfinished = itself.filter(is_unfinished);
        let below = below.into_iter().map(|(id, _)| id).filter(|id| !is_unfinished(id));
        below.chain(itself.filter(|_| unfinished.is_none())).try_for_each(|id| self.store(id))?;
        let source = match unfinished {
            Some(id) => self.node(id)?.found,
            None => self.find(&from)?.ok_or(Error::NotFound)?,
        };
        let is_created = itself.is_some_and(|id| self.node(id).is_ok_and(|node| node.is_created));
        let target = self.look(&to)?;
        if flags & NOREPLACE != 0 && target.is_some() {
            return Err(Error::Exists);
        }
        if from == to {
            return Ok(());
        }
        let renamed = match (source, target) {
            (Found::File(_), Some(Found::Dir)) => Err(Error::IsDirectory),
            (Found::Dir, Some(Found::File(_))) => Err(Error::NotDirectory),
            (Found::File(_), target) if unfinished.is_some() => {
                if let (Some(node), Some(target)) = (self.tree.lock().get_mut(unfinished.unwrap_or_default()), target) {
                    node.found = target;
                }
                self.renamed(&from, &to)
            }
            (Found::File(object), target) => {
                self.rename_file(&from, &to, object, is_created.then_some(target.is_some()))
            }
            (Found::Dir, target) => {
                if is_within(&to, &from) {
                    return Err(Error::Invalid);
                }
                if target.is_some() {
                    self.check_empty(&to)?;
                }
                self.rename_dir(&from, &to)
            }
        };
        self.line.known.lock().clear();
        renamed
    }

    /// Copies a file that was created here. Editors and rsync save under a temporary name, so the result gets the
    /// properties that writing to `to` directly would have left.
    fn copy_created(&self, from: &str, to: &str, replaces: bool) -> Result<()> {
        let named = Properties::for_key(to);
        if !replaces && (named == Properties::default() || named == Properties::for_key(from)) {
            return self.copy(from, to);
        }
        let own = self.ask(|bucket| bucket.properties(from))?;
        let target = match replaces.then(|| self.ask(|bucket| bucket.properties(to))) {
            None | Some(Err(Error::NotFound | Error::AccessDenied)) => named,
            Some(target) => target?,
        };
        self.ask(|bucket| bucket.copy_with(from, to, &own.saved_over(from, target)))?;
        self.after_copy();
        Ok(())
    }

    /// `created` is set for a file that was created here, and says whether it replaces another.
    fn rename_file(&self, from: &str, to: &str, mut object: ObjectInfo, created: Option<bool>) -> Result<()> {
        for _ in 0..MOST_COPIES {
            if !self.line.bucket.copies(object.size) {
                return Err(Error::CrossZone);
            }
            created.map_or_else(|| self.copy(from, to), |replaces| self.copy_created(from, to, replaces))?;
            match self.find(from)? {
                Some(Found::File(now)) if now != object => object = now,
                _ => {
                    self.renamed(from, to)?;
                    let deleted = self.ask(|bucket| bucket.delete(from));
                    // After a failure the kernel keeps the old name, so writes through it must still go there.
                    return deleted.or_else(|error| self.renamed(to, from).and(Err(error)));
                }
            }
        }
        Err(Error::Stale)
    }

    fn renamed(&self, from: &str, to: &str) -> Result<()> {
        self.tree.lock().rename(from, to);
        self.line.known.lock().clear();
        self.hold_parent(from);
        self.review_within(to)
    }

    fn copy(&self, from: &str, to: &str) -> Result<()> {
        self.ask(|bucket| bucket.copy(from, to))?;
        self.after_copy();
        Ok(())
    }

    fn after_copy(&self) {
        #[cfg(test)]
        if let Some(meanwhile) = self.meanwhile.lock().take() {
            meanwhile(&self.line.bucket);
        }
    }

    /// Copies all, then deletes all: what breaks off leaves some of it under both names, and
    /// nothing under none. It is looked at once more in between, as others may have stored some anew.
    fn rename_dir(&self, from: &str, to: &str) -> Result<()> {
        let renamed = |key: &str| format!("{to}{}", key.strip_prefix(from).unwrap_or_default());
        let (mut copied, markers) = (HashMap::new(), Mutex::new(HashSet::new()));
        let mut is_settled = false;
        for _ in 0..MOST_COPIES {
            let objects = self.objects_below(from)?;
            let changed: Vec<_> =
                objects.into_iter().filter(|object| copied.get(&object.key) != Some(object)).collect();
            is_settled = changed.is_empty();
            if is_settled {
                break;
            }
            side_by_side(&changed, |object| match self.copy(&object.key, &renamed(&object.key)) {
                // Listings tell of the marker of an empty directory as of an empty object.
                Err(Error::NotFound) if object.size == 0 => {
                    markers.lock().insert(object.key.clone());
                    self.hold(&renamed(&object.key));
                    self.ask(|bucket| bucket.make_marker(&renamed(&object.key))).map(drop)
                }
                copied => copied,
            })?;
            copied.extend(changed.into_iter().map(|object| (object.key.clone(), object)));
        }
        if !is_settled {
            return Err(Error::Stale);
        }
        self.ask(|bucket| bucket.make_marker(to))?;
        self.renamed(from, to)?;
        {
            let mut held = self.held.lock();
            let below = format!("{from}/");
            let moved: Vec<String> = held.iter().filter(|key| key.starts_with(&below)).cloned().collect();
            let new: HashSet<String> = moved.iter().map(|key| renamed(key)).collect();
            held.retain(|key| *key != from && !key.starts_with(&below));
            held.extend(new);
        }
        self.hold(to);
        let markers = markers.into_inner();
        let files: Vec<_> = copied.keys().filter(|key| !markers.contains(*key)).collect();
        side_by_side(&files, |key| self.ask(|bucket| bucket.delete(key)))?;
        side_by_side(&Vec::from_iter(markers), |key| self.ask(|bucket| bucket.drop_marker(key)).map(drop))?;
        self.ask(|bucket| bucket.drop_marker(from)).map(drop)
    }

    fn objects_below(&self, key: &str) -> Result<Vec<ObjectInfo>> {
        let (below, mut token) = (format!("{key}/"), None);
        let mut objects = Vec::new();
        loop {
            let page = self.ask(|bucket| bucket.page(&below, false, token.take(), PAGE_KEYS))?;
            if let Some(odd) = page.odd.first() {
                tracing::warn!("{} is not renamed: the object {odd:?} would stay behind", printable(key));
                return Err(Error::NotPermitted);
            }
            let is_too_large = page.objects.iter().any(|object| !self.line.bucket.copies(object.size));
            objects.extend(page.objects.into_iter().filter(|object| object.key != *key));
            if is_too_large || objects.len() > MOST_RENAMED {
                return Err(Error::CrossZone);
            }
            token = page.next;
            if token.is_none() {
                return Ok(objects);
            }
        }
    }
}

fn empty(key: &str, etag: Option<String>) -> ObjectInfo {
    let now = time_of(SystemTime::now());
    ObjectInfo { key: key.to_owned(), size: 0, modified: (now.sec, now.nsec), etag }
}

/// Does `work` for all items, several at a time; begins no more once one has failed.
fn side_by_side<T: Sync>(items: &[T], work: impl Fn(&T) -> Result<()> + Sync) -> Result<()> {
    let left = Mutex::new(Ok(items.iter()));
    let next = || left.lock().as_mut().ok()?.next();
    let take_part = || {
        if let Err(error) = std::iter::from_fn(next).try_for_each(&work) {
            *left.lock() = Err(error);
        }
    };
    std::thread::scope(|scope| {
        for _ in 1..AT_ONCE.min(items.len()) {
            // With fewer threads it only takes longer.
            let _ = std::thread::Builder::new().name("nexus-rename".into()).spawn_scoped(scope, take_part);
        }
        take_part();
    });
    left.into_inner().map(drop)
}
