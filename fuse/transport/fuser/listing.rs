//! Serves READDIR and READDIRPLUS: decodes the handler's [`Listing`](crate::Listing) so that fuser can encode it.
//!
//! Both encodings have the same size, so every entry that the handler lists fits into the reply. Lookup counts depend
//! on that.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use fuser::{INodeNo, ReplyDirectory, ReplyDirectoryPlus};

use super::reply::{GENERATION, entry_attr, errno, file_type};
use crate::dispatch;
use crate::handler::{Errno, Handler};
use crate::protocol::attr::Entry;
use crate::protocol::listing::{ListingEntry, decode};
use crate::protocol::operation::Bulk;
use crate::protocol::request::Header;

/// Serves READDIR.
pub(super) fn readdir(handler: &dyn Handler, header: &Header, handle: u64, offset: u64, mut reply: ReplyDirectory) {
    let mut buffer = vec![0; reply.remaining_capacity()];
    let bulk = Bulk::Readdir { handle, offset, size: buffer.len() as u32 };
    match list(handler, header, bulk, &mut buffer) {
        Ok(entries) => {
            for (entry, _) in entries {
                let name = OsStr::from_bytes(entry.name);
                let is_full = reply.add(INodeNo(entry.ino), entry.next, file_type(entry.mode), name);
                debug_assert!(!is_full);
            }
            reply.ok();
        }
        Err(error) => reply.error(errno(error)),
    }
}

/// Serves READDIRPLUS.
pub(super) fn readdirplus(
    handler: &dyn Handler,
    header: &Header,
    handle: u64,
    offset: u64,
    mut reply: ReplyDirectoryPlus,
) {
    let mut buffer = vec![0; reply.remaining_capacity()];
    let bulk = Bulk::Readdirplus { handle, offset, size: buffer.len() as u32 };
    match list(handler, header, bulk, &mut buffer) {
        Ok(entries) => {
            for (entry, node) in entries {
                let name = OsStr::from_bytes(entry.name);
                let is_full = if node.node == 0 {
                    reply.add_without_attr(INodeNo(entry.ino), entry.next, file_type(entry.mode), name)
                } else {
                    let (attr, attr_ttl) = entry_attr(&node);
                    reply.add_with_ttls(entry.next, name, &attr_ttl, &node.ttl, &attr, GENERATION)
                };
                debug_assert!(!is_full);
            }
            reply.ok();
        }
        Err(error) => reply.error(errno(error)),
    }
}

fn list<'a>(
    handler: &dyn Handler,
    header: &Header,
    bulk: Bulk,
    buffer: &'a mut [u8],
) -> Result<Vec<(ListingEntry<'a>, Entry)>, Errno> {
    let len = dispatch::fill(handler, header, bulk, buffer)?;
    decode(buffer.get(..len).unwrap_or_default(), matches!(bulk, Bulk::Readdirplus { .. })).map_err(|error| {
        tracing::error!("the handler returned a malformed listing of inode {}: {error}", header.node);
        Errno::EIO
    })
}
