//! Changes to the namespace: create, mkdir, unlink, rmdir and rename.

use std::collections::{HashMap, HashSet};
use std::time::{Instant, SystemTime};

use nexus_drivers::object_store::{ObjectInfo, PAGE_KEYS, Properties};
use nexus_kernel::command::RenameMode;
use nexus_kernel::util::text::printable;
use nexus_kernel::{Error, Result};
use parking_lot::Mutex;

use crate::inodes::{Target, is_within};
use crate::key_locks::Purpose;
use crate::state::{State, parent_key, time_of};

/// The most objects in a directory that is renamed. Beyond that, EXDEV makes mv(1) copy it.
const MAX_RENAMED_OBJECTS: usize = 10_000;
/// The most directories without an object that are remembered.
const MAX_REMEMBERED_DIRS: usize = 10_000;
/// How often a rename copies objects again that other clients keep replacing.
const MAX_COPY_ROUNDS: usize = 5;
/// The number of concurrent copies or deletions when a directory is renamed.
const RENAME_CONCURRENCY: usize = 32;

impl State {
    /// Remembers a directory, so that it stays visible after its last object is gone.
    pub(crate) fn remember_dir(&self, key: &str) {
        let mut remembered_dirs = self.remembered_dirs.lock();
        if !key.is_empty() && remembered_dirs.len() < MAX_REMEMBERED_DIRS {
            remembered_dirs.insert(key.to_owned());
        }
    }

    fn remember_parent(&self, key: &str) {
        self.remember_dir(parent_key(key));
    }

    /// Creates a file as an empty object, with a conditional PUT that only one client can win. Does not check for a
    /// directory of that name. Returns the inode, with one reference.
    pub(crate) fn create_new(&self, parent: u64, name: &[u8]) -> Result<u64> {
        self.writable()?;
        let (_guard, [key]) = self.key_locks.lock(Purpose::Store, || Ok([self.child(parent, name)?]))?;
        if self.inodes.lock().local(&key).is_some() {
            return Err(Error::Exists);
        }
        let etag = self.request(|bucket| bucket.create(&key));
        self.client.cache.lock().changed(&key);
        let id = self.inodes.lock().enter(&key, Target::File(empty(&key, etag?)), Instant::now());
        if let Some(inode) = self.inodes.lock().get_mut(id) {
            inode.is_created = true;
        }
        Ok(id)
    }

    /// Creates a file that exists only on this node until its first upload, and opens it for writing. Returns the
    /// inode, with one reference, and the handle.
    pub(crate) fn create(&self, parent: u64, name: &[u8]) -> Result<(u64, u64)> {
        self.writable()?;
        self.key_locks.wait_for_name(&self.child(parent, name)?)?;
        let (key, requested) = (self.child(parent, name)?, Instant::now());
        if self.resolve(&key)?.is_some() {
            return Err(Error::Exists);
        }
        let (id, handle) = {
            let mut inodes = self.inodes.lock();
            // Another thread may have created the file during the request.
            let existing = inodes.id_of(&key).and_then(|id| inodes.get(id));
            if existing
                .is_some_and(|inode| inode.is_newer_than(requested) || inode.is_never_uploaded() && inode.writers > 0)
            {
                return Err(Error::Exists);
            }
            let id = inodes.enter(&key, Target::File(empty(&key, None)), requested);
            inodes.get_mut(id).ok_or(Error::Stale)?.is_created = true;
            (id, self.new_handle_in(&mut inodes, id, true)?)
        };
        if let Err(error) = self.truncate(id, 0) {
            self.release(id, handle);
            self.inodes.lock().forget(id, 1);
            return Err(error);
        }
        Ok((id, handle))
    }

