//! [`PlainMountProbe`]: tells the audit log which files are open for writing in a volume's plain mount.

use std::path::PathBuf;
use std::sync::{Arc, Weak};

use nexus_kernel::FileId;
use nexus_services::WriterProbe;
use parking_lot::Mutex;

use super::MountSet;
use super::helper::Helper;

/// Asks through a helper process of its own, which starts with the first question.
pub(crate) struct PlainMountProbe {
    set: Weak<MountSet>,
    helper: Mutex<Option<Helper>>,
}

impl PlainMountProbe {
    pub(crate) fn new(set: &Arc<MountSet>) -> Arc<PlainMountProbe> {
        Arc::new(PlainMountProbe { set: Arc::downgrade(set), helper: Mutex::default() })
    }
}

impl WriterProbe for PlainMountProbe {
    fn has_writers(&self, files: &[(FileId, PathBuf)]) -> Vec<Option<bool>> {
        let mounts = self.set.upgrade().map(|set| set.all()).unwrap_or_default();
        let plain = mounts.into_iter().find(|mount| !mount.has_mount_table);
        let Some((handler, mount)) = plain.and_then(|mount| Some((mount.mounted.handler()?, mount))) else {
            return vec![Some(false); files.len()];
        };
        let top = PathBuf::from("/").join(&mount.subdir);
        let below = |(file, path): &(FileId, PathBuf)| {
            path.strip_prefix(&top).ok().filter(|_| handler.may_be_open_unseen(*file)).map(PathBuf::from)
        };
        let paths: Vec<_> = files.iter().map(below).collect();
        let asked: Vec<_> = paths.iter().flatten().map(Into::into).collect();
        let mut helper = self.helper.lock();
        if !asked.is_empty() && helper.as_ref().is_none_or(Helper::has_exited) {
            *helper = Helper::start(&mount.mounted.helper_target(&handler), mount.mounted.notifier()).ok();
        }
        let answers = helper.as_ref().filter(|_| !asked.is_empty()).map(|helper| helper.has_writers(asked));
        let mut answers = answers.into_iter().flatten();
        paths.iter().map(|path| if path.is_some() { answers.next().flatten() } else { Some(false) }).collect()
    }
}
