//! Modification times in object metadata, for `--keep-mtime`. Listings do not include metadata, so each object's time
//! costs one request.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nexus_drivers::object_store::Properties;
use nexus_kernel::ports::clock::Timestamp;
use nexus_kernel::vfs::SetTime;
use nexus_kernel::{Error, Result};

use crate::inodes::{ROOT, Target};
use crate::key_locks::Purpose;
use crate::state::{State, time_of};

impl State {
    /// Reads an inode's time from the bucket, unless it is known for this version of the object.
    pub(crate) fn load_mtime(&self, id: u64) -> Result<()> {
        if !self.config.keep_mtime || id == ROOT {
            return Ok(());
        }
        let inode = self.inode(id)?;
        if inode.is_unlinked || inode.is_local() || inode.mtime_of.as_ref() == Some(&inode.found) {
            return Ok(());
        }
        let read = self.request(|bucket| match inode.found {
            Target::Dir => bucket.marker_properties(&inode.key).map(|marker| marker.mtime),
            Target::File(_) => bucket.mtime(&inode.key),
        });
        let mtime = if matches!(read, Err(Error::NotFound | Error::AccessDenied)) { None } else { read? };
        if let Some(now) = self.inodes.lock().get_mut(id).filter(|now| now.mtime == inode.mtime) {
            (now.mtime, now.mtime_of) = (mtime.map(|(sec, nsec)| Timestamp { sec, nsec }), Some(inode.found));
        }
        Ok(())
    }

    /// Sets an inode's time. For a file with changes, the next upload stores it.
    pub(crate) fn set_mtime(&self, id: u64, time: SetTime) -> Result<()> {
        let time = if let SetTime::At(time) = time { time } else { time_of(SystemTime::now()) };
        let since = Duration::from_secs(time.sec.unsigned_abs());
        let whole = if time.sec < 0 { UNIX_EPOCH.checked_sub(since) } else { UNIX_EPOCH.checked_add(since) };
        let modified = whole.and_then(|whole| whole.checked_add(Duration::from_nanos(time.nsec.into())));
        let modified = modified.ok_or(Error::Invalid)?;
        let (_guard, [key]) = self.key_locks.lock(Purpose::Store, || Ok([self.inode(id)?.key]))?;
        let inode = self.inode(id)?;
        if id != ROOT && !inode.is_unlinked && !self.is_dirty(id) {
            let timed = |mut properties: Properties| {
                properties.mtime = Some((time.sec, time.nsec));
                properties
            };
            self.request(|bucket| match &inode.found {
                Target::Dir => match bucket.marker_properties(&key) {
                    Err(Error::NotFound) => bucket.make_marker(&key, &timed(Properties::default())).map(drop),
                    marker => bucket.make_marker(&key, &timed(marker?)).map(drop),
                },
                Target::File(object) if !bucket.copies(object.size) => Err(Error::NotSupported),
                Target::File(_) => bucket.copy_content(&key, &key, &timed(bucket.properties(&key)?)),
            })?;
            self.client.cache.lock().changed(&key);
        }
        if let Some(staged) = &inode.staged {
            staged.lock().modified = modified;
        }
        if let Some(now) = self.inodes.lock().get_mut(id) {
            (now.mtime, now.mtime_of, now.seen) = (Some(time), Some(inode.found), None);
        }
        Ok(())
    }
}
