//! Implements fuser's `Filesystem` trait by translating each callback into an [`Operation`].

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::Sender;

use fuser::{
    AccessFlags, CopyFileRangeFlags, FallocateFlags, FileHandle, FileType, Filesystem, INodeNo, IoctlFlags,
    KernelConfig, LockOwner, LockType, Mode, OpenFlags, Owner, PollEvents, PollNotifier, RenameFlags, ReplyAttr,
    ReplyCopyFileRange, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl,
    ReplyLock, ReplyLseek, ReplyOpen, ReplyPoll, ReplyStatfs, ReplyStatx, ReplyWrite, ReplyXattr, Request, RequestId,
    SecurityContext, StatxMask, TimeOrNow, Whence, WriteFlags, XattrFlags,
};

use super::queue::JobQueue;
use super::reply::{SendReply, errno, timestamp};
use super::{listing, negotiate};
use crate::abi::opcode;
use crate::dispatch;
use crate::protocol::file_attr::ioctl_operation;
use crate::protocol::init::{Negotiated, Settings};
use crate::protocol::operation::{
    Bulk, CopyRange, Fallocate, FileLock, LockRequest, Operation, SetAttr, SetTime, XattrSet,
};
use crate::protocol::request::{Forget, Header};
use crate::session::SessionError;

/// The file system that fuser calls. Its methods queue the request and return without waiting for the handler.
pub(crate) struct Bridge {
    queue: Arc<JobQueue>,
    settings: Settings,
    handshake: Sender<Result<Negotiated, SessionError>>,
}

impl Bridge {
    /// Creates a bridge that sends the outcome of INIT to `handshake`.
    pub(super) fn new(
        queue: Arc<JobQueue>,
        settings: Settings,
        handshake: Sender<Result<Negotiated, SessionError>>,
    ) -> Self {
        Bridge { queue, settings, handshake }
    }

    /// Queues an operation that borrows nothing from the request.
    fn call(&self, header: Header, reply: impl SendReply, operation: Operation<'static>) {
        self.queue.push(header.unique, 0, move |handler| reply.send(dispatch::call(handler, &header, operation)));
    }

    /// Queues an operation that borrows names or data. fuser reuses its buffer, so `build` gets copies of `arguments`.
    fn call_with<const N: usize>(
        &self,
        header: Header,
        reply: impl SendReply,
        arguments: [&[u8]; N],
        build: impl for<'a> FnOnce([&'a [u8]; N]) -> Operation<'a> + Send + 'static,
    ) {
        let copies = arguments.map(<[u8]>::to_vec);
        self.queue.push(header.unique, copies.iter().map(Vec::len).sum(), move |handler| {
            reply.send(dispatch::call(handler, &header, build(copies.each_ref().map(Vec::as_slice))));
        });
    }

    fn set_lock(&self, req: &Request, ino: INodeNo, request: LockRequest, wait: bool, reply: ReplyEmpty) {
        let opcode = if wait { opcode::SETLKW } else { opcode::SETLK };
        self.call(header(req, opcode, ino), reply, Operation::Setlk { request, wait });
    }

    fn queue_forgets(&self, header: Header, forgets: Vec<Forget>) {
        let bytes = size_of_val(forgets.as_slice());
        self.queue.push(header.unique, bytes, move |handler| dispatch::forget(handler, &header, &forgets));
    }
}

fn header(req: &Request, opcode: u32, node: INodeNo) -> Header {
    // fuser reports `None` where the header holds -1.
    let caller = Header::of(req.uid().unwrap_or(u32::MAX), req.gid().unwrap_or(u32::MAX), req.pid());
    Header { opcode, unique: req.request_id().0, node: node.0, ..caller }
}

fn set_time(time: TimeOrNow) -> SetTime {
    match time {
        TimeOrNow::Now => SetTime::Now,
        TimeOrNow::SpecificTime(time) => SetTime::At(timestamp(time)),
    }
}

fn permissions(mode: Mode) -> u32 {
    mode.bits().into()
}

/// Joins again what fuser has taken apart.
fn full_mode(kind: FileType, mode: Mode) -> u32 {
    let type_bits = match kind {
        FileType::Directory => libc::S_IFDIR,
        FileType::Symlink => libc::S_IFLNK,
        FileType::NamedPipe => libc::S_IFIFO,
        FileType::CharDevice => libc::S_IFCHR,
        FileType::BlockDevice => libc::S_IFBLK,
        FileType::Socket => libc::S_IFSOCK,
        FileType::RegularFile => libc::S_IFREG,
    };
    type_bits | permissions(mode)
}

