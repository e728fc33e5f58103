//! [`File`]: a version together with the place where its content can be read.

use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;

use nexus_history::MAX_TEXT_BYTES;
use nexus_kernel::{Error, Result};

use crate::disk::{OrError, Root};
use crate::record::{Blob, Content, Stored, Version};
use crate::tree::Tree;

const COMPARED_BYTES: u64 = 256 << 10;

/// Where the content of a regular file is.
#[derive(Clone)]
pub enum Source {
    /// It was not kept, or the file is no regular one.
    None,
    /// In a store.
    Saved(PathBuf),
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
}

impl Source {
    /// Whether both are the same bytes without a doubt.
    pub fn is(&self, other: &Source) -> bool {
        match (self, other) {
            (Source::Saved(one), Source::Saved(other)) => one == other,
            (Source::Live { root, path }, Source::Live { root: other_root, path: other_path }) => {
                Arc::ptr_eq(root, other_root) && path == other_path
            }
            (Source::Bytes(one), Source::Bytes(other)) => one == other,
            _ => false,
        }
    }

    pub fn open(&self) -> Result<std::fs::File> {
        match self {
            Source::Saved(path) => std::fs::File::open(path).or_error(),
            Source::Live { root, path } => root.locate(path)?.open_regular(),
            Source::None | Source::Bytes(_) => Err(Error::NotFound),
        }
    }

    fn reader(&self) -> Option<Box<dyn Read + '_>> {
        match self {
            Source::Bytes(bytes) => Some(Box::new(&**bytes)),
            _ => Some(Box::new(self.open().ok()?)),
        }
    }
}

impl File {
    /// Reads what a tree has at a path now.
    pub fn now(tree: &Tree, path: &[u8]) -> Result<Option<File>> {
        let Some(status) = tree.status(path)? else { return Ok(None) };
        let root = match &tree.branch {
            Some(branch) if !status.is_below_branch => branch.files.clone(),
            _ => tree.host.clone(),
        };
        let Some(version) = crate::disk::unless_absent(
            root.locate(path).and_then(|file| Version::read(&file, &status, Blob::default())),
        )?
        else {
            return Ok(None);
        };
        let source = if status.is_regular() { Source::Live { root, path: path.to_vec() } } else { Source::None };
        Ok(Some(File { version, source }))
    }

    /// A regular file with the attributes of `like`.
    pub fn of_bytes(bytes: Vec<u8>, like: &Version) -> File {
        let content = Content::File(Stored { size: bytes.len() as u64, ..Stored::default() });
        File { version: Version { content, ..like.clone() }, source: Source::Bytes(bytes.into()) }
    }

    pub fn size(&self) -> Option<u64> {
        self.version.stored().map(|stored| stored.size)
    }

    pub fn is_dir(&self) -> bool {
        self.version.is_dir()
    }

    /// Whether it can be created.
    pub fn is_complete(&self) -> bool {
        self.size().is_none_or(|size| size == 0) || !matches!(self.source, Source::None)
    }

    /// Returns the content of a regular file, if it is known and no longer than `max_bytes`.
    pub fn bytes(&self, max_bytes: u64) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        if self.size().filter(|size| *size <= max_bytes)? > 0 {
            self.source.reader()?.take(max_bytes).read_to_end(&mut bytes).ok()?;
        }
        Some(bytes)
    }

    pub fn text(&self) -> Option<Vec<u8>> {
        self.bytes(MAX_TEXT_BYTES).filter(|bytes| !bytes.contains(&0))
    }

    /// Compares the content. Returns `None` if one side is not known.
    fn compare(&self, other: &File) -> Option<bool> {
        let (Some(size), Some(other_size)) = (self.size(), other.size()) else {
            return Some(self.version.content == other.version.content);
        };
        if self.source.is(&other.source) || size != other_size || size == 0 {
            return Some(size == other_size);
        }
        let mut readers = [self.source.reader()?, other.source.reader()?];
        loop {
            let [Some(one), Some(other)] = readers.each_mut().map(|reader| {
                let mut piece = Vec::with_capacity(size.min(COMPARED_BYTES) as usize);
                reader.take(COMPARED_BYTES).read_to_end(&mut piece).ok().map(|_| piece)
            }) else {
                return None;
            };
            if one != other || one.is_empty() {
                return Some(one == other);
            }
        }
    }

    /// Whether the content is the same. Where it was not kept, its size and time decide.
    pub fn has_same_content(&self, other: &File) -> bool {
        self.compare(other).unwrap_or(self.version.mtime == other.version.mtime)
    }

    /// Like [`File::has_same_content`] for the two sides of a change, which can happen within one tick of the clock.
    pub fn is_unchanged_content(&self, other: &File) -> bool {
        let blob =
            |file: &File| file.version.stored().map(|stored| stored.blob).filter(|blob| *blob != Blob::default());
        blob(self).is_some() && blob(self) == blob(other) || self.compare(other) == Some(true)
    }
}

/// Whether two states of a path agree in all but their times.
pub fn is_same(one: Option<&File>, other: Option<&File>) -> bool {
    match (one, other) {
        (Some(one), Some(other)) => one.version.has_same_attributes(&other.version) && one.has_same_content(other),
        (one, other) => one.is_none() && other.is_none(),
    }
}

/// Whether a change from one state to the other is none.
pub fn is_unchanged(one: Option<&File>, other: Option<&File>) -> bool {
    match (one, other) {
        (Some(one), Some(other)) => one.version.has_same_attributes(&other.version) && one.is_unchanged_content(other),
        (one, other) => one.is_none() && other.is_none(),
    }
}
