//! [`SharedGroup`]: makes each member of one group the apparent owner of a mount's files.
//!
//! This is for a pod's `fsGroup`, where nobody says which users will come. Access through the group would not be enough:
//! `chmod`, `cp -p` and git need the owner.
//!
//! Linux caches one owner for each inode. While only one member has called, that is the owner.
//! From the second on, no attributes are cached, and each reply names its caller. Another member's reply can still come
//! between that and Linux's permission check, so the group then gets the owner's permissions too.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use nexus_fuse_transport::{Attr, Header, Operation, Reply};

use super::FuseHandler;
use crate::adapter::translate::context;

pub(super) struct SharedGroup {
    gid: u32,
    first_member: OnceLock<u32>,
    has_several_members: AtomicBool,
}

/// Gives a mount's files to the members of a group.
pub(crate) fn share_with_group(handler: &FuseHandler, gid: u32) {
    let group = SharedGroup { gid, first_member: OnceLock::new(), has_several_members: AtomicBool::new(false) };
    if handler.shared_group.set(group).is_ok() {
        drop_cached_attributes(handler, None);
    }
}

fn drop_cached_attributes(handler: &FuseHandler, except: Option<u64>) {
    handler.invalidator.changed_all(|node| Some(node) != except);
    handler.invalidator.send_queued();
}

/// Returns the caller's id if it is a member. This comes before the request, whose reply depends on it.
pub(super) fn note_member(handler: &FuseHandler, header: &Header, operation: &Operation<'_>) -> Option<u32> {
    let group = handler.shared_group.get()?;
    if group.first_member.get() == Some(&header.uid) {
        return Some(header.uid);
    }
    // The user with the group's number is the owner at the start, and must not lose that to another member.
    if header.uid == 0 || header.uid != group.gid && context(header).in_group(group.gid) != Some(true) {
        return None;
    }
    let is_first = *group.first_member.get_or_init(|| header.uid) == header.uid;
    let is_change =
        if is_first { header.uid != group.gid } else { !group.has_several_members.swap(true, Ordering::SeqCst) };
    if is_change {
        // Linux discards attributes that were invalidated while it asked for them, and checks permissions with the old.
        let asks_for_attributes = matches!(operation, Operation::Getattr { .. } | Operation::Statx { .. });
        drop_cached_attributes(handler, asks_for_attributes.then_some(header.node));
    }
    Some(header.uid)
}

/// Makes `member` the owner in the reply to its own request.
pub(super) fn address(reply: &mut Reply, member: u32) {
    match reply {
        Reply::Attr(attr, _) | Reply::Statx(attr, _) => attr.uid = member,
        Reply::Entry(entry) | Reply::Created(entry, _) => entry.attr.uid = member,
        _ => {}
    }
}

impl SharedGroup {
    pub(super) fn present(&self, attr: &mut Attr) {
        if let Some(first) = self.first_member.get() {
            attr.uid = *first;
        }
        if self.has_several_members.load(Ordering::SeqCst) && attr.gid == self.gid {
            attr.mode |= (attr.mode & 0o700) >> 3;
        }
    }

    /// The root is not cached, so that a new member's first path brings a request. The commonest pod, whose user has the
    /// group's number, is spared that cost: there, a second member is noticed when it opens a file or is refused.
    pub(super) fn may_cache(&self, is_root: bool) -> bool {
        !self.has_several_members.load(Ordering::SeqCst) && (!is_root || self.first_member.get() == Some(&self.gid))
    }
}