    /// Creates a directory. Returns the inode, with one reference.
    pub(crate) fn mkdir(&self, parent: u64, name: &[u8]) -> Result<u64> {
        self.writable()?;
        let (_guard, [key]) = self.key_locks.lock(Purpose::Store, || Ok([self.child(parent, name)?]))?;
        if self.resolve(&key)?.is_some() {
            return Err(Error::Exists);
        }
        if !self.request(|bucket| bucket.make_marker(&key, &Properties::default()))? {
            // Without a marker object this is the only record of the directory, so the limit does not apply.
            self.remembered_dirs.lock().insert(key.clone());
        }
        self.client.cache.lock().changed(&key);
        self.remember_dir(&key);
        Ok(self.inodes.lock().enter(&key, Target::Dir, Instant::now()))
    }

    /// Deletes a file.
    pub(crate) fn unlink(&self, parent: u64, name: &[u8]) -> Result<()> {
        self.writable()?;
        let (_guard, [key]) = self.key_locks.lock(Purpose::Delete, || Ok([self.child(parent, name)?]))?;
        if self.resolve_cached(&key)?.ok_or(Error::NotFound)?.0 == Target::Dir {
            return Err(Error::IsDirectory);
        }
        let deleted = self.request(|bucket| bucket.delete(&key));
        self.client.cache.lock().changed(&key);
        deleted?;
        self.inodes.lock().unlink_key(&key);
        self.remember_parent(&key);
        self.update_records_within(&key)
    }

    /// Deletes an empty directory.
    pub(crate) fn rmdir(&self, parent: u64, name: &[u8]) -> Result<()> {
        self.writable()?;
        let key = self.child(parent, name)?;
        self.check_no_local_entries(&key)?;
        let (_guard, [key]) = self.key_locks.lock(Purpose::Delete, || Ok([self.child(parent, name)?]))?;
        match self.find(&key)? {
            None => return Err(Error::NotFound),
            Some(Target::File(_)) => return Err(Error::NotDirectory),
            Some(Target::Dir) => {}
        }
        self.check_empty(&key)?;
        self.request(|bucket| bucket.drop_marker(&key))?;
        self.client.cache.lock().changed(&key);
        self.remembered_dirs.lock().remove(&key);
        self.inodes.lock().unlink_key(&key);
        self.remember_parent(&key);
        Ok(())
    }

    fn check_empty(&self, key: &str) -> Result<()> {
        self.check_no_local_entries(key)?;
        if self.has_below(key, |object| object.key != key)? { Err(Error::NotEmpty) } else { Ok(()) }
    }

    /// Checks that a directory has no entries that exist only on this node. Does not wait for uploads.
    fn check_no_local_entries(&self, key: &str) -> Result<()> {
        let has_subdirs = self.remembered_dirs.lock().iter().any(|dir| dir != key && is_within(dir, key));
        if has_subdirs || !self.inodes.lock().local_below(key).is_empty() { Err(Error::NotEmpty) } else { Ok(()) }
    }

