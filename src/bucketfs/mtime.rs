//! Modification times in object metadata, for `--keep-mtime`. Listings do not include metadata, so each object's time
//! costs one request.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nexus::cloud::Properties;
use nexus_fuse_transport::{SetTime, Time};
use nexus_kernel::{Error, Result};

use super::attached::{Attached, time_of};
use super::tree::{Found, ROOT};
use super::turns::Work;

impl Attached {
    /// Reads a node's time from the bucket, unless it is known for this version of the object.
    pub(super) fn load_mtime(&self, id: u64) -> Result<()> {
        if !self.keeps_mtime || id == ROOT {
            return Ok(());
        }
        let node = self.node(id)?;
        if node.gone || node.is_own() || node.mtime_of.as_ref() == Some(&node.found) {
            return Ok(());
        }
        let read = self.ask(|bucket| match node.found {
            Found::Dir => bucket.marker_properties(&node.key).map(|marker| marker.mtime),
            Found::File(_) => bucket.mtime(&node.key),
        });
        let mtime = if matches!(read, Err(Error::NotFound | Error::AccessDenied)) { None } else { read? };
        if let Some(now) = self.tree.lock().get_mut(id).filter(|now| now.mtime == node.mtime) {
            (now.mtime, now.mtime_of) = (mtime.map(|(sec, nsec)| Time { sec, nsec }), Some(node.found));
        }
        Ok(())
    }

    /// Sets a node's time. A file with changes takes it along in its next upload.
    pub(super) fn set_mtime(&self, id: u64, time: SetTime) -> Result<()> {
        let time = if let SetTime::At(time) = time { time } else { time_of(SystemTime::now()) };
        let since = Duration::from_secs(time.sec.unsigned_abs());
        let whole = if time.sec < 0 { UNIX_EPOCH.checked_sub(since) } else { UNIX_EPOCH.checked_add(since) };
        let modified = whole.and_then(|whole| whole.checked_add(Duration::from_nanos(time.nsec.into())));
        let modified = modified.ok_or(Error::Invalid)?;
        let (_turn, [key]) = self.turns.take(Work::Store, || Ok([self.node(id)?.key]))?;
        let node = self.node(id)?;
        if id != ROOT && !node.gone && !self.is_dirty(id) {
            let timed = |mut properties: Properties| {
                properties.mtime = Some((time.sec, time.nsec));
                properties
            };
            self.ask(|bucket| match &node.found {
                Found::Dir => match bucket.marker_properties(&key) {
                    Err(Error::NotFound) => bucket.make_marker_with(&key, &timed(Properties::default())).map(drop),
                    marker => bucket.make_marker_with(&key, &timed(marker?)).map(drop),
                },
                Found::File(object) if !bucket.copies(object.size) => Err(Error::NotSupported),
                Found::File(_) => bucket.copy_with(&key, &key, &timed(bucket.properties(&key)?)),
            })?;
            self.line.known.lock().changed(&key);
        }
        if let Some(staged) = &node.staged {
            staged.lock().modified = modified;
        }
        if let Some(now) = self.tree.lock().get_mut(id) {
            (now.mtime, now.mtime_of, now.seen) = (Some(time), Some(node.found), None);
        }
        Ok(())
    }
}
