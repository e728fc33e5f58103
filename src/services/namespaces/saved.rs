//! [`SavedView`]: what a view keeps only in memory, for the daemon that takes over at a restart.

use std::sync::Arc;

use bytes::Bytes;
use nexus_kernel::FileId;
use nexus_kernel::vfs::Handle;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::open_files::{OpenFile, OpenHandle};
use super::quota::Ledger;
use super::session::ViewSession;
use crate::error::Result;
use crate::tree::Link;

/// The part of a [`View`](super::View) that changes while it is served.
#[derive(Clone)]
pub struct ViewState {
    pub(super) session: Arc<ViewSession>,
    pub(super) ledger: Arc<Mutex<Ledger>>,
}

/// The state of a view on which no call is in flight. The next release reads this, so new fields need defaults.
#[derive(Serialize, Deserialize)]
pub struct SavedView {
    bucket_names: Vec<BucketName>,
    open_files: Vec<SavedFile>,
    /// The bytes that a run has added to each file.
    added: Vec<(FileId, u64)>,
}

#[derive(Serialize, Deserialize)]
struct BucketName {
    file: FileId,
    dir: FileId,
    name: Vec<u8>,
    references: u64,
}

#[derive(Serialize, Deserialize)]
struct SavedFile {
    file: FileId,
    /// The directories above its place, from the nearest.
    dirs: Vec<FileId>,
    name: Vec<u8>,
    handles: Vec<(Handle, OpenHandle)>,
}

impl ViewState {
    /// Returns the state. No call may be in flight.
    pub fn save(&self) -> SavedView {
        let name = |(file, (link, references)): (&FileId, &(Link, u64))| BucketName {
            file: *file,
            dir: link.dir,
            name: link.name.to_vec(),
            references: *references,
        };
        let file = |(file, open): (&FileId, &OpenFile)| SavedFile {
            file: *file,
            dirs: open.place.upward().skip(1).map(|dir| dir.id).collect(),
            name: open.place.name.to_vec(),
            handles: open.handles.clone().into_iter().collect(),
        };
        SavedView {
            bucket_names: self.session.bucket_names.lock().iter().map(name).collect(),
            open_files: self.session.open_files.lock().iter().map(file).collect(),
            added: self.ledger.lock().entries(),
        }
    }

    /// Gives a new view the state of its predecessor, before its handles are opened again.
    pub fn restore(&self, saved: &SavedView) -> Result<()> {
        let session = &self.session;
        let names = saved.bucket_names.iter().map(|BucketName { file, dir, name, references }| {
            (*file, (Link { dir: *dir, name: Bytes::copy_from_slice(name) }, *references))
        });
        session.bucket_names.lock().extend(names);
        saved.added.iter().for_each(|(file, bytes)| self.ledger.lock().set(*file, Some(*bytes)));
        let view = session.viewpoint()?;
        for SavedFile { file, dirs, name, handles } in &saved.open_files {
            // The directories that an unlinked file was in may be gone too.
            let dir = dirs.iter().find_map(|dir| view.directory(*dir).ok());
            let dir = dir.map_or_else(|| view.directory(view.tree().root()), Ok)?;
            let place = Arc::new(view.entry(&dir, Bytes::copy_from_slice(name), None)?.of(*file));
            session.open_files.lock().insert(*file, OpenFile { place, handles: handles.iter().copied().collect() });
        }
        Ok(())
    }
}