fn lock_kind(kind: LockType) -> u32 {
    match kind {
        LockType::Read => libc::F_RDLCK as u32,
        LockType::Write => libc::F_WRLCK as u32,
        LockType::Unlock => libc::F_UNLCK as u32,
    }
}

impl Filesystem for Bridge {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let outcome = negotiate(&self.settings, config);
        let result = outcome.as_ref().map(drop).map_err(|_| io::Error::from_raw_os_error(libc::EPROTO));
        // The receiver outlives the handshake.
        let _ = self.handshake.send(outcome);
        result
    }

    fn interrupt(&self, req: &Request, RequestId(unique): RequestId) -> Result<(), fuser::Errno> {
        if self.queue.contains(unique) {
            // The handler has not seen the request yet. EAGAIN makes fuser deliver the interrupt again later.
            return Err(fuser::Errno::EAGAIN);
        }
        dispatch::interrupt(self.queue.handler(), &header(req, opcode::INTERRUPT, INodeNo(0)), unique);
        Ok(())
    }

    fn forget(&self, req: &Request, ino: INodeNo, lookups: u64) {
        self.queue_forgets(header(req, opcode::FORGET, ino), vec![Forget { node: ino.0, lookups }]);
    }

    fn batch_forget(&self, req: &Request, nodes: &[fuser::Forget]) {
        let forgets = nodes.iter().map(|node| Forget { node: node.ino().0, lookups: node.nlookup() });
        self.queue_forgets(header(req, opcode::BATCH_FORGET, INodeNo(0)), forgets.collect());
    }

    fn lookup(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let header = header(req, opcode::LOOKUP, parent);
        self.call_with(header, reply, [name.as_bytes()], |[name]| Operation::Lookup { name });
    }

    fn getattr(&self, req: &Request, ino: INodeNo, fh: Option<FileHandle>, reply: ReplyAttr) {
        self.call(header(req, opcode::GETATTR, ino), reply, Operation::Getattr { handle: fh.map(|fh| fh.0) });
    }

    fn statx(&self, req: &Request, ino: INodeNo, fh: Option<FileHandle>, mask: StatxMask, reply: ReplyStatx) {
        let operation = Operation::Statx { handle: fh.map(|fh| fh.0), mask: mask.bits() };
        self.call(header(req, opcode::STATX, ino), reply, operation);
    }

    fn setattr(
        &self,
        req: &Request,
        ino: INodeNo,
        changes: fuser::SetAttr,
        fh: Option<FileHandle>,
        kill_privileges: bool,
        reply: ReplyAttr,
    ) {
        let set = SetAttr {
            mode: changes.mode.map(permissions),
            uid: changes.uid,
            gid: changes.gid,
            size: changes.size,
            atime: changes.atime.map(set_time),
            mtime: changes.mtime.map(set_time),
            handle: fh.map(|fh| fh.0),
            kill_privileges,
        };
        self.call(header(req, opcode::SETATTR, ino), reply, Operation::Setattr(set));
    }

    fn readlink(&self, req: &Request, ino: INodeNo, reply: ReplyData) {
        self.call(header(req, opcode::READLINK, ino), reply, Operation::Readlink);
    }

    fn mknod(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        rdev: u32,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        self.call_with(header(req, opcode::MKNOD, parent), reply, [name.as_bytes()], move |[name]| Operation::Mknod {
            name,
            mode: full_mode(kind, mode),
            rdev,
            umask: permissions(umask),
            groups: None,
        });
    }

    fn mkdir(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let header = header(req, opcode::MKDIR, parent);
        self.call_with(header, reply, [name.as_bytes()], move |[name]| Operation::Mkdir {
            name,
            mode: permissions(mode),
            umask: permissions(umask),
            groups: None,
        });
    }

    fn unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let header = header(req, opcode::UNLINK, parent);
        self.call_with(header, reply, [name.as_bytes()], |[name]| Operation::Unlink { name });
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let header = header(req, opcode::RMDIR, parent);
        self.call_with(header, reply, [name.as_bytes()], |[name]| Operation::Rmdir { name });
    }

    fn symlink(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let (header, names) = (header(req, opcode::SYMLINK, parent), [name.as_bytes(), target.as_os_str().as_bytes()]);
        self.call_with(header, reply, names, |[name, target]| Operation::Symlink { name, target, groups: None });
    }

    fn rename(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let header = header(req, if flags.is_empty() { opcode::RENAME } else { opcode::RENAME2 }, parent);
        self.call_with(header, reply, [name.as_bytes(), new_name.as_bytes()], move |[name, new_name]| {
            Operation::Rename { name, new_parent: new_parent.0, new_name, flags: flags.bits() }
        });
    }

    fn link(&self, req: &Request, ino: INodeNo, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let header = header(req, opcode::LINK, parent);
        self.call_with(header, reply, [name.as_bytes()], move |[name]| Operation::Link { node: ino.0, name });
    }

    fn open(&self, req: &Request, ino: INodeNo, flags: OpenFlags, kill_privileges: bool, reply: ReplyOpen) {
        self.call(header(req, opcode::OPEN, ino), reply, Operation::Open { flags: flags.0 as u32, kill_privileges });
    }

    fn create(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        kill_privileges: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let mode = full_mode(FileType::RegularFile, mode);
        let umask = permissions(umask);
        self.call_with(header(req, opcode::CREATE, parent), reply, [name.as_bytes()], move |[name]| {
            Operation::Create { name, mode, umask, flags: flags.0 as u32, kill_privileges, groups: None }
        });
    }

    fn tmpfile(
        &self,
        req: &Request,
        parent: INodeNo,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _kill_privileges: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let mode = full_mode(FileType::RegularFile, mode);
        let umask = permissions(umask);
        let operation = Operation::Tmpfile { mode, umask, flags: flags.0 as u32, groups: None };
        self.call(header(req, opcode::TMPFILE, parent), reply, operation);
    }

    fn read(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let header = header(req, opcode::READ, ino);
        self.queue.push(header.unique, 0, move |handler| {
            let mut buffer = vec![0; size as usize];
            match dispatch::fill(handler, &header, Bulk::Read { handle: fh.0, offset, size }, &mut buffer) {
                Ok(len) => reply.data(buffer.get(..len).unwrap_or_default()),
                Err(error) => reply.error(errno(error)),
            }
        });
    }

    fn write(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let is_writeback = write_flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        let header = Header { is_writeback, ..header(req, opcode::WRITE, ino) };
        let append = flags.0 & libc::O_APPEND != 0 && !is_writeback;
        let kill_privileges = write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID);
        self.call_with(header, reply, [data], move |[data]| Operation::Write {
            handle: fh.0,
            offset,
            data,
            append,
            kill_privileges,
        });
    }

    fn flush(&self, req: &Request, ino: INodeNo, fh: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
        self.call(header(req, opcode::FLUSH, ino), reply, Operation::Flush { handle: fh.0, owner: owner.0 });
    }

    fn release(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        _: OpenFlags,
        owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        // fuser passes an owner only if that owner's flock(2) lock is to be released.
        let operation =
            Operation::Release { handle: fh.0, owner: owner.map_or(0, |owner| owner.0), flock: owner.is_some() };
        self.call(header(req, opcode::RELEASE, ino), reply, operation);
    }

    fn fsync(&self, req: &Request, ino: INodeNo, fh: FileHandle, data_only: bool, reply: ReplyEmpty) {
        self.call(header(req, opcode::FSYNC, ino), reply, Operation::Fsync { handle: fh.0, data_only });
    }

    fn opendir(&self, req: &Request, ino: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        self.call(header(req, opcode::OPENDIR, ino), reply, Operation::Opendir { flags: flags.0 as u32 });
    }

    fn readdir(&self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, reply: ReplyDirectory) {
        let header = header(req, opcode::READDIR, ino);
        self.queue.push(header.unique, 0, move |handler| listing::readdir(handler, &header, fh.0, offset, reply));
    }

    fn readdirplus(&self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, reply: ReplyDirectoryPlus) {
        let header = header(req, opcode::READDIRPLUS, ino);
        self.queue.push(header.unique, 0, move |handler| listing::readdirplus(handler, &header, fh.0, offset, reply));
    }

    fn releasedir(&self, req: &Request, ino: INodeNo, fh: FileHandle, _: OpenFlags, reply: ReplyEmpty) {
        self.call(header(req, opcode::RELEASEDIR, ino), reply, Operation::Releasedir { handle: fh.0 });
    }

    fn fsyncdir(&self, req: &Request, ino: INodeNo, fh: FileHandle, data_only: bool, reply: ReplyEmpty) {
        self.call(header(req, opcode::FSYNCDIR, ino), reply, Operation::Fsyncdir { handle: fh.0, data_only });
    }

    fn statfs(&self, req: &Request, ino: INodeNo, reply: ReplyStatfs) {
        self.call(header(req, opcode::STATFS, ino), reply, Operation::Statfs);
    }

    fn syncfs(&self, req: &Request, ino: INodeNo, reply: ReplyEmpty) {
        self.call(header(req, opcode::SYNCFS, ino), reply, Operation::Syncfs);
    }

    fn setxattr(
        &self,
        req: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _: u32,
        kill_setgid: bool,
        reply: ReplyEmpty,
    ) {
        self.call_with(header(req, opcode::SETXATTR, ino), reply, [name.as_bytes(), value], move |[name, value]| {
            Operation::Setxattr(XattrSet { name, value, flags: flags.bits() as u32, kill_setgid })
        });
    }

    fn getxattr(&self, req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let header = header(req, opcode::GETXATTR, ino);
        self.call_with(header, reply, [name.as_bytes()], move |[name]| Operation::Getxattr { name, size });
    }

    fn listxattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        self.call(header(req, opcode::LISTXATTR, ino), reply, Operation::Listxattr { size });
    }

    fn removexattr(&self, req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let header = header(req, opcode::REMOVEXATTR, ino);
        self.call_with(header, reply, [name.as_bytes()], |[name]| Operation::Removexattr { name });
    }

    fn access(&self, req: &Request, ino: INodeNo, mask: AccessFlags, reply: ReplyEmpty) {
        self.call(header(req, opcode::ACCESS, ino), reply, Operation::Access { mask: mask.bits() as u32 });
    }

    fn getlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        kind: LockType,
        reply: ReplyLock,
    ) {
        let lock = FileLock { start, end, kind: lock_kind(kind), pid: 0 };
        let request = LockRequest { handle: fh.0, owner: owner.0, lock, flock: false };
        self.call(header(req, opcode::GETLK, ino), reply, Operation::Getlk(request));
    }

    fn setlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        kind: LockType,
        pid: u32,
        wait: bool,
        reply: ReplyEmpty,
    ) {
        let lock = FileLock { start, end, kind: lock_kind(kind), pid };
        self.set_lock(req, ino, LockRequest { handle: fh.0, owner: owner.0, lock, flock: false }, wait, reply);
    }

    fn flock(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        kind: LockType,
        pid: u32,
        wait: bool,
        reply: ReplyEmpty,
    ) {
        // Linux describes a flock(2) lock as the range from 0 to OFFSET_MAX.
        let lock = FileLock { start: 0, end: i64::MAX as u64, kind: lock_kind(kind), pid };
        self.set_lock(req, ino, LockRequest { handle: fh.0, owner: owner.0, lock, flock: true }, wait, reply);
    }

    fn ioctl(
        &self,
        req: &Request,
        ino: INodeNo,
        _: FileHandle,
        flags: IoctlFlags,
        command: u32,
        input: &[u8],
        _out_size: u32,
        reply: ReplyIoctl,
    ) {
        match ioctl_operation(flags.bits(), command, input) {
            Ok(operation) => self.call(header(req, opcode::IOCTL, ino), reply, operation),
            Err(error) => reply.send(dispatch::reject(&header(req, opcode::IOCTL, ino), error)),
        }
    }

    /// Handlers have no POLL operation. fuser's default method would log a warning.
    fn poll(&self, _: &Request, _: INodeNo, _: FileHandle, _: PollEvents, _: Option<PollNotifier>, reply: ReplyPoll) {
        reply.error(fuser::Errno::ENOSYS);
    }

    fn fallocate(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let operation = Operation::Fallocate(Fallocate { handle: fh.0, offset, length, mode: mode.bits() as u32 });
        self.call(header(req, opcode::FALLOCATE, ino), reply, operation);
    }

    fn lseek(&self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, whence: Whence, reply: ReplyLseek) {
        let whence = match whence {
            Whence::Data => libc::SEEK_DATA,
            Whence::Hole => libc::SEEK_HOLE,
        };
        let operation = Operation::Lseek { handle: fh.0, offset, whence: whence as u32 };
        self.call(header(req, opcode::LSEEK, ino), reply, operation);
    }

    fn copy_file_range(
        &self,
        req: &Request,
        ino_in: INodeNo,
        FileHandle(handle_in): FileHandle,
        offset_in: u64,
        INodeNo(node_out): INodeNo,
        FileHandle(handle_out): FileHandle,
        offset_out: u64,
        len: u64,
        flags: CopyFileRangeFlags,
        reply: ReplyCopyFileRange,
    ) {
        let flags = flags.bits();
        // fuser replies in the form of the request.
        let copy = CopyRange { handle_in, offset_in, node_out, handle_out, offset_out, len, flags, wide: true };
        self.call(header(req, opcode::COPY_FILE_RANGE, ino_in), reply, Operation::CopyFileRange(copy));
    }
}
