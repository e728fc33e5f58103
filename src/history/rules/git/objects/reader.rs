//! [`Reader`]: reads and decompresses the files of a repository, within limits that hold whatever they contain.

use std::cell::Cell;

use flate2::{Decompress, FlushDecompress, Status};
use nexus_kernel::Ino;

use super::files::GitFiles;
use super::object::{ObjectError, Result};

/// An object is held in memory, and so are the base and the delta that it is made of.
const MAX_OBJECT_BYTES: u64 = 128 << 20;
/// The most bytes that are read, decompressed and copied from the bases of deltas in one repository.
const MAX_WORK_BYTES: u64 = 16 << 30;
/// What a read costs at least, so that small ones are bounded too.
const MIN_READ_COST_BYTES: u64 = 512;
const MIN_CHUNK_BYTES: usize = 512;
const MAX_CHUNK_BYTES: usize = 256 << 10;

pub(crate) struct Reader<'a> {
    pub files: GitFiles<'a>,
    work_bytes: Cell<u64>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(files: GitFiles<'a>) -> Reader<'a> {
        Reader { files, work_bytes: Cell::new(0) }
    }

    fn spend(&self, bytes: u64) -> Result<()> {
        self.work_bytes.set(self.work_bytes.get().saturating_add(bytes));
        if self.work_bytes.get() > MAX_WORK_BYTES { Err(ObjectError::Limit("16 GiB to read")) } else { Ok(()) }
    }

    /// Accounts for an object or delta of the size that its header states, and returns that size.
    pub(super) fn admit(&self, size_bytes: u64) -> Result<usize> {
        match usize::try_from(size_bytes) {
            Ok(size) if size_bytes <= MAX_OBJECT_BYTES => self.spend(size_bytes).map(|()| size),
            _ => Err(ObjectError::Limit("128 MiB for one object")),
        }
    }

    /// Returns `len` bytes of a file, or fewer at its end.
    pub(super) fn read(&self, file: Ino, offset: u64, len: usize) -> Result<Vec<u8>> {
        self.spend((len as u64).max(MIN_READ_COST_BYTES))?;
        Ok(self.files.read(file, offset, len)?)
    }

    /// Returns the content of the zlib stream at `offset`, which must be `len` bytes.
    pub(super) fn inflate(&self, file: Ino, offset: u64, len: usize) -> Result<Vec<u8>> {
        // There is room for one byte more only if the stream ends, with the right checksum.
        let data = self.inflate_start(file, offset, len + 1)?;
        if data.len() == len { Ok(data) } else { Err(ObjectError::Damaged("the size of an object")) }
    }

    /// Returns the first `len` bytes of the zlib stream at `offset`, or all if it has fewer.
    pub(super) fn inflate_start(&self, file: Ino, offset: u64, len: usize) -> Result<Vec<u8>> {
        let mut stream = Decompress::new(true);
        let mut data = vec![0; len];
        while let Some(rest) = data.get_mut(stream.total_out() as usize..).filter(|rest| !rest.is_empty()) {
            let progress = stream.total_in() + stream.total_out();
            let input =
                self.read(file, offset + stream.total_in(), rest.len().clamp(MIN_CHUNK_BYTES, MAX_CHUNK_BYTES))?;
            match stream.decompress(&input, rest, FlushDecompress::None) {
                Ok(Status::StreamEnd) => break,
                Ok(_) if stream.total_in() + stream.total_out() > progress => {}
                _ => return Err(ObjectError::Damaged("the compressed data of an object")),
            }
        }
        data.truncate(stream.total_out() as usize);
        Ok(data)
    }
}
