//! [`Watch`]: learns through inotify which names the host changes.

use std::collections::{HashMap, HashSet};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Weak;
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_kernel::FileId;
use nexus_services::{Edit, EditKind, EntryName};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::OFlags;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};

use super::nodes::{Link, Nodes};
use super::recent::Author;
use super::{HostFs, recheck};
use crate::disk::{HostTraits, Memo, Root};

/// A run takes at most this share of the user's watches, which editors need too.
const SHARE_OF_WATCHES: usize = 8;
/// How long further events may collect after the first.
const DELAY: Duration = Duration::from_millis(5);
/// How long the watching thread may outlive the file system.
const WATCH_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) struct Watch {
    inotify: OwnedFd,
    pub limit: usize,
    /// The known files that the host has changed in place since the last recheck. It stays locked while events are reported.
    modified: Mutex<HashSet<FileId>>,
}

struct Event {
    watch: i32,
    /// The empty name stands for the directory itself.
    name: Bytes,
    flags: ReadFlags,
    /// It is the same for both names of a rename.
    cookie: u32,
}

/// The sum of the events of one name.
#[derive(Default)]
struct Summary {
    /// `None` if watchers need not hear of them.
    kind: Option<EditKind>,
    was_dir: bool,
    has_moved_away: bool,
    renamed_from: Option<Link>,
}

impl Watch {
    /// Returns `None` if inotify is used up, or would miss changes of this directory.
    pub(super) fn new(host: &Root) -> Option<Watch> {
        for top in host.tops() {
            if !HostTraits::of(host.directory(top, OFlags::PATH).ok()?).is_local {
                return None;
            }
        }
        let limit: usize =
            std::fs::read_to_string("/proc/sys/fs/inotify/max_user_watches").ok()?.trim().parse().ok()?;
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok()?;
        Some(Watch { inotify, limit: limit / SHARE_OF_WATCHES, modified: Mutex::default() })
    }

    pub(super) fn add(&self, host: &Root, path: &[u8]) -> Option<i32> {
        let dir = host.directory(path, OFlags::PATH).ok()?;
        let changes = WatchFlags::MODIFY | WatchFlags::ATTRIB | WatchFlags::CLOSE_WRITE;
        let names = WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE;
        inotify::add_watch(
            &self.inotify,
            format!("/proc/self/fd/{}", dir.as_raw_fd()),
            changes | names | WatchFlags::EXCL_UNLINK,
        )
        .ok()
    }

    pub(super) fn remove(&self, watch: i32) {
        let _ = inotify::remove_watch(&self.inotify, watch);
    }

    /// Waits up to `timeout` for events.
    fn wait(&self, timeout: Duration) {
        let timeout = Timespec::try_from(timeout).ok();
        if poll(&mut [PollFd::new(&self.inotify, PollFlags::IN)], timeout.as_ref()).is_ok_and(|ready| ready > 0) {
            std::thread::sleep(DELAY);
        }
    }

    /// Reports the events that are waiting. It returns only after those that another thread has taken are reported too.
    pub(super) fn report_waiting(&self, fs: &HostFs) {
        let mut modified = self.modified.lock();
        let events = self.take();
        if events.iter().any(|event| event.flags.contains(ReadFlags::QUEUE_OVERFLOW)) {
            fs.refresh();
        }
        if !events.is_empty() {
            report(fs, events, &mut modified);
        }
        fs.nodes.lock().recent.end_period();
    }

    /// Takes the events that are waiting.
    fn take(&self) -> Vec<Event> {
        let mut buffer = [MaybeUninit::uninit(); 16 << 10];
        let mut reader = inotify::Reader::new(&self.inotify, &mut buffer);
        let mut events = Vec::new();
        // The bound keeps a busy host from holding the reader here.
        for _ in 0..1 << 16 {
            let Ok(event) = reader.next() else { break };
            let name = Bytes::copy_from_slice(event.file_name().map_or(&b""[..], |name| name.to_bytes()));
            events.push(Event { watch: event.wd(), name, flags: event.events(), cookie: event.cookie() });
        }
        events
    }
}

/// Reports the host's changes until the file system is gone.
pub(super) fn follow(fs: &Weak<HostFs>, watch: &Watch) {
    let mut rechecked = Instant::now();
    loop {
        if rechecked.elapsed() >= recheck::INTERVAL {
            rechecked = Instant::now();
            let modified = std::mem::take(&mut *watch.modified.lock());
            recheck::start(fs, modified);
        }
        watch.wait(WATCH_TIMEOUT);
        let Some(fs) = fs.upgrade() else { return };
        watch.report_waiting(&fs);
    }
}

