//! Exports a subtree's records as the initial state of a new zone, with the subtree's top directory as the root.
//!
//! File content is not copied. The new zone keeps its own reference counts for it.

use std::collections::{BTreeMap, HashMap};
use std::ops::ControlFlow;

use nexus_kernel::machine::MOUNT_PREFIX;
use nexus_kernel::model::{self, Blob, Extent, FileKind, Inode, Placement, Usage, keys};
use nexus_kernel::ports::metastore::{Key, MetaRead};
use nexus_kernel::query::tree::{Next, WalkEntry, walk};
use nexus_kernel::{BlobId, Error, Ino, Result, StoreId, Table};

/// The approximate size of each emitted batch.
const BATCH_BYTES: usize = 256 << 10;

/// A table's number, a key and a value, as [`nexus_kernel::Command::Import`] takes them.
pub type Pair = (u8, Vec<u8>, Vec<u8>);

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
    /// Files with hard links that have not all been seen: the number remaining, and one name.
    linked: HashMap<Ino, (u32, Vec<u8>)>,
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
        linked: HashMap::new(),
        live: BTreeMap::new(),
    };
    // The counters come last, but a replica ignores inodes above `next_ino`. It may checkpoint after any batch.
    export.put_usage()?;
    let mut root = state.inode(top)?.ok_or(Error::Stale)?;
    root.parent = Ino::ROOT;
    export.inode(top, Ino::ROOT, root)?;
    walk(state, top, |entry| {
        let renamed = if entry.parent == top { Ino::ROOT } else { entry.parent };
        export.entry(entry, renamed).map(|()| Next::Continue)
    })?;
    if let Some((ino, (_, name))) = export.linked.iter().next() {
        return Err(ExportError::Linked { ino: *ino, name: name.clone() });
    }
    export.blobs()?;
    export.put_usage()?;
    export.emit_batch()?;
    Ok(export.usage)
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

    /// Reads one inode's records in a table, rekeyed to its new number.
    fn records(&mut self, table: Table, ino: Ino, renamed: Ino) -> Result<Vec<(Key, bytes::Bytes)>> {
        let mut found = Vec::new();
        let (start, end) = keys::prefix(ino.0);
        self.state.scan(table, &start, &end, &mut |key, value| {
            let mut new = Key::from_slice(&renamed.0.to_be_bytes());
            new.extend_from_slice(key.get(8..).unwrap_or_default());
            found.push((new, bytes::Bytes::copy_from_slice(value)));
            ControlFlow::Continue(())
        })?;
        Ok(found)
    }

    fn inode(&mut self, ino: Ino, renamed: Ino, inode: Inode) -> Result<()> {
        self.usage.inodes += 1;
        self.usage.allocated += inode.allocated;
        // Store ids are local to this node.
        let placement = Placement { store: StoreId(0), ..inode.flags.placement() };
        let inode = Inode { flags: inode.flags.placed(placement), ..inode };
        self.put(Table::Inode, keys::ino(renamed), &model::encode(&inode)?)?;
        for table in [Table::Symlink, Table::Xattr] {
            for (key, value) in self.records(table, ino, renamed)? {
                self.put(table, key, &value)?;
            }
        }
        if inode.kind != FileKind::Regular {
            return Ok(());
        }
        let mut blobs = BTreeMap::<BlobId, u64>::new();
        for (key, value) in self.records(Table::Extent, ino, renamed)? {
            let extent: Extent = model::decode("extent", &value)?;
            if extent.blob.is_some() {
                *blobs.entry(extent.blob).or_default() += extent.len;
            }
            self.put(Table::Extent, key, &value)?;
        }
        for (blob, bytes) in blobs {
            *self.live.entry(blob).or_default() += bytes;
            self.put(Table::BlobRef, keys::blob_ref(blob, renamed), &[])?;
        }
        Ok(())
    }

    /// Exports an entry and its inode. `renamed` is the number of the entry's directory in the new zone.
    fn entry(&mut self, entry: WalkEntry, renamed: Ino) -> Result<()> {
        let WalkEntry { parent: dir, position, dentry } = entry;
        self.put(Table::Dentry, keys::dentry(renamed, position), &model::encode(&dentry)?)?;
        let lost = || Error::Corrupt(format!("an entry of directory {dir} refers to missing inode {}", dentry.ino));
        let mut inode = self.state.inode(dentry.ino)?.ok_or_else(lost)?;
        match dentry.kind {
            FileKind::Directory => inode.parent = renamed,
            FileKind::Mount => {
                inode.parent = renamed;
                // Leftover entries below a zone's mount point are not copied.
                inode.size = 0;
                inode.nlink = 2;
                let place = keys::sys(&format!("{MOUNT_PREFIX}{}", dentry.ino));
                self.put(Table::Sys, place, &renamed.0.to_be_bytes())?;
            }
            _ if inode.nlink > 1 => {
                let left = self.linked.get(&dentry.ino).map_or(inode.nlink, |(left, _)| *left) - 1;
                let met = self.linked.insert(dentry.ino, (left, dentry.name.to_vec())).is_some();
                if left == 0 {
                    self.linked.remove(&dentry.ino);
                }
                if met {
                    return Ok(());
                }
            }
            _ => {}
        }
        self.inode(dentry.ino, dentry.ino, inode)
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
