//! [`ObjectStore`]: the loose and packed objects of a repository. Alternates are not followed.

use nexus_kernel::Ino;

use super::files::GitFiles;
use super::object::{HashKind, Object, ObjectError, ObjectId, ObjectKind, Result};
use super::pack::Pack;
use super::reader::Reader;
use crate::rules::Files;

/// Git repacks a repository that has 50.
const MAX_PACKS: usize = 4096;
/// Enough for the type and the size at the start of a loose object.
const MAX_HEADER_BYTES: usize = 32;

pub struct ObjectStore<'a> {
    reader: Reader<'a>,
    pub hash: HashKind,
    packs: Vec<Pack>,
}

enum Location<'a> {
    Loose(Ino),
    Packed(&'a Pack, u64),
}

/// The start of a loose object.
struct Header {
    kind: ObjectKind,
    size_bytes: u64,
    len: usize,
}

impl<'a> ObjectStore<'a> {
    pub fn open(git_dir: &'a dyn Files, hash: HashKind) -> Result<ObjectStore<'a>> {
        let reader = Reader::new(GitFiles::new(git_dir));
        let mut packs = Vec::new();
        for name in reader.files.names(b"objects/pack")? {
            let Some(stem) = name.strip_suffix(b".idx") else { continue };
            let find = |extension: &[u8]| reader.files.find(&[b"objects/pack/", stem, extension].concat());
            let Some((file, index)) = find(b".pack")?.zip(find(b".idx")?) else { continue };
            if packs.len() == MAX_PACKS {
                return Err(ObjectError::Limit("4,096 packs"));
            }
            packs.push(Pack::open(&reader, file, index, hash)?);
        }
        Ok(ObjectStore { reader, hash, packs })
    }

    pub fn contains(&self, id: &ObjectId) -> Result<bool> {
        Ok(self.locate(id)?.is_some())
    }

    /// Returns an object's type, or `None` if the repository lacks it.
    pub fn kind_of(&self, id: &ObjectId) -> Result<Option<ObjectKind>> {
        Ok(match self.locate(id)? {
            Some(Location::Loose(file)) => Some(self.header(file)?.kind),
            Some(Location::Packed(pack, offset)) => Some(pack.kind(&self.reader, offset)?),
            None => None,
        })
    }

    /// Returns an object, after verifying that it has its id.
    pub fn read(&self, id: &ObjectId) -> Result<Object> {
        let object = match self.locate(id)? {
            Some(Location::Loose(file)) => {
                let header = self.header(file)?;
                let mut data = self.reader.inflate(file, 0, header.len + self.reader.admit(header.size_bytes)?)?;
                data.drain(..header.len);
                Object { kind: header.kind, data }
            }
            Some(Location::Packed(pack, offset)) => pack.read(&self.reader, offset)?,
            None => {
                // Git knows the empty tree without storing it.
                let empty_tree = Object { kind: ObjectKind::Tree, data: Vec::new() };
                return (empty_tree.id(self.hash) == *id).then_some(empty_tree).ok_or(ObjectError::Missing(*id));
            }
        };
        (object.id(self.hash) == *id).then_some(object).ok_or(ObjectError::Invalid(*id, "its content has another hash"))
    }

    fn locate(&self, id: &ObjectId) -> Result<Option<Location<'_>>> {
        for pack in &self.packs {
            if let Some(offset) = pack.find(&self.reader, id)? {
                return Ok(Some(Location::Packed(pack, offset)));
            }
        }
        Ok(self.reader.files.find(&loose_path(id))?.map(Location::Loose))
    }

    fn header(&self, file: Ino) -> Result<Header> {
        let start = self.reader.inflate_start(file, 0, MAX_HEADER_BYTES)?;
        let parse = || {
            let end = start.iter().position(|byte| *byte == 0)?;
            let (name, size) = str::from_utf8(start.get(..end)?).ok()?.split_once(' ')?;
            let kind = ObjectKind::ALL.into_iter().find(|kind| kind.name() == name)?;
            Some(Header { kind, size_bytes: size.parse().ok()?, len: end + 1 })
        };
        parse().ok_or(ObjectError::Damaged("the header of a loose object"))
    }
}

/// Where an object is in a git directory, unless it is packed.
fn loose_path(id: &ObjectId) -> Vec<u8> {
    let mut name = id.to_string();
    name.insert(2, '/');
    format!("objects/{name}").into_bytes()
}
