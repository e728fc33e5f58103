//! An [`Adapter`] as a session serves it: requests unpacked, replies packed, errors turned into
//! their numbers.

mod chattr;
mod listing;
mod shared;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use nexus_fuse_transport::abi::{O_APPEND, fopen, init};
use nexus_fuse_transport::{
    Answer, Attr, Bulk, CopyRange, Entry, Errno, Forget, FsStat, Handler, Header, LockRequest, Notifier, Opened,
    Operation, Settings,
};
use nexus_kernel::fs::{Caller, LockTicket};
use nexus_kernel::interrupt::Requests;
use nexus_kernel::model::{FileKind, XATTR_ACL_ACCESS};
use nexus_kernel::{Error, Name, Result};

use super::calls::Calls;
use super::files::OpenFiles;
use super::killed::Callers;
use super::lost_names::LostNames;
use super::lost_paths::LostPaths;
use super::notices::{Notices, Since};
use super::ops::Adapter;
use super::readdir32::{Cookies, swap_ino};
use super::references::References;
use super::translate::{self, XattrAnswer, may_write, xattr_answer};
use super::view::{BLOCK_BYTES, Coherence, FILE_TTL, LONG_TTL, NAME_TTL};
use super::waits::LockWaits;
use super::writeback::{Writeback, seek_past_dirty_pages};

/// The bits of `st_mode` that tell the kind.
const S_IFMT: u32 = 0o170_000;

/// An [`Adapter`] behind a session.
pub struct Served {
    adapter: Adapter,
    /// Whether the kernel opens files by itself and asks for nothing: it keeps their pages from
    /// one open to the next then, and holds the node while a file is open.
    opens_itself: bool,
    references: Arc<References>,
    files: OpenFiles,
    calls: Calls,
    callers: Arc<Callers>,
    notices: Notices,
    lost_names: LostNames,
    lost_paths: LostPaths,
    /// Whether the zone has another mount on this node, too.
    is_accompanied: AtomicBool,
    requests: Requests,
    waits: LockWaits,
    writeback: Writeback,
    /// Present with `readdir32`.
    cookies32: Option<Cookies>,
}

impl Served {
    /// Serves `adapter`.
    pub fn new(adapter: Adapter) -> Served {
        let references = Arc::new(References::new());
        Served {
            opens_itself: adapter.keeps_cache(),
            references: references.clone(),
            files: OpenFiles::new(),
            calls: Calls::default(),
            callers: Arc::default(),
            notices: Notices::new(references),
            lost_names: LostNames::default(),
            lost_paths: LostPaths::default(),
            is_accompanied: AtomicBool::new(false),
            requests: Requests::default(),
            waits: LockWaits::default(),
            writeback: Writeback::default(),
            cookies32: adapter.options().readdir32.then(Cookies::default),
            adapter,
        }
    }

    /// Tells the kernel of what other nodes change by this.
    pub fn tell_by(&self, notifier: Notifier) {
        self.callers.by(notifier.clone());
        self.writeback.connect(notifier.clone());
        self.notices.by(notifier);
    }

    /// What to ask of the kernel. Left out on purpose: ATOMIC_O_TRUNC (the kernel would have a
    /// running program's file cut before it answers ETXTBSY), the writeback cache (an
    /// acknowledged write must survive SIGKILL), and, where nobody else has the files, POSIX_LOCKS
    /// and FLOCK_LOCKS (the kernel keeps locks itself, OFD ones too).
    pub fn settings(&self) -> Settings {
        let wanted = init::ASYNC_READ
            | init::EXPORT_SUPPORT
            | init::PARALLEL_DIROPS
            | init::DO_READDIRPLUS
            | init::READDIRPLUS_AUTO
            | init::DONT_MASK
            | init::HANDLE_KILLPRIV_V2
            | init::CACHE_SYMLINKS
            | init::ASYNC_DIO
            | init::NO_OPENDIR_SUPPORT
            | init::CREATE_SUPP_GROUP
            | init::HAS_EXPIRE_ONLY;
        let shared = match self.adapter.view().coherence {
            Coherence::Sole => 0,
            Coherence::Shared => {
                init::AUTO_INVAL_DATA | init::POSIX_LOCKS | init::FLOCK_LOCKS | init::DIRECT_IO_ALLOW_MMAP
            }
        };
        // With it, the kernel checks permissions whatever the mount says. ACLs are kept either way.
        let checked = if self.adapter.is_for_root_only() { 0 } else { init::POSIX_ACL };
        Settings { wanted: wanted | shared | checked, answers_early: self.is_shared(), ..Settings::default() }
    }

