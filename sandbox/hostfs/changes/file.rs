//! [`File`]: a version together with the place where its content can be read.

use std::sync::Arc;

use nexus_history::rules::attributes::Attributes;
pub(crate) use nexus_history::rules::undo::{is_dir, is_same, is_unchanged};
use nexus_history::rules::{FileStat, MAX_TEXT_BYTES, undo};
use nexus_kernel::{Error, Result};

use crate::disk::{Digest, FileNumber, Root, has_same_bytes, read_range, unless_absent};
use crate::record::{Blob, Content, Record, Store, Stored, Version};
use crate::tree::Tree;

/// Where the content of a regular file is.
#[derive(Clone)]
pub enum Source {
    /// It was not kept, or the file is no regular one.
    None,
    /// In a store.
    Saved {
        root: Arc<Root>,
        name: Vec<u8>,
    },
    /// In the directory, or in the files of a branch.
    Live {
        root: Arc<Root>,
        path: Vec<u8>,
    },
    Bytes(Arc<[u8]>),
}

#[derive(Clone)]
pub struct File {
    pub version: Version,
    pub source: Source,
    /// That of content which was not kept. It decides, since a live source may have changed.
    pub digest: Option<Digest>,
}

impl Source {
    /// Whether both are the same bytes without a doubt.
    fn is(&self, other: &Source) -> bool {
        match (self, other) {
            (Source::Saved { root, name: path }, Source::Saved { root: other_root, name: other_path })
            | (Source::Live { root, path }, Source::Live { root: other_root, path: other_path }) => {
                Arc::ptr_eq(root, other_root) && path == other_path
            }
            (Source::Bytes(one), Source::Bytes(other)) => one == other,
            _ => false,
        }
    }

    pub(super) fn open(&self) -> Result<std::fs::File> {
        match self {
            Source::Saved { root, name: path } | Source::Live { root, path } => root.locate(path)?.open_regular(),
            Source::None | Source::Bytes(_) => Err(Error::NotFound),
        }
    }

    /// Returns `len` bytes, or fewer at the end.
    pub(super) fn read_at(&self, offset: u64, len: u64) -> Result<Vec<u8>> {
        match self {
            _ if len == 0 => Ok(Vec::new()),
            Source::Bytes(bytes) => {
                let rest = bytes.get(offset as usize..).unwrap_or_default();
                Ok(rest.get(..len as usize).unwrap_or(rest).to_vec())
            }
            _ => read_range(&self.open()?, offset, len),
        }
    }
}

impl File {
    /// Reads what a tree has at a path now.
    pub(super) fn now(tree: &Tree, path: &[u8]) -> Result<Option<File>> {
        let Some(branch) = &tree.branch else { return File::in_root(&tree.host, path) };
        match tree.status(path)? {
            Some(status) if status.is_below_branch => File::in_root(branch.lower.root(path), path),
            Some(_) => File::in_root(&branch.files, path),
            None => Ok(None),
        }
    }

    pub(super) fn in_root(root: &Arc<Root>, path: &[u8]) -> Result<Option<File>> {
        let read = root.locate(path).and_then(|file| Version::read(&file, &file.status()?, Blob::default()));
        let Some(version) = unless_absent(read)? else { return Ok(None) };
        let source =
            version.stored().map_or(Source::None, |_| Source::Live { root: root.clone(), path: path.to_vec() });
        Ok(Some(File { version, source, digest: None }))
    }

    /// A version of a record, with its content if the store has that.
    pub(crate) fn recorded(store: &Store, record: &Record, version: &Version) -> File {
        let mut file = File { version: version.clone(), source: Source::None, digest: None };
        let Some(stored) = version.stored() else { return file };
        match store.status(stored.blob).map(|saved| saved.inode.size) {
            // Without a power cut, another size means that a program went on writing to a file that was saved by a link.
            Some(size) if size == stored.size || !record.had_power_cut => {
                file.version.content = Content::File(Stored { size, ..stored });
                file.source = Source::Saved { root: store.root.clone(), name: store.name(stored.blob) };
            }
            _ => file.digest = record.digests.get(&stored.blob).copied(),
        }
        file
    }

    /// A regular file with the attributes of `like`.
    pub fn of_bytes(bytes: Vec<u8>, like: &Version) -> File {
        let content = Content::File(Stored { size: bytes.len() as u64, ..Stored::default() });
        File { version: Version { content, ..like.clone() }, source: Source::Bytes(bytes.into()), digest: None }
    }