    /// Renames a file or directory by copying and deleting its objects.
    pub(crate) fn rename(
        &self,
        parent: u64,
        name: &[u8],
        new_parent: u64,
        new_name: &[u8],
        mode: RenameMode,
    ) -> Result<()> {
        self.writable()?;
        if mode == RenameMode::Exchange {
            return Err(Error::Invalid);
        }
        let keys = || Ok([self.child(parent, name)?, self.child(new_parent, new_name)?]);
        let (_guard, [from, to]) = self.key_locks.lock(Purpose::Rename, keys)?;
        let (itself, below) = {
            let inodes = self.inodes.lock();
            (inodes.id_of(&from), inodes.local_below(&from))
        };
        // A new file that is still being written has no object to move, and must not get a partial one.
        let is_unfinished = |id: &u64| {
            self.inode(*id).is_ok_and(|inode| inode.is_never_uploaded() && !inode.upload_failed)
                && self.is_being_written(*id)
        };
        let unfinished = itself.filter(is_unfinished);
        let below = below.into_iter().map(|(id, _)| id).filter(|id| !is_unfinished(id));
        below.chain(itself.filter(|_| unfinished.is_none())).try_for_each(|id| self.store(id))?;
        let source = match unfinished {
            Some(id) => self.inode(id)?.found,
            None => self.find(&from)?.ok_or(Error::NotFound)?,
        };
        let is_created = itself.is_some_and(|id| self.inode(id).is_ok_and(|inode| inode.is_created));
        let target = self.resolve(&to)?;
        if mode == RenameMode::NoReplace && target.is_some() {
            return Err(Error::Exists);
        }
        if from == to {
            return Ok(());
        }
        let renamed = match (source, target) {
            (Target::File(_), Some(Target::Dir)) => Err(Error::IsDirectory),
            (Target::Dir, Some(Target::File(_))) => Err(Error::NotDirectory),
            (Target::File(_), target) if unfinished.is_some() => {
                if let (Some(inode), Some(target)) =
                    (self.inodes.lock().get_mut(unfinished.unwrap_or_default()), target)
                {
                    inode.found = target;
                }
                self.renamed(&from, &to)
            }
            (Target::File(object), target) => {
                self.rename_file(&from, &to, object, is_created.then_some(target.is_some()))
            }
            (Target::Dir, target) => {
                if is_within(&to, &from) {
                    return Err(Error::Invalid);
                }
                if target.is_some() {
                    self.check_empty(&to)?;
                }
                self.rename_dir(&from, &to)
            }
        };
        self.client.cache.lock().clear();
        renamed
    }

    /// Copies a file that was created here. Editors and rsync save under a temporary name, so the result gets the
    /// properties that writing to `to` directly would have left.
    fn copy_created(&self, from: &str, to: &str, replaces: bool) -> Result<()> {
        let named = Properties::for_key(to);
        if !replaces && (named == Properties::default() || named == Properties::for_key(from)) {
            return self.copy(from, to);
        }
        let own = self.request(|bucket| bucket.properties(from))?;
        let target = match replaces.then(|| self.request(|bucket| bucket.properties(to))) {
            None | Some(Err(Error::NotFound | Error::AccessDenied)) => named,
            Some(target) => target?,
        };
        self.request(|bucket| bucket.copy_content(from, to, &own.saved_over(from, target)))?;
        self.after_copy();
        Ok(())
    }

    /// `created` is set for a file that was created here, and says whether it replaces another.
    fn rename_file(&self, from: &str, to: &str, mut object: ObjectInfo, created: Option<bool>) -> Result<()> {
        for _ in 0..MAX_COPY_ROUNDS {
            if !self.client.bucket.copies(object.size) {
                return Err(Error::CrossZone);
            }
            created.map_or_else(|| self.copy(from, to), |replaces| self.copy_created(from, to, replaces))?;
            match self.find(from)? {
                Some(Target::File(now)) if now != object => object = now,
                _ => {
                    self.renamed(from, to)?;
                    let deleted = self.request(|bucket| bucket.delete(from));
                    // After a failure Linux keeps the old name, so writes through it must still go there.
                    return deleted.or_else(|error| self.renamed(to, from).and(Err(error)));
                }
            }
        }
        Err(Error::Stale)
    }

    fn renamed(&self, from: &str, to: &str) -> Result<()> {
        self.inodes.lock().rename(from, to);
        self.client.cache.lock().clear();
        self.remember_parent(from);
        self.update_records_within(to)
    }

    fn copy(&self, from: &str, to: &str) -> Result<()> {
        self.request(|bucket| bucket.copy(from, to))?;
        self.after_copy();
        Ok(())
    }

    fn after_copy(&self) {
        #[cfg(test)]
        if let Some(hook) = self.after_copy_hook.lock().take() {
            hook(&self.client.bucket);
        }
    }