/// How much of a name's present state is the run's own doing, which Linux knows of.
#[derive(PartialEq)]
enum Echo {
    None,
    /// The run has put this file there, so its directory has no news.
    Name,
    All,
}

fn echo(fs: &HostFs, link: &Link) -> Echo {
    let path = {
        let nodes = fs.nodes.lock();
        if nodes.recent.has_own(link) { nodes.path(link) } else { None }
    };
    let Some(Ok(status)) = path.map(|path| fs.tree().status(&path)) else { return Echo::None };
    let nodes = fs.nodes.lock();
    let named = nodes.at(link).and_then(|file| nodes.get(file)).map(|node| node.status.identity);
    if named != status.map(|status| status.identity) {
        return Echo::None;
    }
    // The note of a directory says nothing of its attributes, for which its own watch has events.
    if nodes.recent.is_own(link, status) { Echo::All } else { Echo::Name }
}

/// Adds the known files that the host has changed in place to `modified`.
fn report(fs: &HostFs, events: Vec<Event>, modified: &mut HashSet<FileId>) {
    let Changes { mut links, summaries } = Changes::new(&mut fs.nodes.lock(), events);
    let memo = Memo::begin();
    links.retain(|link| echo(fs, link) != Echo::All);
    drop(memo);
    if links.is_empty() {
        return;
    }
    // Some were in the middle of a call. Linux would ask for an invalidated directory at each step of the next ones.
    let paths = fs.paths.write();
    let dirs: HashSet<_> = links.iter().filter(|link| echo(fs, link) == Echo::None).map(|link| link.dir).collect();
    drop(paths);
    links.retain(|link| !link.name.is_empty());
    let entry_name = |link: &Link| EntryName { dir: link.dir, name: link.name.clone() };
    let mut edits = Vec::new();
    fs.revalidate(links, dirs.into_iter().collect(), |nodes, link, status| {
        let Some(summary @ Summary { kind: Some(kind), .. }) = summaries.get(link) else { return };
        let Author::Host { previous } = nodes.recent.take_author(link, status) else { return };
        if *kind == EditKind::Modified {
            modified.extend(nodes.at(link));
        }
        edits.push(Edit {
            entry: entry_name(link),
            kind: if previous.is_some() { EditKind::Replaced } else { *kind },
            // A directory that has moved out of sight would pass for a deleted one.
            previous: if summary.was_dir && summary.has_moved_away { None } else { previous },
            was_dir: summary.was_dir,
            renamed_from: summary.renamed_from.as_ref().map(entry_name),
        });
    });
    if let Some(listener) = fs.edit_listener.get() {
        edits.into_iter().for_each(listener);
    }
}

/// The changes of a moment.
#[derive(Default)]
struct Changes {
    /// In the order of their first events.
    links: Vec<Link>,
    summaries: HashMap<Link, Summary>,
}

impl Changes {
    fn new(nodes: &mut Nodes, events: Vec<Event>) -> Changes {
        let mut changes = Changes::default();
        let mut moves = HashMap::new();
        for Event { watch, name, flags, cookie } in events {
            let Some(&dir) = nodes.by_watch.get(&watch) else { continue };
            // The directory is gone. A branch may keep its id for the next one at that path.
            if flags.contains(ReadFlags::IGNORED) {
                nodes.by_watch.remove(&watch);
                if let Some(node) = nodes.get_mut(dir) {
                    node.watch = None;
                    changes.links.extend(node.absent.iter().map(|name| Link { dir, name: name.clone() }));
                }
            }
            let link = Link { dir, name };
            if !changes.summaries.contains_key(&link) {
                changes.links.push(link.clone());
            }
            let summary = changes.summaries.entry(link.clone()).or_default();
            let Some(kind) = edit_kind(flags) else { continue };
            summary.kind = summary.kind.max(Some(kind));
            summary.was_dir |= flags.contains(ReadFlags::ISDIR);
            if flags.contains(ReadFlags::MOVED_FROM) {
                summary.has_moved_away = true;
                moves.insert(cookie, link);
            } else if flags.contains(ReadFlags::MOVED_TO) {
                summary.renamed_from = moves.remove(&cookie);
            }
        }
        changes
    }
}

/// A close does not count, since the run's own may come long after its writes.
fn edit_kind(flags: ReadFlags) -> Option<EditKind> {
    if flags.contains(ReadFlags::CREATE) {
        Some(EditKind::Created)
    } else if flags.intersects(ReadFlags::DELETE | ReadFlags::MOVED_FROM | ReadFlags::MOVED_TO) {
        Some(EditKind::Replaced)
    } else if flags.intersects(ReadFlags::MODIFY | ReadFlags::ATTRIB) && !flags.contains(ReadFlags::ISDIR) {
        Some(EditKind::Modified)
    } else {
        None
    }
}