    pub(super) fn size(&self) -> Option<u64> {
        self.version.stored().map(|stored| stored.size)
    }

    pub(super) fn number(&self) -> Option<FileNumber> {
        self.version.stored().map(|stored| stored.number)
    }

    /// Unlike the device's number, this one outlasts a remount.
    pub(super) fn inode(&self) -> Option<u64> {
        self.number().map(|number| number.inode)
    }

    /// The number of its content, if it comes from a record.
    pub(super) fn blob(&self) -> Option<Blob> {
        self.version.stored().map(|stored| stored.blob).filter(|blob| *blob != Blob::default())
    }

    pub(super) fn stat(&self) -> FileStat {
        FileStat { kind: self.version.kind(), size_bytes: self.size().unwrap_or(0), mtime: self.version.mtime }
    }

    pub(super) fn is_dir(&self) -> bool {
        self.version.is_dir()
    }

    /// Whether it can be created.
    pub(super) fn is_complete(&self) -> bool {
        self.size().is_none_or(|size| size == 0) || !matches!(self.source, Source::None)
    }

    /// Returns the content of a regular file, if it is known and no longer than `max_bytes`.
    pub(super) fn bytes(&self, max_bytes: u64) -> Option<Vec<u8>> {
        let bytes = self.source.read_at(0, self.size().filter(|size| *size <= max_bytes)?).ok()?;
        self.digest.is_none_or(|digest| digest == Digest::of_bytes(&bytes)).then_some(bytes)
    }

    pub(super) fn text(&self) -> Option<Vec<u8>> {
        self.bytes(MAX_TEXT_BYTES).filter(|bytes| !bytes.contains(&0))
    }

    /// Compares the content. Returns `None` if one side is not known.
    fn compare(&self, other: &File) -> Option<bool> {
        let (Some(size), Some(other_size)) = (self.size(), other.size()) else {
            return Some(self.version.content == other.version.content);
        };
        if self.blob().is_some() && self.blob() == other.blob() {
            return Some(true);
        }
        if size != other_size || size == 0 {
            return Some(size == other_size);
        }
        if self.digest.or(other.digest).is_some() {
            return Some(self.compute_digest()? == other.compute_digest()?);
        }
        match (&self.source, &other.source) {
            (one, other) if one.is(other) => Some(true),
            (Source::Bytes(bytes), source) | (source, Source::Bytes(bytes)) => {
                Some(**bytes == source.read_at(0, size).ok()?)
            }
            (one, other) => has_same_bytes(&one.open().ok()?, &other.open().ok()?).ok(),
        }
    }

    pub(super) fn compute_digest(&self) -> Option<Digest> {
        match &self.source {
            _ if self.digest.is_some() => self.digest,
            Source::Bytes(bytes) => Some(Digest::of_bytes(bytes)),
            source => Digest::of_file(&source.open().ok()?).ok(),
        }
    }

    /// Whether the content is the same. Where neither it nor its digest was kept, its size and time decide.
    fn has_same_content(&self, other: &File) -> bool {
        self.compare(other).unwrap_or(self.version.mtime == other.version.mtime)
    }

    /// Whether the content is known to be the same. The two sides of a change can have the same size and time.
    pub(super) fn is_unchanged_content(&self, other: &File) -> bool {
        self.compare(other) == Some(true)
    }
}

impl undo::Version for File {
    fn stat(&self) -> FileStat {
        self.stat()
    }

    fn attributes(&self) -> Attributes {
        self.version.attributes()
    }

    fn has_same_content(&self, other: &File) -> bool {
        self.has_same_content(other)
    }

    fn is_unchanged_content(&self, other: &File) -> bool {
        self.is_unchanged_content(other)
    }

    fn is_complete(&self) -> bool {
        self.is_complete()
    }

    fn bytes(&self, max_bytes: u64) -> Option<Vec<u8>> {
        if let Content::Symlink(target) = &self.version.content { Some(target.clone()) } else { self.bytes(max_bytes) }
    }

    fn with_attributes(&self, attributes: Attributes) -> File {
        File { version: self.version.with_attributes(attributes), ..self.clone() }
    }

    fn with_bytes(&self, bytes: Vec<u8>) -> File {
        File::of_bytes(bytes, &self.version)
    }
}
