//! Writes the body of a binary patch: the ids of both versions, and each version in zlib and git's base 85.

use std::io::{self, Write};

use flate2::Compression;
use flate2::write::ZlibEncoder;
use ring::digest;

use super::unwritable;
use crate::error::Result;

/// `git apply` takes a patch of less than 1 GiB, and both versions of a file grow by a quarter in it.
pub(super) const MAX_FILE_BYTES: u64 = 256 << 20;
const READ_BYTES: u64 = 1 << 20;
const LINE_BYTES: usize = 52;
const DIGITS: &[u8; 85] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz!#$%&()*+-;<=>?@^_`{|}~";
/// The id of a file that does not exist.
const NO_ID: &str = "0000000000000000000000000000000000000000";

/// One version of a regular file.
#[derive(Clone, Copy)]
pub(crate) struct Blob<'a> {
    /// `None` if the file does not exist on this side.
    pub size: Option<u64>,
    /// Returns the bytes at an offset, given their number.
    pub read: &'a dyn Fn(u64, u64) -> Result<Vec<u8>>,
}

/// Writes all that follows the header of a file's patch. The old version lets `git apply --reverse` take it.
pub(super) fn write(out: &mut dyn Write, old: Blob<'_>, new: Blob<'_>) -> Result<()> {
    writeln!(out, "index {}..{}\nGIT binary patch", old.id()?, new.id()?).map_err(unwritable)?;
    new.write_literal(out)?;
    old.write_literal(out)
}

impl Blob<'_> {
    fn size(self) -> u64 {
        self.size.unwrap_or(0)
    }

    fn read(self, mut consume: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        let mut offsets = (0..self.size()).step_by(READ_BYTES as usize);
        offsets.try_for_each(|at| consume(&(self.read)(at, READ_BYTES.min(self.size() - at))?))
    }

    /// Returns git's object id. `git apply` checks it, so it refuses a file that has changed while it was read.
    fn id(self) -> Result<String> {
        if self.size.is_none() {
            return Ok(NO_ID.to_owned());
        }
        let mut hash = digest::Context::new(&digest::SHA1_FOR_LEGACY_USE_ONLY);
        hash.update(format!("blob {}\0", self.size()).as_bytes());
        self.read(|bytes| {
            hash.update(bytes);
            Ok(())
        })?;
        Ok(hex::encode(hash.finish()))
    }

    fn write_literal(self, out: &mut dyn Write) -> Result<()> {
        writeln!(out, "literal {}", self.size()).map_err(unwritable)?;
        let mut encoder = ZlibEncoder::new(Base85Lines { out, line: Vec::new() }, Compression::fast());
        self.read(|bytes| encoder.write_all(bytes).map_err(unwritable))?;
        encoder.finish().and_then(Base85Lines::finish).map_err(unwritable)
    }
}

/// Writes lines that have a letter for their length, and five digits for every four bytes.
struct Base85Lines<'a> {
    out: &'a mut dyn Write,
    line: Vec<u8>,
}

impl Base85Lines<'_> {
    fn write_line(&mut self) -> io::Result<()> {
        let Some(length) = (b'A'..=b'Z').chain(b'a'..=b'z').take(self.line.len()).last() else { return Ok(()) };
        let mut text = vec![length];
        self.line.resize(self.line.len().next_multiple_of(4), 0);
        for word in self.line.as_chunks().0.iter().map(|bytes| u32::from_be_bytes(*bytes)) {
            text.extend((0..5).rev().filter_map(|place| DIGITS.get((word / 85u32.pow(place) % 85) as usize)));
        }
        text.push(b'\n');
        self.line.clear();
        self.out.write_all(&text)
    }

    fn finish(mut self) -> io::Result<()> {
        self.write_line()?;
        self.out.write_all(b"\n")
    }
}

impl Write for Base85Lines<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.get(..LINE_BYTES - self.line.len()).unwrap_or(bytes);
        self.line.extend_from_slice(taken);
        if self.line.len() == LINE_BYTES {
            self.write_line()?;
        }
        Ok(taken.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
