//! Exports a subtree's records as the initial state of a new zone, with the subtree's top directory as the root.
//!
//! File content is not copied. The new zone keeps its own reference counts for it.
//!
//! The records come by ascending inode number, which is the order of their keys. In the order of a walk, each checkpoint
//! of the new zone would rewrite pages all over its metastore, and the cost would grow with the square of its size.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use nexus_kernel::machine::MOUNT_PREFIX;
use nexus_kernel::model::{self, Blob, Extent, FileKind, Inode, InodeFlags, Placement, Usage, keys};
use nexus_kernel::ports::metastore::{Key, MetaRead};
use nexus_kernel::query::tree::{Next, walk};
use nexus_kernel::{BlobId, Error, Ino, Result, StoreId, Table};

/// The approximate size of each emitted batch.
const BATCH_BYTES: usize = 256 << 10;

/// A table's number, a key and a value, as [`nexus_kernel::Command::Import`] takes them.
pub(crate) type Pair = (u8, Vec<u8>, Vec<u8>);

/// Why a subtree cannot be exported.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ExportError {
    /// A file in the subtree has a hard link outside it.
    Linked {
        /// The file.
        ino: Ino,
        /// Its name in the subtree, without the path.
        name: Vec<u8>,
    },
    /// Reading the state or emitting a batch failed.
    Failed(Error),
}

impl From<Error> for ExportError {
    fn from(error: Error) -> ExportError {
        ExportError::Failed(error)
    }
}

struct Export<'a> {
    state: &'a dyn MetaRead,
    emit: &'a mut dyn FnMut(Vec<Pair>) -> Result<()>,
    batch: Vec<Pair>,
    bytes: usize,
    usage: Usage,
    top: Ino,
    /// The bytes of each blob that the subtree refers to.
    live: BTreeMap<BlobId, u64>,
}

/// Passes the records of the subtree at `top` to `emit` in batches, and returns the new zone's usage. `top` must be a
/// directory, and `state` must not change during the call.
pub fn export(
    state: &dyn MetaRead,
    top: Ino,
    emit: &mut dyn FnMut(Vec<Pair>) -> Result<()>,
) -> std::result::Result<Usage, ExportError> {
    let mut export = Export {
        state,
        emit,
        batch: Vec::new(),
        bytes: 0,
        usage: Usage { next_ino: state.usage()?.next_ino, ..Usage::default() },
        top,
        live: BTreeMap::new(),
    };
    // The counters come last, but a replica ignores inodes above `next_ino`. It may checkpoint after any batch.
    export.put_usage()?;
    let root = state.inode(top)?.ok_or(Error::Stale)?;
    export.inode(top, Ino::ROOT, Inode { parent: Ino::ROOT, ..root })?;
    // A file is listed once for each of its names.
    let mut named = Vec::new();
    walk(state, top, |entry| {
        named.push(entry.dentry.ino);
        Ok(Next::Continue)
    })?;
    named.sort_unstable();
    for names in named.chunk_by(|a, b| a == b) {
        let Some(&ino) = names.first() else { continue };
        let lost = || Error::Corrupt(format!("an entry below directory {top} refers to missing inode {ino}"));
        let inode = state.inode(ino)?.ok_or_else(lost)?;
        if !inode.is_dir() && (names.len() as u64) < u64::from(inode.nlink) {
            return Err(ExportError::Linked { ino, name: name_below(state, top, ino)? });
        }
        export.descendant(ino, inode)?;
    }
    export.blobs()?;
    export.put_usage()?;
    export.emit_batch()?;
    Ok(export.usage)
}

/// Returns one of the names that a file has below `top`.
fn name_below(state: &dyn MetaRead, top: Ino, ino: Ino) -> Result<Vec<u8>> {
    let mut name = Vec::new();
    walk(state, top, |entry| {
        if entry.dentry.ino != ino {
            return Ok(Next::Continue);
        }
        name = entry.dentry.name.to_vec();
        Ok(Next::Stop)
    })?;
    Ok(name)
}