    /// Copies all objects, then deletes the originals, so an interrupted rename leaves duplicates but loses nothing.
    /// The source is listed again in between, because other clients may have written to it.
    fn rename_dir(&self, from: &str, to: &str) -> Result<()> {
        let renamed = |key: &str| format!("{to}{}", key.strip_prefix(from).unwrap_or_default());
        let (mut copied, markers) = (HashMap::new(), Mutex::new(HashSet::new()));
        let mut is_settled = false;
        for _ in 0..MAX_COPY_ROUNDS {
            let objects = self.objects_below(from)?;
            let changed: Vec<_> =
                objects.into_iter().filter(|object| copied.get(&object.key) != Some(object)).collect();
            is_settled = changed.is_empty();
            if is_settled {
                break;
            }
            for_each_concurrently(&changed, |object| match self.copy(&object.key, &renamed(&object.key)) {
                // A listing reports the marker of an empty directory as an empty object.
                Err(Error::NotFound) if object.size == 0 => {
                    markers.lock().insert(object.key.clone());
                    self.remember_dir(&renamed(&object.key));
                    self.request(|bucket| bucket.make_marker(&renamed(&object.key), &Properties::default())).map(drop)
                }
                copied => copied,
            })?;
            copied.extend(changed.into_iter().map(|object| (object.key.clone(), object)));
        }
        if !is_settled {
            return Err(Error::Stale);
        }
        self.request(|bucket| bucket.make_marker(to, &Properties::default()))?;
        self.renamed(from, to)?;
        {
            let mut remembered_dirs = self.remembered_dirs.lock();
            let below = format!("{from}/");
            let moved: Vec<String> = remembered_dirs.iter().filter(|key| key.starts_with(&below)).cloned().collect();
            let new: HashSet<String> = moved.iter().map(|key| renamed(key)).collect();
            remembered_dirs.retain(|key| *key != from && !key.starts_with(&below));
            remembered_dirs.extend(new);
        }
        self.remember_dir(to);
        let markers = markers.into_inner();
        let files: Vec<_> = copied.keys().filter(|key| !markers.contains(*key)).collect();
        for_each_concurrently(&files, |key| self.request(|bucket| bucket.delete(key)))?;
        for_each_concurrently(&Vec::from_iter(markers), |key| {
            self.request(|bucket| bucket.drop_marker(key)).map(drop)
        })?;
        self.request(|bucket| bucket.drop_marker(from)).map(drop)
    }

    fn objects_below(&self, key: &str) -> Result<Vec<ObjectInfo>> {
        let (below, mut token) = (format!("{key}/"), None);
        let mut objects = Vec::new();
        loop {
            let page = self.request(|bucket| bucket.page(&below, false, token.take(), PAGE_KEYS))?;
            if let Some(odd) = page.odd.first() {
                tracing::warn!(
                    "cannot rename {}: the key {odd:?} is not a valid path and would be left behind",
                    printable(key)
                );
                return Err(Error::NotPermitted);
            }
            let is_too_large = page.objects.iter().any(|object| !self.client.bucket.copies(object.size));
            objects.extend(page.objects.into_iter().filter(|object| object.key != *key));
            if is_too_large || objects.len() > MAX_RENAMED_OBJECTS {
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

/// Runs `work` on all items concurrently. Starts no further item after a failure.
fn for_each_concurrently<T: Sync>(items: &[T], work: impl Fn(&T) -> Result<()> + Sync) -> Result<()> {
    let left = Mutex::new(Ok(items.iter()));
    let next = || left.lock().as_mut().ok()?.next();
    let worker = || {
        if let Err(error) = std::iter::from_fn(next).try_for_each(&work) {
            *left.lock() = Err(error);
        }
    };
    std::thread::scope(|scope| {
        for _ in 1..RENAME_CONCURRENCY.min(items.len()) {
            // If the thread cannot start, the others do its share.
            let _ = std::thread::Builder::new().name("nexus-rename".into()).spawn_scoped(scope, worker);
        }
        worker();
    });
    left.into_inner().map(drop)
}
