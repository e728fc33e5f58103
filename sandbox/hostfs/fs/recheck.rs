//! Finds the host's changes that inotify misses: stores through a mapping, and new hard links elsewhere.
//!
//! Letting attributes expire would cost a request for each file, while the user waits. Comparing them here costs a system
//! call for each, in the background.

use std::collections::HashSet;
use std::sync::Weak;
use std::time::Duration;

use nexus_kernel::FileId;
use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::vfs::Invalidation;

use super::HostFs;

/// With the time that a pass takes, such a change shows within a minute.
pub(super) const INTERVAL: Duration = Duration::from_secs(50);
/// Renames wait while this many files are examined.
const BATCH_FILES: usize = 64;

/// Starts a pass on a thread of its own, so that the watch goes on reporting.
pub(super) fn start(fs: &Weak<HostFs>, modified: HashSet<FileId>) {
    let fs = fs.clone();
    let work = move || {
        pass(&fs);
        for file in &modified {
            expire_name(&fs, *file);
        }
    };
    if std::thread::Builder::new().name("host-recheck".into()).spawn(work.clone()).is_err() {
        work();
    }
}

/// Has a file that the host has written looked up again. If it has got a credential, its name leads to a substitute now.
fn expire_name(fs: &Weak<HostFs>, file: FileId) {
    let Some(fs) = fs.upgrade() else { return };
    let links = fs.nodes.lock().get(file).map(|node| node.links.clone());
    for link in links.unwrap_or_default() {
        fs.report(&Invalidation::Entry { dir: link.dir, name: &link.name, previous: Some(file) });
    }
}

/// Invalidates the attributes of each known file that is not as it was reported.
pub(crate) fn pass(fs: &Weak<HostFs>) {
    let Some(mut files) = fs.upgrade().map(|fs| fs.nodes.lock().all_files()) else { return };
    // The files of a directory mostly have consecutive ids, and then share its descriptor.
    files.cold_sort();
    for batch in files.chunks(BATCH_FILES) {
        let Some(fs) = fs.upgrade() else { return };
        let _paths = fs.use_paths();
        for file in batch {
            let mut stamp = None;
            if let Some(seen) = fs.last_seen(*file)
                && let Ok(Some(now)) = fs.tree().status(&seen.path)
            {
                stamp = Some(now.stamp());
            }
            fs.report_unless(*file, stamp);
        }
    }
}
