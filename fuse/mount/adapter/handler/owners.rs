//! [`Owners`]: lets an ordinary user's sandbox work with files of other owners and groups.
//!
//! The sandbox's user namespace maps one user and one group, and Linux refuses every change to a file with other ids. So
//! all files are shown with those two, and keep their real ones. Linux then gives the command an owner's rights on a
//! colleague's file, which is why the checks for such files are made here.

use std::ffi::CString;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use nexus_fuse_transport::{Attr, Header, Operation, Reply, SetAttr, SetTime, XattrSet};
use nexus_kernel::model::mode::{S_ISGID, S_ISUID, S_ISVTX};
use nexus_kernel::model::{Acl, AclEntry, AclTag, FileKind, Inode, InodeFlags, XATTR_ACL_ACCESS, XATTR_ACL_DEFAULT};
use nexus_kernel::vfs::{self, Access, Groups, OpenFlags, Resolved, check_access};
use nexus_kernel::{Error, FileId, RequestContext, Result, fs};
use nix::unistd::{Gid, User, geteuid, getgrouplist, getgroups};

use super::FuseHandler;
use super::requests::fit;
use crate::adapter::translate::open_flags;

/// The state of one connection.
#[derive(Default)]
pub(super) struct Owners {
    is_enabled: AtomicBool,
    /// The first caller, who is the only one that the namespace maps.
    account: OnceLock<Account>,
    /// A file with another group than the caller's has been shown.
    has_other_groups: AtomicBool,
}

struct Account {
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
}

impl Account {
    /// Requests do not carry the supplementary groups.
    fn of(header: &Header) -> Account {
        let registered = || {
            let user = User::from_uid(header.uid.into()).ok()??;
            getgrouplist(&CString::new(user.name).ok()?, user.gid).ok()
        };
        let groups = if geteuid().as_raw() == header.uid { getgroups().ok() } else { registered() };
        Account { uid: header.uid, gid: header.gid, groups: groups.into_iter().flatten().map(Gid::as_raw).collect() }
    }

    fn context(&self) -> RequestContext<'_> {
        let mut ctx = RequestContext::new(self.uid, self.gid);
        ctx.groups = Groups::List(&self.groups);
        ctx
    }
}

/// Declares that the connection is mounted in a user namespace, unless its callers are root.
pub(crate) fn map_owners(handler: &FuseHandler) {
    handler.owners.is_enabled.store(true, Ordering::SeqCst);
}

/// Learns who uses the connection. Linux names no user in the requests that it makes by itself.
pub(super) fn note_caller(handler: &FuseHandler, header: &Header) {
    if handler.owners.is_enabled.load(Ordering::SeqCst) && header.uid != 0 && header.pid != 0 {
        handler.owners.account.get_or_init(|| Account::of(header));
    }
}

/// Gives the attributes of `file` the ids that the namespace maps.
pub(super) fn present(handler: &FuseHandler, file: &fs::Attr, attr: Attr) -> Attr {
    let Some(account) = handler.owners.account.get() else { return attr };
    if attr.gid != account.gid {
        handler.owners.has_other_groups.store(true, Ordering::Relaxed);
    }
    // Only Linux can refuse the names that it has cached in a directory. In a tracked one, the host checks each path.
    let owned = fs::Attr { inode: handler.view.owned(file.inode), ..*file };
    let is_closed = attr.uid != account.uid
        && file.inode.is_dir()
        && !handler.kind.is_tracked()
        && !file.inode.flags.has(InodeFlags::ACL_ACCESS)
        && check_access(&*handler.fs, &account.context(), &owned, Access::EXECUTE).is_err();
    if is_closed { attr } else { Attr { uid: account.uid, gid: account.gid, ..attr } }
}

