//! The ballast: a small object whose space lets a full store be freed.
//!
//! Nothing may be deleted before the claim has been written, and a backup that expires the earlier ones. Both are uploads,
//! so they take the ballast's place. It is put back out of what the deletions free.

use std::sync::atomic::Ordering;

use nexus_kernel::error::{Error, Result};
use object_store::ObjectStoreExt;

use super::super::failure::{explain, is_full};
use super::super::{CloudStore, Remote};

const NAME: &str = "BALLAST";
/// Several times a backup without changes that lists thousands of others.
const BALLAST_BYTES: usize = 128 << 10;
/// By this much it shrinks each time that it does not fit.
const STEP_BYTES: usize = 8 << 10;

impl CloudStore {
    /// Uploads the ballast, or as much of it as fits, unless the store has it.
    pub fn keep_ballast(&self) -> Result<()> {
        let remote = self.remote.clone();
        let fence = self.fence.clone();
        self.run(async move {
            let key = remote.key(NAME);
            remote.counters.heads.fetch_add(1, Ordering::Relaxed);
            let stored_bytes = remote.objects.head(&key).await.map_or(0, |object| object.size as usize);
            if stored_bytes >= BALLAST_BYTES {
                return Ok(());
            }
            CloudStore::check_claim(remote.clone(), fence).await?;
            let mut size_bytes = BALLAST_BYTES;
            loop {
                // A file system that compresses would set nothing aside for zeros.
                let mut bytes = vec![0; size_bytes];
                fastrand::fill(&mut bytes);
                remote.counters.puts.fetch_add(1, Ordering::Relaxed);
                match remote.objects.put(&key, bytes.into()).await {
                    Err(error) if is_full(&error) && stored_bytes > 0 => return Ok(()),
                    // A backup that has freed nothing has taken a part of its space. Content must not get the rest.
                    Err(error) if is_full(&error) && size_bytes > STEP_BYTES => size_bytes -= STEP_BYTES,
                    stored => return stored.map(drop).map_err(|error| explain(&remote.name, &error)),
                }
            }
        })
    }

    /// Runs `free` with the ballast's space. Uploads of content fail meanwhile.
    pub fn use_ballast(&self, free: &mut dyn FnMut() -> Result<()>) -> Result<()> {
        let remote = self.remote.clone();
        self.remote.counters.is_ballast_in_use.store(true, Ordering::Relaxed);
        let freed = self.run(async move { remote.delete_ballast().await }).and_then(|()| free());
        if let Err(error) = self.keep_ballast() {
            tracing::warn!("cannot put the object {NAME} back yet: {error}");
        }
        self.remote.counters.is_ballast_in_use.store(false, Ordering::Relaxed);
        freed
    }
}

impl Remote {
    /// This needs no claim, since it holds no data.
    pub(in super::super) async fn delete_ballast(&self) -> Result<()> {
        self.counters.deletes.fetch_add(1, Ordering::Relaxed);
        match self.objects.delete(&self.key(NAME)).await.map_err(|error| explain(&self.name, &error)) {
            Err(Error::NotFound) => Ok(()),
            deleted => deleted,
        }
    }
}