impl Export<'_> {
    fn put(&mut self, table: Table, key: Key, value: &[u8]) -> Result<()> {
        self.bytes += key.len() + value.len() + 8;
        self.batch.push((table as u8, key.to_vec(), value.to_vec()));
        if self.bytes >= crate::or_tiny(BATCH_BYTES, 2 << 10) { self.emit_batch() } else { Ok(()) }
    }

    fn put_usage(&mut self) -> Result<()> {
        self.put(Table::Sys, keys::sys(Usage::KEY), &model::encode(&self.usage)?)
    }

    fn emit_batch(&mut self) -> Result<()> {
        self.bytes = 0;
        (self.emit)(std::mem::take(&mut self.batch))
    }

    /// Exports one inode's records in a table under its new number, and shows each value to `inspect`.
    fn records(
        &mut self,
        table: Table,
        ino: Ino,
        renamed: Ino,
        inspect: &mut dyn FnMut(&[u8]) -> Result<()>,
    ) -> Result<()> {
        let (start, end) = keys::prefix(ino.0);
        let state = self.state;
        state.try_scan(table, &start, &end, &mut |key, value| {
            inspect(value)?;
            let mut new = Key::from(&renamed.0.to_be_bytes());
            new.extend(key.get(8..).unwrap_or_default());
            self.put(table, new, value).map(ControlFlow::Continue)
        })
    }

    fn inode(&mut self, ino: Ino, renamed: Ino, inode: Inode) -> Result<()> {
        self.usage.inodes += 1;
        self.usage.allocated += inode.allocated;
        // Store ids are local to this node.
        let placement = Placement { store: StoreId(0), ..inode.flags.placement() };
        let inode = Inode { flags: inode.flags.placed(placement), ..inode };
        self.put(Table::Inode, keys::ino(renamed), &model::encode(&inode)?)?;
        self.records(Table::Symlink, ino, renamed, &mut |_| Ok(()))?;
        self.records(Table::Xattr, ino, renamed, &mut |_| Ok(()))?;
        // Leftover entries below a zone's mount point are not copied.
        if inode.is_dir() && !inode.flags.has(InodeFlags::MOUNT) {
            return self.records(Table::Dentry, ino, renamed, &mut |_| Ok(()));
        }
        if inode.kind != FileKind::Regular {
            return Ok(());
        }
        let mut blobs = BTreeMap::<BlobId, u64>::new();
        self.records(Table::Extent, ino, renamed, &mut |value| {
            let extent: Extent = model::decode("extent", value)?;
            if extent.blob.is_some() {
                *blobs.entry(extent.blob).or_default() += extent.len;
            }
            Ok(())
        })?;
        for (blob, bytes) in blobs {
            *self.live.entry(blob).or_default() += bytes;
            self.put(Table::BlobRef, keys::blob_ref(blob, renamed), &[])?;
        }
        Ok(())
    }

    /// Exports an inode below the top directory. It keeps its number.
    fn descendant(&mut self, ino: Ino, mut inode: Inode) -> Result<()> {
        if inode.is_dir() && inode.parent == self.top {
            inode.parent = Ino::ROOT;
        }
        if inode.flags.has(InodeFlags::MOUNT) {
            inode.size = 0;
            inode.nlink = 2;
            self.put(Table::Sys, keys::sys(&format!("{MOUNT_PREFIX}{ino}")), &inode.parent.0.to_be_bytes())?;
        }
        self.inode(ino, ino, inode)
    }

    fn blobs(&mut self) -> Result<()> {
        for (id, live) in std::mem::take(&mut self.live) {
            let value = self.state.get(Table::Blob, &keys::blob(id))?;
            let value = value.ok_or_else(|| Error::Corrupt(format!("blob {id} is referenced but has no record")))?;
            let blob: Blob = model::decode("blob", &value)?;
            self.put(Table::Blob, keys::blob(id), &model::encode(&Blob { live, ..blob })?)?;
        }
        Ok(())
    }
}