    /// What the kernel is told of a node; it will say when it lets go of it.
    fn entry(&self, attr: Attr, since: Option<Since>) -> Entry {
        self.references.add(attr.ino);
        // Only now: whoever hears of a change afterwards finds the reference, and tells the kernel.
        Entry { node: attr.ino, attr: self.shown(attr), ttl: self.ttl(&attr, since, true) }
    }

    /// What has been heard of others' changes.
    fn now(&self) -> Option<Since> {
        self.notices.now()
    }

    /// How long the kernel may keep attributes that were looked up since then, and the name that they were looked
    /// up by; it is certain that they will be told, or they are only listed.
    fn ttl(&self, attr: &Attr, since: Option<Since>, is_certain: bool) -> Duration {
        match self.adapter.view().coherence {
            Coherence::Sole => LONG_TTL,
            // Writes through another mount of this node count at once, and are told of only later.
            Coherence::Shared if self.is_accompanied.load(Ordering::SeqCst) => Duration::ZERO,
            Coherence::Shared if self.adapter.is_strict() || !self.notices.may_keep(attr.ino, since, is_certain) => {
                Duration::ZERO
            }
            Coherence::Shared if leads_on(attr) || !self.notices.tells_names() => NAME_TTL,
            // The kernel can't be made to let go of its name, either.
            Coherence::Shared if self.files.has(attr.ino) => NAME_TTL,
            Coherence::Shared => FILE_TTL,
        }
    }

    fn lookup(&self, header: &Header, name: &[u8], since: Option<Since>) -> Result<Answer> {
        let is_second = self.lost_names.has_missed(header.pid, header.node);
        if is_second {
            self.adapter.catch_up(header.node)?;
        }
        let found = self.adapter.lookup(header.node, name)?;
        self.lost_names.looked_up(header.pid, header.node, found.as_ref().map(leads_on));
        match found {
            // It holds for this call alone.
            Some(attr) if is_second => Ok(Answer::Entry(self.entry(attr, None))),
            Some(attr) => Ok(Answer::Entry(self.entry(attr, since))),
            // The kernel keeps the absence of a name, too, where nobody else could make it.
            None if !self.is_shared() => Ok(Answer::Entry(Entry { ttl: LONG_TTL, ..Entry::default() })),
            None if self.is_in_lost_tree(header) => Err(Error::Stale),
            None => Err(Error::NotFound),
        }
    }

    fn copy(&self, header: &Header, copy: &CopyRange) -> Result<Answer> {
        // An answer of 32 bits is cut at a whole page, of up to 64 KiB.
        const MOST: u64 = 0xffff_0000;
        let len = if copy.wide { copy.len } else { copy.len.min(MOST) };
        let (from, to) = ((header.node, copy.offset_in), (copy.node_out, copy.handle_out, copy.offset_out));
        let clone = || self.adapter.copy_file_range(header, from, to, len, copy.flags);
        let copied = self.taking(copy.node_out, header.uid != 0, clone)?;
        Ok(if copy.wide { Answer::Copied(copied) } else { Answer::Written(copied as u32) })
    }

    fn lseek(&self, node: u64, offset: u64, whence: u32) -> Result<u64> {
        let (fs, file) = self.adapter.resolve(node);
        let (asked, size) = ((offset, translate::seek(whence)?), fs.getattr(file)?.size());
        let write_back = |range| self.writeback.force(node, range);
        seek_past_dirty_pages(asked, size, |from, what| fs.seek(file, from, what), write_back)
    }

    fn statfs(&self, node: u64) -> Result<Answer> {
        let unit = u64::from(BLOCK_BYTES);
        let stats = self.adapter.statfs(node)?;
        Ok(Answer::Statfs(FsStat {
            blocks: stats.total_bytes / unit,
            bfree: stats.free_bytes / unit,
            bavail: stats.available_bytes / unit,
            files: stats.used_inodes.saturating_add(stats.free_inodes),
            ffree: stats.free_inodes,
            bsize: BLOCK_BYTES,
            namelen: Name::MAX_BYTES as u32,
        }))
    }