/// Checks a request against the real owners, and has `next` run it in their terms.
pub(super) fn dispatch(
    handler: &FuseHandler,
    header: &Header,
    mut operation: Operation<'_>,
    next: impl FnOnce(Operation<'_>) -> Result<Reply>,
) -> Result<Reply> {
    note_caller(handler, header);
    let Some(account) = handler.owners.account.get() else { return next(operation) };
    let caller = Caller { handler, ctx: account.context() };
    let file = handler.view.node(header.node);
    caller.check(file, operation)?;
    caller.drop_foreign_setgid(file, &mut operation);
    match operation {
        // The only ids that the command can name are those that the file seems to have already.
        Operation::Setattr(set) => next(Operation::Setattr(SetAttr { uid: None, gid: None, ..set })),
        Operation::Getxattr { name: name @ (XATTR_ACL_ACCESS | XATTR_ACL_DEFAULT), size } => {
            let mut entries = caller.acl(file, name)?;
            entries.retain(|entry| caller.is_mapped(entry));
            fit(Acl::from_entries(entries)?.to_bytes().into(), size)
        }
        Operation::Setxattr(set @ XattrSet { name: XATTR_ACL_ACCESS | XATTR_ACL_DEFAULT, .. }) => {
            let complete = caller.with_unmapped_entries(file, &set);
            next(Operation::Setxattr(XattrSet { value: complete.as_deref().unwrap_or(set.value), ..set }))
        }
        Operation::Rename { new_parent, new_name, flags: 0, .. }
            if handler.owners.has_other_groups.load(Ordering::Relaxed) =>
        {
            let dir = handler.view.node(new_parent);
            let replaced = caller.entry(dir, new_name).map(|found| found.attr.inode);
            let reply = next(operation)?;
            if let Some(replaced) = replaced {
                caller.keep_group(dir, new_name, &replaced);
            }
            Ok(reply)
        }
        _ => next(operation),
    }
}

/// Checks a READDIR against the real owners.
pub(super) fn check_listing(handler: &FuseHandler, header: &Header) -> Result<()> {
    let Some(account) = handler.owners.account.get() else { return Ok(()) };
    Caller { handler, ctx: account.context() }.may_list(handler.view.node(header.node))
}

/// The sandbox's user, with the groups that the namespace lacks.
struct Caller<'a> {
    handler: &'a FuseHandler,
    ctx: RequestContext<'a>,
}

