//! Lets Linux cache names, attributes and listings in a view or further mount, and invalidates them when files or
//! rights change. docs/internals/vfs.md gives the guarantees.

use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_fuse_transport::abi::ROOT_ID;
use nexus_fuse_transport::{Header, Operation, Reply};
use nexus_kernel::vfs::CachePolicy;
use nexus_kernel::{Error, FileId, Result, fs};
use nexus_server::gate;
use nexus_services::ViewRights;

use super::{BlockingInvalidator, FuseHandler};
use crate::adapter::coherence::{CACHED_TTL, CachedName, NameCache, Outdated, Since};
use crate::adapter::view::{FILE_TTL, NAME_TTL};

/// How often the rights of a view are checked for a change.
const TICK: Duration = Duration::from_millis(100);
/// How many nodes are checked for hidden names between two batches of invalidations.
const SWEEP_STEP: usize = 128;
/// How long the helper process stays without work.
const HELPER_IDLE: Duration = Duration::from_secs(10);

/// Starts caching, unless Linux would detach a directory that is in use when its name is invalidated, or would not ask
/// for the attributes of the directories on a path.
pub(crate) fn cache_names(handler: &Arc<FuseHandler>, rights: Option<ViewRights>) {
    let can_expire = handler.invalidator.notifier().is_some_and(|notifier| notifier.expires());
    if handler.caches_local_files() || !can_expire || handler.options.root_only {
        return;
    }
    let (this, names) = (Arc::downgrade(handler), handler.view_cache.names().clone());
    let run = move || {
        let (mut sender, mut unswept) = (Sender::default(), Vec::new());
        loop {
            if unswept.is_empty() {
                names.await_work(TICK);
            }
            let Some(handler) = this.upgrade().filter(|handler| !handler.has_ended()) else { return };
            follow_rights(&handler);
            sweep(&handler, &mut unswept);
            sender.send_due(&handler, &names);
        }
    };
    if let Err(error) = std::thread::Builder::new().name("name-notices".into()).spawn(run) {
        return tracing::warn!("cannot start a thread, so a mount caches no names: {error}");
    }
    handler.view_cache.start(rights);
    follow_rights(handler);
}

/// Sends invalidations through a helper process, which it keeps while there are any.
#[derive(Default)]
struct Sender(Option<(Arc<dyn BlockingInvalidator>, Instant)>);

impl Sender {
    fn send_due(&mut self, handler: &FuseHandler, names: &NameCache) {
        // A restart hands the queue over.
        let Some(_no_restart) = gate::try_enter() else { return std::thread::sleep(TICK / 10) };
        let due = names.take_due();
        if due.is_empty() {
            self.0.take_if(|(_, used)| used.elapsed() > HELPER_IDLE);
            return;
        }
        let outdated = |CachedName { dir, name }: &CachedName| match name.is_empty() {
            true => Outdated::Pages(*dir),
            false => Outdated::Name(*dir, name.clone(), true),
        };
        if let Some(helper) = self.0.take().map(|(helper, _)| helper).or_else(|| handler.start_helper()) {
            helper.all(&due.iter().map(|(name, _)| outdated(name)).collect::<Vec<_>>());
            self.0 = Some((helper, Instant::now()));
        }
        names.sent(due);
    }
}

/// Takes the next step through the nodes that Linux holds, and invalidates those of their names that are hidden by now.
/// A few calls, such as readlink(2), need no attributes.
fn sweep(handler: &FuseHandler, unswept: &mut Vec<u64>) {
    let Some(rights) = handler.view_cache.rights() else { return };
    if unswept.is_empty() && handler.view_cache.take_sweep() {
        *unswept = handler.lookups.all();
    }
    let files = unswept.drain(unswept.len().saturating_sub(SWEEP_STEP)..).map(|node| handler.view.node(node));
    for file in files.filter(|file| follows_rights(handler, *file)) {
        for (dir, name) in rights.hidden_names(file) {
            handler
                .known(dir)
                .into_iter()
                .for_each(|dir| handler.view_cache.names().queue(CachedName { dir, name: name[..].into() }));
        }
    }
}

/// Whether Linux keeps what it knows of a file until that is invalidated.
fn follows_rights(handler: &FuseHandler, file: FileId) -> bool {
    handler.kind.is_tracked() || handler.policy(file) == CachePolicy::Local
}

/// Invalidates names. If that has to be finished later, path walks through their directories wait for it.
pub(super) fn invalidate(handler: &FuseHandler, names: Vec<CachedName>) {
    let overdue = handler.view_cache.names().invalidate(names);
    if !overdue.is_empty() {
        handler.invalidator.changed(overdue.into_iter(), false);
        handler.invalidator.deliver(ROOT_ID);
    }
}

/// Confirms the view's rights now, and invalidates what they may no longer allow.
pub(super) fn confirm_rights(handler: &FuseHandler) {
    if let Some(rights) = handler.view_cache.rights() {
        rights.confirm();
    }
    follow_rights(handler);
}

/// Invalidates all attributes and listings if rights may have changed. Linux needs the attributes of each file on a
/// path, and the view refuses those of a hidden one.
fn follow_rights(handler: &FuseHandler) {
    handler.view_cache.follow_rights(|| {
        handler.invalidator.changed_all(|node| follows_rights(handler, handler.view.node(node)));
        handler.invalidator.deliver(ROOT_ID);
        for (_, open) in handler.open_files.all().into_iter().filter(|(_, open)| open.is_dir) {
            handler.view_cache.names().queue(CachedName { dir: handler.view.fuse_id(open.file), name: Box::default() });
        }
    });
}