    fn answer(&self, header: &Header, operation: Operation<'_>) -> Result<Answer> {
        let (adapter, node) = (&self.adapter, header.node);
        let caller = |umask| Caller { uid: header.uid, gid: header.gid, umask };
        let since = self.now();
        let made = |attr| Answer::Entry(self.entry(attr, since));
        let known = |attr| (self.shown(attr), self.ttl(&attr, since, true));
        let done = |()| Answer::Done;
        match operation {
            Operation::Lookup { name } => self.lookup(header, name, since),
            Operation::Getattr { .. } => adapter.getattr(node).map(known).map(|(attr, ttl)| Answer::Attr(attr, ttl)),
            Operation::Statx { .. } => adapter.getattr(node).map(known).map(|(attr, ttl)| Answer::Statx(attr, ttl)),
            Operation::Setattr(set) => {
                adapter.setattr(header, node, &set).map(known).map(|(attr, ttl)| Answer::Attr(attr, ttl))
            }
            Operation::Readlink => adapter.readlink(node).map(Answer::Data),
            Operation::Symlink { name, target, .. } => adapter.symlink(&caller(0), node, name, target).map(made),
            Operation::Mknod { name, mode, rdev, umask, .. } => {
                adapter.mknod(&caller(umask), node, name, mode, rdev).map(made)
            }
            Operation::Mkdir { name, mode, umask, .. } => adapter.mkdir(&caller(umask), node, name, mode).map(made),
            // The kernel makes the file with MKNOD then, and opens it by itself.
            Operation::Create { .. } | Operation::Open { .. } if self.opens_itself => Ok(Answer::Error(Errno::ENOSYS)),
            Operation::Create { name, mode, umask, flags, kill_privileges, .. } => {
                let (attr, handle) =
                    adapter.create((&caller(umask), header.pid), node, name, mode, flags, kill_privileges)?;
                self.opened(attr.ino, handle, may_write(flags))?;
                Ok(Answer::Created(self.entry(attr, since), Opened { handle, flags: self.reply_flags(flags) }))
            }
            Operation::Tmpfile { mode, umask, .. } => {
                let (attr, handle) = adapter.tmpfile(&caller(umask), node, mode)?;
                let flags = if self.opens_itself { fopen::KEEP_CACHE } else { 0 };
                let created = Answer::Created(self.entry(attr, since), Opened { handle, flags });
                if self.opens_itself {
                    // Nobody will tell of its end but FORGET.
                    adapter.release(attr.ino, handle)?;
                } else {
                    self.opened(attr.ino, handle, true)?;
                }
                Ok(created)
            }
            Operation::Unlink { name } => adapter.unlink(node, name).map(done),
            Operation::Rmdir { name } => adapter.rmdir(node, name).map(done),
            Operation::Rename { name, new_parent, new_name, flags } => {
                adapter.rename(node, name, new_parent, new_name, flags).map(done)
            }
            Operation::Link { node: file, name } => adapter.link(file, node, name).map(made),
            Operation::Open { flags, kill_privileges } => {
                let handle = self.open(header, flags, kill_privileges)?;
                self.opened(node, handle, may_write(flags))?;
                let flags = match self.reply_flags(flags) {
                    0 if self.keeps_pages(node, handle) => fopen::KEEP_CACHE,
                    flags => flags,
                };
                Ok(Answer::Opened(Opened { handle, flags }))
            }
            Operation::Write { handle, data, append: true, kill_privileges, .. } if self.is_shared() => {
                let append = || adapter.append(header, node, handle, data, kill_privileges);
                self.taking(node, kill_privileges, append).map(Answer::Written)
            }
            Operation::Write { handle, offset, data, kill_privileges, .. } => {
                let write = || adapter.write(header, node, handle, offset, data, kill_privileges);
                let written = self.taking(node, kill_privileges, write);
                if written == Err(Error::NotPermitted) {
                    // Pages that were changed through a mapping must not stay in the cache for others to read.
                    self.writeback.start(node, offset..offset + data.len() as u64);
                }
                written.map(Answer::Written)
            }
            Operation::Release { handle, .. } => self.release(node, handle).map(done),
            Operation::Fsync { handle, data_only } => adapter.fsync(node, handle, data_only).map(done),
            Operation::Fsyncdir { handle, data_only } => adapter.fsyncdir(node, handle, data_only).map(done),
            Operation::Syncfs => adapter.fsync(node, 0, false).map(done),
            Operation::Statfs => self.statfs(node),
            Operation::Setxattr(set) => {
                adapter.setxattr(node, set.name, set.value, set.flags, set.kill_setgid)?;
                self.acl_changed(node, set.name);
                Ok(Answer::Done)
            }
            Operation::Getxattr { name, size } => fit(adapter.getxattr(node, name)?, size),
            Operation::Listxattr { size } => fit(adapter.listxattr(&caller(0), node)?.into(), size),
            Operation::Removexattr { name } => {
                adapter.removexattr(node, name)?;
                self.acl_changed(node, name);
                Ok(Answer::Done)
            }
            Operation::Fallocate(ask) => {
                self.taking(node, header.uid != 0, || adapter.fallocate(header, node, &ask)).map(done)
            }
            Operation::Lseek { offset, whence, .. } => self.lseek(node, offset, whence).map(Answer::Offset),
            Operation::CopyFileRange(copy) => self.copy(header, &copy),
            Operation::Opendir { .. } => Ok(self.opendir()),
            // The kernel says so for block devices alone; see `ended`.
            Operation::Releasedir { .. } | Operation::Destroy => Ok(Answer::Done),
            Operation::Access { mask } if adapter.is_for_root_only() => adapter.access(node, mask).map(done),
            Operation::GetFileAttr(format) => self.get_file_attr(node, format),
            Operation::SetFileAttr(attr) => self.set_file_attr(header, attr),
            Operation::Ioctl { .. } => Ok(Answer::Error(Errno::ENOTTY)),
            Operation::Flush { handle, owner } if self.is_shared() => {
                adapter.flush(node, handle, owner, self.files.writes(handle)).map(done)
            }
            Operation::Getlk(request) if self.is_shared() => adapter.getlk(node, &request).map(Answer::Lock),
            Operation::Setlk { request, wait } if self.is_shared() => self.lock(header, &request, wait).map(done),
            // What the kernel does itself once it is told that nobody here does. Of FLUSH: each
            // write is answered with its own fate, so closing has nothing to add, and the kernel
            // writes dirty pages of mappings at close all the same.
            Operation::Flush { .. }
            | Operation::Access { .. }
            | Operation::Getlk(_)
            | Operation::Setlk { .. }
            | Operation::Unknown => Ok(Answer::Error(Errno::ENOSYS)),
        }
    }

