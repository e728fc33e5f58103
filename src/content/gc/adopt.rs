//! Taking over the content of a node that leaves a zone.

use std::collections::BTreeSet;
use std::sync::Arc;

use nexus_kernel::{BlobId, Error, Result, StoreId, Zone};

use super::batch::Batch;
use super::{Memory, Progress, Reclaimer};
use crate::metadata::zone_blobs;
use crate::zones::is_own;

/// Passes over what is left, as files change meanwhile.
const PASSES: usize = 8;

impl Reclaimer {
    /// Copies all that a zone's files have in blobs of `writer` into blobs of this node; answers
    /// how many bytes. When it returns well, they have nothing there any more. What can't be read is told of once all else
    /// is copied.
    pub fn adopt(&self, zone: &Arc<dyn Zone>, writer: u32) -> Result<u64> {
        let _alone = self.store.collecting().lock();
        let (mut copied, mut lost, mut failed) = (0, BTreeSet::new(), None);
        for _ in 0..PASSES {
            let mut blobs = zone_blobs(&**zone)?;
            blobs.retain(|id, blob| is_own(writer, *id) && blob.live > 0 && !lost.contains(id));
            if blobs.is_empty() {
                return failed.map_or(Ok(copied), Err);
            }
            let mut batch = Batch::new(StoreId(0), &**zone);
            for id in blobs.into_keys() {
                let (bytes, unread) = self.empty_of_other(zone, id, &mut batch)?;
                copied += bytes;
                if let Some(error) = unread {
                    lost.insert(id);
                    failed.get_or_insert(error);
                }
            }
            self.finish(&mut batch, &mut Progress::default())?;
        }
        Err(Error::Unavailable("the node that is to leave goes on writing".into()))
    }

    /// Copies what a zone's files have now in these blobs of other nodes into blobs of this node;
    /// answers how many bytes.
    pub fn take_over(&self, zone: &Arc<dyn Zone>, blobs: &[BlobId]) -> Result<u64> {
        let _alone = self.store.collecting().lock();
        let mut batch = Batch::new(StoreId(0), &**zone);
        let mut copied = 0;
        for blob in blobs {
            let (bytes, unread) = self.empty_of_other(zone, *blob, &mut batch)?;
            unread.map_or(Ok(()), Err)?;
            copied += bytes;
        }
        self.finish(&mut batch, &mut Progress::default())?;
        Ok(copied)
    }

    /// How many bytes were copied, and why others can't be read.
    fn empty_of_other(&self, zone: &Arc<dyn Zone>, blob: BlobId, batch: &mut Batch) -> Result<(u64, Option<Error>)> {
        let (mut budget, mut memory, mut progress) = (u64::MAX, Memory::default(), Progress::default());
        self.empty(zone, blob, batch, &mut budget, &mut memory, &mut progress)?;
        let unread = memory.wrong.contains(&blob).then(|| {
            let lost = format!("blob {:016x} of another node can't be read", blob.0);
            memory.failed.take().unwrap_or(Error::Io(lost))
        });
        Ok((progress.copied_bytes, unread))
    }
}