/// Records that somebody else has changed a name, which referred to `previous`. Returns it if Linux may have cached it.
pub(super) fn changed(handler: &FuseHandler, dir: FileId, name: &[u8], previous: Option<FileId>) -> Option<CachedName> {
    if !handler.view_cache.caches_names() {
        return None;
    }
    handler.view_cache.outdate_listings();
    if handler.is_moved_directory(previous) {
        handler.view_cache.note_move(previous.and_then(|dir| handler.known(dir)).is_some());
    }
    let name = CachedName { dir: handler.known(dir)?, name: name.into() };
    (handler.view_cache.names().take_absent(&name) || previous.and_then(|file| handler.known(file)).is_some())
        .then_some(name)
}

/// Whether Linux may keep the attributes of a local file until they are invalidated.
pub(super) fn may_cache(handler: &FuseHandler, attr: &fs::Attr) -> bool {
    // A directory that only leads to readable files, and an open file, are shown without the right to read them.
    handler.view_cache.may_cache(attr.node, attr.inode.is_dir() || handler.open_files.is_open(attr.node))
}

/// Whether Linux may keep the listing of a local directory.
pub(super) fn may_cache_listing(handler: &FuseHandler, dir: FileId) -> bool {
    handler.view_cache.may_cache(dir, true)
}

/// Limits the lifetime of a name whose changes would not be reported.
pub(super) fn limit_ttl(handler: &FuseHandler, dir: FileId, name: &[u8], file: FileId, ttl: Duration) -> Duration {
    if handler.kind.is_tracked() && ViewRights::may_cover(name) {
        return ttl.min(NAME_TTL);
    }
    let is_reported = || file.zone() == dir.zone() && !ViewRights::may_cover(name);
    if ttl == CACHED_TTL && !is_reported() { NAME_TTL } else { ttl }
}

/// Whether a change of `dir` after `since` may have missed what has just been recorded about it.
fn has_raced(handler: &FuseHandler, dir: FileId, since: Option<Since>) -> bool {
    handler.invalidator.has_changed(handler.view.fuse_id(dir), since) || handler.patches.may_have_changed(since)
}

/// How long Linux may cache that a lookup in a local or tracked directory has found nothing.
pub(super) fn absent_ttl(handler: &FuseHandler, dir: FileId, name: &[u8], since: Option<Since>) -> Option<Duration> {
    // Each attempt to reach a hidden file must be logged.
    let is_absent = || match handler.view_cache.rights() {
        Some(rights) if handler.kind.is_tracked() => rights.reports_creation(dir, name),
        _ => handler.volume.as_ref().is_some_and(|fs| matches!(fs.lookup(dir, name), Err(Error::NotFound))),
    };
    let node = handler.view.fuse_id(dir);
    let may_cache = handler.view_cache.may_cache(dir, false)
        && !ViewRights::may_cover(name)
        && is_absent()
        && handler.view_cache.names().add_absent(CachedName { dir: node, name: name.into() })
        && !has_raced(handler, dir, since);
    // The root outlives a crash of the daemon, whose successor does not know of these names.
    may_cache.then_some(if node == ROOT_ID { FILE_TTL } else { CACHED_TTL })
}

/// Runs a request about local files, in a connection that caches names.
pub(super) fn dispatch(handler: &FuseHandler, header: &Header, operation: Operation<'_>) -> Result<Reply> {
    use Operation::*;
    let file = handler.view.node(header.node);
    let (name, is_change) = match operation {
        Lookup { name } => (Some(name), false),
        Create { name, .. } | Mknod { name, .. } | Mkdir { name, .. } => (Some(name), true),
        Symlink { name, .. } | Link { name, .. } => (Some(name), true),
        Unlink { .. } | Rmdir { .. } | Rename { .. } | Setattr(_) => (None, true),
        _ => (None, false),
    };
    let (is_open, thread) = (matches!(operation, Open { .. }), header.pid);
    let follows_name = is_open || matches!(operation, Getxattr { .. } | Readlink | Setattr(_));
    // Has Linux follow the path again, which it does only once, if the file was replaced after its name was looked up.
    let may_retry = || thread != 0 && !handler.removed_names.is_retrying(thread) && is_unlinked(handler, file);
    let retry = || {
        handler.removed_names.begin_retry(thread);
        Err(Error::Stale)
    };
    if is_open && may_retry() {
        return retry();
    }
    if matches!(operation, Getattr { .. } | Statx { .. }) {
        handler.view_cache.names().await_overdue(header.node);
    }
    let target = if let Rename { new_parent, .. } = operation { Some(new_parent) } else { None };
    let _changing =
        [is_change.then_some(header.node), target].map(|dir| Some(handler.view_cache.names().begin_change(dir?)));
    let mut reply = handler.dispatch(header, operation);
    match (&mut reply, name) {
        (Ok(Reply::Entry(entry) | Reply::Created(entry, _)), Some(name)) if entry.node != 0 => {
            // Most names are looked up just before they are created.
            if is_change {
                handler.view_cache.names().take_absent(&CachedName { dir: header.node, name: name.into() });
            }
            entry.ttl = limit_ttl(handler, file, name, handler.view.node(entry.node), entry.ttl);
        }
        (Err(Error::NotFound), _) if follows_name && may_retry() => return retry(),
        _ => {}
    }
    if is_open {
        handler.removed_names.end_retry(thread);
    }
    reply
}

fn is_unlinked(handler: &FuseHandler, file: FileId) -> bool {
    handler.fs.cache().peek(file).is_none_or(|inode| inode.nlink == 0 && !inode.is_dir())
}