    fn release(&self, node: u64, handle: u64) -> Result<()> {
        if self.files.close(handle) { self.adapter.release(node, handle) } else { Ok(()) }
    }

    /// A file is open until the kernel tells of its end, or the mount is gone.
    fn opened(&self, node: u64, handle: u64, writes: bool) -> Result<()> {
        if self.files.open(handle, node, writes) { Ok(()) } else { self.adapter.release(node, handle) }
    }

    /// SETLK and SETLKW.
    fn lock(&self, header: &Header, request: &LockRequest, wait: bool) -> Result<()> {
        let take = |ticket: Option<&LockTicket>| self.adapter.setlk(header.node, request, ticket);
        let taken = if wait { self.waits.wait(header.unique, |ticket| take(Some(ticket))) } else { take(None) };
        if taken.is_ok() && self.files.have_ended() {
            // Whoever it was for is not told of it any more.
            self.adapter.unlock(header.node, request)?;
        }
        taken
    }

    /// Changes a file's content, which takes its privileges if whoever asks has none. The kernel takes note of a new
    /// size and new times alone: it would run the file with its owner's rights as long as it keeps the mode.
    fn taking<T>(&self, node: u64, is_unprivileged: bool, change: impl FnOnce() -> Result<T>) -> Result<T> {
        let takes = is_unprivileged && self.adapter.has_privileges(node);
        let changed = change();
        if takes {
            self.notices.changed(std::iter::once(node), false);
        }
        changed
    }

    /// An ACL has the mode changed with it, which the kernel knows only where it checks permissions.
    fn acl_changed(&self, node: u64, name: &[u8]) {
        if self.adapter.is_for_root_only() && name == XATTR_ACL_ACCESS {
            self.notices.changed(std::iter::once(node), false);
        }
    }

