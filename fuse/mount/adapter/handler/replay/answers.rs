//! [`Scene`]: answers the requests of one replayed call, and changes nothing.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use nexus_fuse_transport::abi::{ROOT_ID, fopen};
use nexus_fuse_transport::{Attr, Entry, Handler, Header, Opened, Operation, Reply};
use nexus_kernel::model::FileKind;
use nexus_kernel::{Error, FileId, Result, fs};
use nexus_services::EntryName;

use crate::adapter::FuseHandler;
use crate::adapter::translate::context;

/// The handle of every file that the thread opens.
pub(super) const HANDLE: u64 = u64::MAX - 1;
/// The node of a directory that only the thread finds, under [`FuseHandler::alias_prefix`]. Nobody watches it.
pub(super) const SCRATCH_DIR: u64 = u64::MAX - 1;
/// The node of the next placeholder.
static PLACEHOLDER: AtomicU64 = AtomicU64::new(SCRATCH_DIR - 1);

/// What a name has led to before a change.
pub(crate) struct Before {
    pub dir: u64,
    pub name: Bytes,
    pub file: Former,
}

pub(crate) enum Former {
    Absent,
    /// The file that has this other name now.
    MovedTo(EntryName),
    /// A file that Linux still holds, and that may have watchers of its own.
    Held(fs::Attr),
    /// A file of which only the kind matters.
    Placeholder(FileKind),
}

#[derive(Default)]
pub(crate) struct Scene {
    before: Vec<Before>,
    /// The positions in `before` that Linux has not looked up yet.
    unseen: Vec<usize>,
    pub has_renamed: bool,
}

impl Scene {
    pub(super) fn new(before: Vec<Before>) -> Scene {
        Scene { unseen: (0..before.len()).collect(), before, has_renamed: false }
    }

    pub(super) fn answer(&mut self, handler: &FuseHandler, header: &Header, operation: Operation<'_>) -> Result<Reply> {
        use Operation::*;
        let file = handler.view.node(header.node);
        let scratch_dir = placeholder(header, SCRATCH_DIR, FileKind::Directory);
        match operation {
            Lookup { name } if header.node == ROOT_ID && name == handler.aliases.prefix().as_bytes() => {
                Ok(uncounted_entry(handler, SCRATCH_DIR, scratch_dir))
            }
            Lookup { name } => self.look_up(handler, header, name),
            Getattr { .. } if header.node == SCRATCH_DIR => Ok(Reply::Attr(scratch_dir, Duration::ZERO)),
            Getxattr { .. } if header.node == SCRATCH_DIR => Err(Error::NoAttribute),
            // Linux would try to remove a file's capabilities.
            Getxattr { name, .. } if name.starts_with(b"security.") => Err(Error::NoAttribute),
            // The thread writes nothing, but Linux may write the command's dirty pages back in its name.
            Getattr { .. } | Statx { .. } | Getxattr { .. } | Write { .. } => Ok(handler.call(header, operation)),
            Mknod { name, .. } | Mkdir { name, .. } | Symlink { name, .. } => real_entry(handler, header, file, name),
            Unlink { .. } | Rmdir { .. } | Rename { .. } if self.unseen.is_empty() && !self.before.is_empty() => {
                self.has_renamed = matches!(operation, Rename { .. });
                Ok(Reply::Done)
            }
            // Linux has used its cache, and might take a live file for deleted. This makes it look the names up.
            Unlink { .. } | Rmdir { .. } | Rename { .. } => Err(Error::Stale),
            Setattr(_) => {
                let attr = handler.fs.getattr(&context(header), file, None)?;
                Ok(Reply::Attr(handler.shown(&attr), Duration::ZERO))
            }
            Open { .. } => Ok(Reply::Opened(Opened { handle: HANDLE, flags: fopen::NOFLUSH })),
            _ => Err(Error::NotPermitted),
        }
    }

    fn look_up(&mut self, handler: &FuseHandler, header: &Header, name: &[u8]) -> Result<Reply> {
        let found = self.before.iter().enumerate().find(|(_, it)| it.dir == header.node && it.name == name);
        let Some((position, before)) = found else { return Ok(handler.call(header, Operation::Lookup { name })) };
        self.unseen.retain(|other| *other != position);
        match &before.file {
            Former::Absent => Err(Error::NotFound),
            Former::MovedTo(entry) => real_entry(handler, header, entry.dir, &entry.name),
            Former::Held(attr) => {
                // The call takes this link away again.
                let shown = Attr { nlink: attr.inode.nlink.saturating_add(1), ..handler.shown(attr) };
                Ok(uncounted_entry(handler, handler.view.fuse_id(attr.node), shown))
            }
            Former::Placeholder(kind) => {
                let node = PLACEHOLDER.fetch_sub(1, Ordering::Relaxed);
                Ok(uncounted_entry(handler, node, placeholder(header, node, *kind)))
            }
        }
    }
}

fn placeholder(header: &Header, ino: u64, kind: FileKind) -> Attr {
    Attr { ino, mode: kind.mode_bits() | 0o700, nlink: 1, uid: header.uid, gid: header.gid, ..Attr::default() }
}

/// The entries of a scene have no lifetime, so that every other process looks the name up for itself.
fn real_entry(handler: &FuseHandler, header: &Header, dir: FileId, name: &[u8]) -> Result<Reply> {
    let attr = handler.fs.lookup(&context(header), dir, name)?;
    Ok(Reply::Entry(Entry { ttl: Duration::ZERO, ..handler.entry(&attr, None) }))
}

fn uncounted_entry(handler: &FuseHandler, node: u64, attr: Attr) -> Reply {
    *handler.replay.uncounted.lock().entry(node).or_default() += 1;
    Reply::Entry(Entry { node, attr, ttl: Duration::ZERO })
}
