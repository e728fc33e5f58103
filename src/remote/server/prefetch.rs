//! Sends small files to the holder of a delegation before its programs open them.
//!
//! The content is read below the view, which would log an open that no program has made and change the access time. So
//! each check of an open is made here, whatever the client was told before.

use std::time::{Duration, Instant};

use nexus_kernel::model::FileKind;
use nexus_kernel::vfs::CachePolicy;
use nexus_kernel::{Clock, Error, RequestContext, Result, SystemClock};

use super::Delegator;
use super::delegation::Delegation;
use super::files::Files;
use crate::wire::{self, MAX_DATA_BYTES, MAX_PREFETCHED_FILE_BYTES, MAX_PREFETCHED_FILES, pb};

/// No further file is begun after this time. Each may have to come from a bucket, while the session's other requests wait.
const TIME_LIMIT: Duration = Duration::from_millis(500);

/// Returns those of the files that the client may have, in the order of the request.
pub(super) fn prefetch(files: &Files, delegation: &Delegation, request: &pb::Prefetch) -> Result<Vec<pb::WholeFile>> {
    // A client can ignore its recall, after which a hook may have to decide about each open.
    if !delegation.is_held() || delegation.host().ruled_names().is_err() {
        return Err(Error::AccessDenied);
    }
    let start = Instant::now();
    let mut room_bytes = MAX_DATA_BYTES as u64;
    let mut sent = Vec::new();
    for id in request.files.iter().take(MAX_PREFETCHED_FILES) {
        // An error is for the program that reads the file.
        if let Ok(whole) = read_whole(files, delegation.host(), *id, room_bytes.min(MAX_PREFETCHED_FILE_BYTES)) {
            room_bytes -= whole.data.len() as u64;
            sent.push(whole);
        }
        if start.elapsed() > TIME_LIMIT {
            break;
        }
    }
    Ok(sent)
}

fn read_whole(files: &Files, host: &dyn Delegator, id: u64, limit_bytes: u64) -> Result<pb::WholeFile> {
    let file = files.zones.to_server(id)?;
    if file.zone() != files.export.root.zone() || !host.rights(file).read {
        return Err(Error::AccessDenied);
    }
    // The id stands for a held copy by now, whose content is not in the volume.
    if files.is_of_run() && files.fs().cache().policy(file) == CachePolicy::UNCACHED {
        return Err(Error::Stale);
    }
    let inode = files.fs().getattr(&RequestContext::ROOT, file, None)?.inode;
    if inode.kind != FileKind::Regular || inode.nlink == 0 || inode.size > limit_bytes {
        return Err(Error::Invalid);
    }
    // While the clock is behind a file's ctime, a further change could leave that as it is.
    if inode.ctime >= SystemClock.now() {
        return Err(Error::Stale);
    }
    let volume = &files.export.volume;
    let mut data = vec![0; inode.size as usize];
    let length = volume.read_from(&*volume.router().zone(file.zone())?, file.ino(), 0, &mut data)?;
    let is_unchanged = files.fs().cache().peek(file).is_some_and(|after| wire::is_same_version(&inode, &after));
    if length != data.len() || !is_unchanged {
        return Err(Error::Stale);
    }
    // Last, so that the log has exactly the files that are sent.
    host.record_prefetch(file)?;
    Ok(pb::WholeFile { attr: Some(wire::attr_to_wire(id, &inode)), data: data.into() })
}