impl Caller<'_> {
    /// Applies the rules that Linux skips for an owner.
    fn check(&self, file: FileId, operation: Operation<'_>) -> Result<()> {
        use Operation::*;
        use vfs::Access;
        match operation {
            Lookup { .. } => self.require(file, Access::EXECUTE),
            // Where OPENDIR is refused, each READDIR is checked instead.
            Opendir { .. } if self.handler.view_cache.listings().is_none() => self.may_list(file),
            Open { flags, .. } => self.require(file, Access::to_open(open_flags(flags))),
            Create { .. } | Mknod { .. } | Mkdir { .. } | Symlink { .. } | Tmpfile { .. } => {
                self.require(file, Access::CHANGE_ENTRIES)
            }
            Link { node, .. } => {
                self.may_link(self.handler.view.node(node))?;
                self.require(file, Access::CHANGE_ENTRIES)
            }
            Unlink { name } | Rmdir { name } => self.may_remove(file, name),
            Rename { name, new_parent, new_name, flags } => {
                let new_dir = self.handler.view.node(new_parent);
                self.may_remove(file, name)?;
                self.may_remove(new_dir, new_name)?;
                if new_dir != file {
                    self.may_move(file, name)?;
                    if flags & nix::libc::RENAME_EXCHANGE != 0 {
                        self.may_move(new_dir, new_name)?;
                    }
                }
                Ok(())
            }
            Setattr(SetAttr { mode: Some(_), .. } | SetAttr { atime: Some(SetTime::At(_)), .. })
            | Setattr(SetAttr { mtime: Some(SetTime::At(_)), .. })
            | SetFileAttr(_) => self.require_owner(file),
            Setattr(SetAttr { size: Some(_), handle: Some(_), .. }) => Ok(()),
            Setattr(_) => self.require(file, Access::WRITE),
            Getxattr { name, .. } if name.starts_with(b"user.") => self.require(file, Access::READ),
            Setxattr(XattrSet { name, .. }) | Removexattr { name } => {
                if name.starts_with(b"user.") && !self.is_foreign_and_sticky(file)? {
                    self.require(file, Access::WRITE)
                } else {
                    self.require_owner(file)
                }
            }
            _ => Ok(()),
        }
    }

    fn inode(&self, file: FileId) -> Result<Inode> {
        let inode = match self.handler.fs.cache().peek(file) {
            Some(inode) => inode,
            None => self.handler.fs.getattr(&self.ctx, file, None)?.inode,
        };
        Ok(self.handler.view.owned(inode))
    }

    /// The inode of a file that another user owns. A file that is gone is left to the request itself, which may retry.
    fn foreign(&self, file: FileId) -> Result<Option<Inode>> {
        match self.inode(file) {
            Ok(inode) if inode.uid != self.ctx.uid => Ok(Some(inode)),
            Ok(_) | Err(Error::NotFound | Error::Stale) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn entry(&self, dir: FileId, name: &[u8]) -> Option<Resolved<'_>> {
        Resolved::lookup(&*self.handler.fs, &self.ctx, dir, name).ok()
    }

    fn require(&self, node: FileId, access: Access) -> Result<()> {
        let Some(mut inode) = self.foreign(node)? else { return Ok(()) };
        // The host's attributes do not tell whether there is an ACL.
        if self.handler.kind.is_tracked() {
            inode.flags.set(InodeFlags::ACL_ACCESS, true);
        }
        check_access(&*self.handler.fs, &self.ctx, &fs::Attr { node, inode }, access)
    }

    /// A listing gives Linux the entries, as lookups would.
    fn may_list(&self, dir: FileId) -> Result<()> {
        self.require(dir, Access::READ)?;
        self.require(dir, Access::EXECUTE)
    }

    fn require_owner(&self, file: FileId) -> Result<()> {
        if self.foreign(file)?.is_some() { Err(Error::NotPermitted) } else { Ok(()) }
    }

    fn is_foreign_and_sticky(&self, dir: FileId) -> Result<bool> {
        Ok(self.foreign(dir)?.is_some_and(|inode| inode.is_dir() && inode.mode & S_ISVTX != 0))
    }

    fn may_remove(&self, dir: FileId, name: &[u8]) -> Result<()> {
        self.require(dir, Access::CHANGE_ENTRIES)?;
        if self.is_foreign_and_sticky(dir)?
            && let Some(found) = self.entry(dir, name)
        {
            return self.require_owner(found.id());
        }
        Ok(())
    }

    /// Moving a directory to another parent rewrites its `..` entry.
    fn may_move(&self, dir: FileId, name: &[u8]) -> Result<()> {
        match self.entry(dir, name) {
            Some(found) if found.attr.inode.is_dir() => self.require(found.id(), Access::WRITE),
            _ => Ok(()),
        }
    }

    /// The rule of `fs.protected_hardlinks`.
    fn may_link(&self, file: FileId) -> Result<()> {
        let Some(inode) = self.foreign(file)? else { return Ok(()) };
        if inode.kind != FileKind::Regular || inode.mode & (S_ISUID | S_ISGID) != 0 {
            return Err(Error::NotPermitted);
        }
        self.require(file, Access::to_open(OpenFlags::READ_WRITE)).map_err(|_| Error::NotPermitted)
    }

    /// Keeps the caller from making a setgid program of a group that they are not in.
    fn drop_foreign_setgid(&self, file: FileId, operation: &mut Operation<'_>) {
        use Operation::*;
        let is_member = || self.inode(file).is_ok_and(|inode| self.ctx.in_group(inode.gid) == Some(true));
        match operation {
            Setattr(SetAttr { mode: Some(mode), .. })
            | Create { mode, .. }
            | Mknod { mode, .. }
            | Tmpfile { mode, .. }
                if *mode & S_ISGID != 0 && !is_member() =>
            {
                *mode &= !S_ISGID
            }
            Setxattr(set) if set.name == XATTR_ACL_ACCESS => set.kill_setgid |= !is_member(),
            _ => {}
        }
    }

    /// A program that saves by rename copies the old file's mode and group, but here it cannot see the group.
    fn keep_group(&self, dir: FileId, name: &[u8], replaced: &Inode) {
        if replaced.gid != self.ctx.gid
            && self.ctx.in_group(replaced.gid) == Some(true)
            && let Some(new) = self.entry(dir, name)
            && let Inode { kind: FileKind::Regular, uid, gid, mode, .. } = new.attr.inode
            && (uid, gid, mode) == (self.ctx.uid, self.ctx.gid, replaced.mode)
        {
            let change = vfs::SetAttr { gid: Some(replaced.gid), ..vfs::SetAttr::default() };
            if let Err(error) = self.handler.fs.setattr(&self.ctx, new.id(), None, &change) {
                tracing::warn!("a replaced file has lost its group {}: {error}", replaced.gid);
            }
        }
    }

    fn acl(&self, file: FileId, name: &[u8]) -> Result<Vec<AclEntry>> {
        let acl = Acl::parse(&self.handler.fs.getxattr(&self.ctx, file, name)?)?;
        Ok(acl.ok_or(Error::NoAttribute)?.entries().to_vec())
    }

    /// Linux rejects a whole ACL if it has an id that is not mapped.
    fn is_mapped(&self, entry: &AclEntry) -> bool {
        match entry.tag {
            AclTag::User => entry.id == self.ctx.uid,
            AclTag::Group => entry.id == self.ctx.gid,
            _ => true,
        }
    }

    /// Adds the entries that the command cannot see to a new ACL. One without a mask is meant to have none.
    fn with_unmapped_entries(&self, file: FileId, set: &XattrSet<'_>) -> Option<Vec<u8>> {
        let mut entries = self.acl(file, set.name).ok()?;
        entries.retain(|entry| !self.is_mapped(entry));
        entries.extend_from_slice(Acl::parse(set.value).ok()??.entries());
        Some(Acl::from_entries(entries).ok()?.to_bytes())
    }
}
