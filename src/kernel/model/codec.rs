//! The encoding of stored values: a format byte followed by postcard.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};

/// The format byte that this build writes. Values with another format byte are rejected.
pub(super) const VALUE_FORMAT: u8 = 1;

/// Values up to this length are encoded on the stack, and so need only one allocation.
const STACK_BUFFER_BYTES: usize = 128;

/// Encodes a value.
pub fn encode<T: Serialize>(value: &T) -> Result<Bytes> {
    let mut short = [0; STACK_BUFFER_BYTES];
    let (format, rest) = short.split_at_mut(1);
    format.fill(VALUE_FORMAT);
    if let Ok(used) = postcard::to_slice(value, rest) {
        let len = 1 + used.len();
        return Ok(Bytes::copy_from_slice(short.get(..len).unwrap_or_default()));
    }
    let mut out = Vec::with_capacity(2 * STACK_BUFFER_BYTES);
    out.push(VALUE_FORMAT);
    postcard::to_extend(value, &mut out).map_err(|error| Error::Io(format!("cannot encode a value: {error}")))?;
    Ok(out.into())
}

/// Decodes exactly one value of a known format. `what` names the value in error messages.
pub fn decode<T: DeserializeOwned>(what: &str, bytes: &[u8]) -> Result<T> {
    decode_borrowed(what, bytes)
}

/// Decodes a value that borrows from `bytes`.
pub(super) fn decode_borrowed<'a, T: Deserialize<'a>>(what: &str, bytes: &'a [u8]) -> Result<T> {
    match bytes.split_first() {
        Some((&VALUE_FORMAT, rest)) => match postcard::take_from_bytes(rest) {
            Ok((value, [])) => Ok(value),
            Ok((_, more)) => Err(Error::Corrupt(format!("{what}: {} trailing bytes", more.len()))),
            Err(error) => Err(Error::Corrupt(format!("{what}: {error}"))),
        },
        Some((format, _)) => Err(Error::UnknownVersion(format!("{what}: unknown value format {format}"))),
        None => Err(Error::Corrupt(format!("{what}: empty value"))),
    }
}
