//! The header block of ustar, with GNU's additions.

use std::io;
use std::ops::Range;

use super::{BLOCK_BYTES, invalid};

pub(super) const NAME: Range<usize> = 0..100;
pub(super) const MODE: Range<usize> = 100..108;
pub(super) const UID: Range<usize> = 108..116;
pub(super) const GID: Range<usize> = 116..124;
pub(super) const SIZE: Range<usize> = 124..136;
pub(super) const MTIME: Range<usize> = 136..148;
const CHECKSUM: Range<usize> = 148..156;
pub(super) const TYPE: Range<usize> = 156..157;
pub(super) const LINK: Range<usize> = 157..257;
const MAGIC: Range<usize> = 257..265;
pub(super) const MAJOR: Range<usize> = 329..337;
pub(super) const MINOR: Range<usize> = 337..345;
const PREFIX: Range<usize> = 345..500;
/// The pairs of offset and length in a GNU sparse header, followed by a byte that says whether more follow.
pub(super) const GNU_RANGES: Range<usize> = 386..483;
pub(super) const GNU_REAL_SIZE: Range<usize> = 483..495;
/// The same list as [`GNU_RANGES`], in each further block.
pub(super) const GNU_MORE_RANGES: Range<usize> = 0..505;

const USTAR: &[u8] = b"ustar\x0000";

/// One block.
pub(crate) struct Header(pub [u8; BLOCK_BYTES as usize]);

impl Header {
    pub(super) const ZERO: Header = Header([0; BLOCK_BYTES as usize]);

    pub(super) fn is_zero(&self) -> bool {
        self.0 == Header::ZERO.0
    }

    pub(super) fn bytes(&self, field: Range<usize>) -> &[u8] {
        self.0.get(field).unwrap_or_default()
    }

    pub(super) fn text(&self, field: Range<usize>) -> &[u8] {
        until_nul(self.bytes(field))
    }

    pub(super) fn type_flag(&self) -> u8 {
        self.bytes(TYPE).first().copied().unwrap_or_default()
    }

    pub(super) fn path(&self) -> Vec<u8> {
        // GNU's format keeps other fields in place of the prefix. Some programs leave the version blank.
        match self.text(PREFIX) {
            prefix if prefix.is_empty() || self.text(MAGIC) != until_nul(USTAR) => self.text(NAME).to_vec(),
            prefix => [prefix, b"/", self.text(NAME)].concat(),
        }
    }

    pub(super) fn number<T: TryFrom<i128>>(&self, field: Range<usize>) -> io::Result<T> {
        parse_number(self.bytes(field))
    }

    /// Old programs summed signed bytes.
    pub(super) fn has_valid_checksum(&self) -> bool {
        let sums = [self.sum(i64::from), self.sum(|byte| byte.cast_signed().into())];
        self.number(CHECKSUM).is_ok_and(|stored: i64| sums.contains(&stored))
    }

    fn sum(&self, value: fn(u8) -> i64) -> i64 {
        self.0.iter().enumerate().map(|(at, byte)| value(if CHECKSUM.contains(&at) { b' ' } else { *byte })).sum()
    }

    /// Stores as much of `text` as fits, and returns whether that is all of it.
    pub(super) fn set_text(&mut self, field: Range<usize>, text: &[u8]) -> bool {
        let fits = text.len() <= field.len();
        self.0.get_mut(field).unwrap_or_default().iter_mut().zip(text).for_each(|(to, from)| *to = *from);
        fits
    }

    /// Stores a number, or zero if it does not fit, and returns whether it fits.
    pub(super) fn set_number(&mut self, field: Range<usize>, number: u64) -> bool {
        let digits = field.len() - 1;
        let fits = number >> (3 * digits) == 0;
        self.set_text(field, format!("{:0digits$o}", if fits { number } else { 0 }).as_bytes());
        fits
    }

    /// Adds the magic number and the checksum.
    pub(super) fn seal(&mut self) {
        self.set_text(MAGIC, USTAR);
        self.set_text(CHECKSUM, format!("{:06o}\0 ", self.sum(i64::from)).as_bytes());
    }
}

/// Whether `block` is a header.
pub(crate) fn is_header(block: &[u8]) -> bool {
    block.try_into().is_ok_and(|block| Header(block).has_valid_checksum())
}

pub(super) fn until_nul(bytes: &[u8]) -> &[u8] {
    bytes.split(|byte| *byte == 0).next().unwrap_or_default()
}

/// Parses a field of at most 12 bytes: octal text, or after a set top bit a big-endian two's complement number.
pub(super) fn parse_number<T: TryFrom<i128>>(field: &[u8]) -> io::Result<T> {
    let number = match field {
        [first @ 0x80..=0xff, rest @ ..] => {
            let top = i128::from((first << 1).cast_signed() >> 1);
            Some(rest.iter().fold(top, |number, byte| number << 8 | i128::from(*byte)))
        }
        _ => (until_nul(field).trim_ascii().iter().take_while(|byte| **byte != b' '))
            .try_fold(0, |number: i128, digit| Some(number * 8 + i128::from(char::from(*digit).to_digit(8)?))),
    };
    number.and_then(|number| T::try_from(number).ok()).ok_or_else(|| invalid("a header has an invalid number"))
}