    /// The errno to answer; what a person should know of is logged here, where it ends.
    fn failed(&self, header: &Header, error: &Error) -> Errno {
        if error.is_unclear() || matches!(error, Error::Corrupt(_) | Error::UnknownVersion(_)) {
            tracing::error!("{} of node {} failed: {error}", header.name(), header.node);
        }
        Errno::new(self.adapter.errno(error) as i32)
    }

    /// Whether other nodes have the files, too. Locks are kept here then, as they hold there.
    fn is_shared(&self) -> bool {
        self.adapter.view().coherence == Coherence::Shared
    }

    /// What to tell the kernel of a descriptor opened with these flags. Where others append, too, the
    /// kernel does not know where what is appended comes to lie, and must not keep it in its pages. Nor
    /// may it where nothing is to be missed: of a file that another node makes longer, a reader meets
    /// zeros in the last page whose bytes were read before the new size was learned.
    fn reply_flags(&self, open: u32) -> u32 {
        let direct = self.is_shared() && (open & O_APPEND != 0 || self.adapter.is_strict());
        if direct { fopen::DIRECT_IO } else { 0 }
    }

    /// Listings go by cookies and need no handle; the kernel asks once, and then keeps
    /// listings in its page cache until the directory changes.
    fn opendir(&self) -> Answer {
        match self.adapter.view().coherence {
            Coherence::Sole => Answer::Error(Errno::ENOSYS),
            Coherence::Shared => Answer::Opened(Opened::default()),
        }
    }

    /// The inode number that programs see for a node.
    fn shown_ino(&self, node: u64) -> u64 {
        if self.cookies32.is_some() { swap_ino(node) } else { node }
    }

    /// Attributes as programs see them. Elsewhere in the adapter, `ino` is the node id.
    fn shown(&self, attr: Attr) -> Attr {
        Attr { ino: self.shown_ino(attr.ino), ..attr }
    }
}

impl Handler for Served {
    fn call(&self, header: &Header, operation: Operation<'_>) -> Answer {
        let _at = self.requests.enter(header.unique, header.pid);
        let answer =
            if self.is_shared() { self.answer_shared(header, operation) } else { self.answer(header, operation) };
        let answer = answer.unwrap_or_else(|error| Answer::Error(self.failed(header, &error)));
        // Whoever waited for others' changes finds them all.
        self.notices.deliver(header.node);
        answer
    }

    fn fill(&self, header: &Header, bulk: Bulk, out: &mut [u8]) -> std::result::Result<usize, Errno> {
        let _at = self.requests.enter(header.unique, header.pid);
        let _call = (self.is_shared() && matches!(bulk, Bulk::Readdirplus { .. })).then(|| self.calls.begin());
        let filled = match bulk {
            Bulk::Read { handle, offset, .. } => {
                if self.is_shared() {
                    self.files.read(handle, header.node);
                }
                self.adapter.read(header.node, handle, offset, out)
            }
            Bulk::Readdir { offset, .. } => self.list(header.node, offset, false, out),
            Bulk::Readdirplus { offset, .. } => self.list(header.node, offset, true, out),
        };
        self.notices.deliver(header.node);
        filled.map_err(|error| self.failed(header, &error))
    }

    fn forget(&self, forgotten: &[Forget]) {
        let gone = forgotten.iter().filter(|forget| self.references.remove(forget.node, forget.lookups));
        self.adapter.forget(gone.map(|forget| forget.node));
    }

    fn interrupt(&self, unique: u64) {
        self.requests.interrupt(unique);
        self.waits.interrupt(unique);
        if self.is_shared() {
            self.callers.interrupt(unique);
        }
    }

    fn ended(&self) {
        self.requests.end();
        self.waits.end();
        self.references.clear();
        for (handle, node) in self.files.end() {
            if let Err(error) = self.adapter.release(node, handle) {
                tracing::warn!("a file that was open when its mount went is not closed: {error}");
            }
        }
    }
}

/// Whether paths go on through a node.
fn leads_on(attr: &Attr) -> bool {
    [FileKind::Directory, FileKind::Symlink].iter().any(|kind| attr.mode & S_IFMT == kind.mode_bits())
}

/// Fits an attribute's value to the caller's buffer.
fn fit(value: Bytes, size: u32) -> Result<Answer> {
    Ok(match xattr_answer(&value, size)? {
        XattrAnswer::Size(len) => Answer::XattrSize(len),
        XattrAnswer::Data(_) => Answer::Data(value),
    })
}
