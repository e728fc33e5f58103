//! Content of zones that this node has lost, whole files or parts of them: it is taken from other members' copies.

use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_kernel::model::{BlobSlice, BlobState};
use nexus_kernel::query::scan::{blob_extents, find_blob};
use nexus_kernel::{BlobId, Command, ReadSet, Result as KernelResult, Zone};

use super::ZoneManager;
use crate::volume::engine::Engine;

/// Extents of a blob that are looked at.
const EXTENTS: usize = 1 << 18;
/// How long is spent on what can't be mended now.
const PATIENCE: Duration = Duration::from_secs(3);

/// Repairs of lost zone content; see [`ZoneManager::content_repair`].
pub struct ContentRepair<'a> {
    pub(super) engine: &'a Engine,
    pub(super) zones: &'a ZoneManager,
}

impl ContentRepair<'_> {
    /// Writes anew what zones' files have in content files that are missing here, from other members'
    /// copies, as far as there are any.
    pub fn missing_blobs(&self) {
        for blob in self.engine.content.missing() {
            match self.mend_blob(blob) {
                Ok(true) => {
                    tracing::info!("no file has anything in blob {:016x} any more, which was missing", blob.0);
                    self.engine.content.forget_missing(blob);
                }
                Ok(false) => {}
                Err(error) => tracing::debug!("blob {:016x} is missing, and not made up for yet: {error}", blob.0),
            }
        }
    }

    /// Takes from other members' copies what this disk has lost with its power, after they were told of it. Whether that
    /// is all of it; the rest is to be tried later.
    pub fn damaged_ranges(&self) -> bool {
        let (began, mut is_whole) = (Instant::now(), true);
        for piece in self.engine.content.damaged() {
            match self.mend_piece(&piece) {
                Ok(()) => tracing::info!("{} bytes of blob {:016x} are whole again", piece.len, piece.blob.0),
                Err(error) => {
                    tracing::debug!("blob {:016x} is damaged, and not mended yet: {error}", piece.blob.0);
                    is_whole = false;
                    // A member that does not answer would be waited for once for each piece.
                    if began.elapsed() >= PATIENCE {
                        break;
                    }
                }
            }
        }
        is_whole
    }

    fn mend_piece(&self, piece: &BlobSlice) -> KernelResult<()> {
        if !self.may_need(piece)? {
            return self.engine.content.restore_damaged(piece, None);
        }
        let mut bytes = vec![0; piece.len as usize];
        self.engine.all_content.read(piece.blob, piece.blob_offset, &mut bytes)?;
        self.engine.content.restore_damaged(piece, Some(&bytes))
    }

    /// Whether a file of a zone may have any of these bytes.
    fn may_need(&self, piece: &BlobSlice) -> KernelResult<bool> {
        let Some(node) = self.zones.running_node() else { return Ok(false) };
        let has_any = |zone: &dyn Zone| -> KernelResult<bool> {
            let (extents, all) = blob_extents(zone, piece.blob, EXTENTS)?;
            let (start, end) = (piece.blob_offset, piece.blob_offset + piece.len);
            let is_in = |from: u64, len: u64| from < end && start < from + len;
            Ok(!all || extents.iter().any(|extent| is_in(extent.blob_offset, extent.len)))
        };
        for joined in node.zones() {
            let zone: Arc<dyn Zone> = joined.zone().clone();
            if has_any(&*zone)? {
                return Ok(true);
            }
            // A file may have them that is not known here yet.
            zone.be_current(ReadSet::Anything)?;
            if has_any(&*zone)? {
                return Ok(true);
            }
        }
        Ok(!node.failed_zones().is_empty())
    }

    /// Whether no file needs the blob any more.
    fn mend_blob(&self, blob: BlobId) -> KernelResult<bool> {
        let mut done = true;
        for joined in self.zones.joined() {
            let zone: Arc<dyn Zone> = joined.zone().clone();
            let Some(known) = find_blob(&*zone, blob)? else { continue };
            zone.be_current(ReadSet::Anything)?;
            if known.live > 0 {
                let bytes = self.engine.rewriter().take_over(&zone, &[blob])?;
                tracing::info!("{bytes} bytes of zone {} were written anew from other members' copies", joined.name());
            }
            let Some(known) = find_blob(&*zone, blob)? else { continue };
            if known.live == 0 && known.state == BlobState::Open {
                // Nothing is sealed any more, but then it can be dropped.
                zone.propose(&Command::SealBlob { blob, len: known.len })?;
            }
            done &= known.live == 0;
        }
        Ok(done)
    }
}
