//! The FUSE adapter: translates requests into calls of a [`FileSystem`](nexus_kernel::FileSystem), and keeps Linux's
//! caches coherent. It holds no file system logic.

mod cancel;
mod coherence;
pub(crate) mod covered;
mod handler;
mod inotify;
mod lock_waits;
mod observed;
pub(crate) mod patch;
pub(crate) mod readdir32;
mod translate;
mod view;

use coherence::PatchChanges;
pub(crate) use coherence::{Outdated, WritebackSender};
pub(crate) use handler::{
    ANNOUNCE_BEGIN, ANNOUNCE_END, ANNOUNCE_REPLY, AppendGate, BlockingInvalidator, FuseHandler, HandlerOptions,
    SavedHandler, WAKE_TIME, WriteBackError, cache_listings, cache_names, disown_old_nodes, drop_old_names,
    edit_listener_for_tracked, has_unseen_opens, listener_for_overlay, listener_for_tracked, map_owners, offer_replay,
    share_with_group, snapshot_file, wake_watchers, write_back_pages, written_files,
};
pub(crate) use lock_waits::MAX_LOCK_WAITS;
pub(crate) use observed::Observed;
pub use view::Ownership;
pub(crate) use view::{Coherence, View};
