//! A bounds-checked decoder for protocol structures.

use crate::protocol::request::ParseError;

/// Consumes values from the front of a byte slice, in native byte order as Linux writes them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    /// Starts at the beginning of `bytes`.
    pub(crate) fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader { rest: bytes }
    }

    /// The bytes that have not been consumed.
    pub(super) fn rest(self) -> &'a [u8] {
        self.rest
    }

    /// The next `len` bytes.
    pub(super) fn bytes(&mut self, len: usize) -> Result<&'a [u8], ParseError> {
        let (taken, rest) = self.rest.split_at_checked(len).ok_or(ParseError::Short)?;
        self.rest = rest;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], ParseError> {
        let (taken, rest) = self.rest.split_first_chunk::<N>().ok_or(ParseError::Short)?;
        self.rest = rest;
        Ok(*taken)
    }

    /// The next 16 bits.
    pub(super) fn u16(&mut self) -> Result<u16, ParseError> {
        Ok(u16::from_ne_bytes(self.array()?))
    }

    /// The next 32 bits.
    pub(crate) fn u32(&mut self) -> Result<u32, ParseError> {
        Ok(u32::from_ne_bytes(self.array()?))
    }

    /// The next 64 bits.
    pub(crate) fn u64(&mut self) -> Result<u64, ParseError> {
        Ok(u64::from_ne_bytes(self.array()?))
    }

    /// Skips `len` bytes.
    pub(super) fn skip(&mut self, len: usize) -> Result<(), ParseError> {
        self.bytes(len).map(drop)
    }

    /// Consumes a NUL-terminated string, and returns it without the NUL.
    pub(super) fn string(&mut self) -> Result<&'a [u8], ParseError> {
        let len = self.rest.iter().position(|byte| *byte == 0).ok_or(ParseError::NoEnd)?;
        let taken = self.bytes(len)?;
        self.skip(1)?;
        Ok(taken)
    }
}
