//! Coverage-guided fuzz targets for the parsers of Nexus. See docs/internals/fuzzing.md.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a target reports a defect by panicking")]

mod git;
pub mod targets;
#[cfg(test)]
mod tests;

use std::fmt::Debug;
use std::path::Path;

use nexus_kernel::Result;

/// Defines libFuzzer's entry points for a module of [`targets`].
#[macro_export]
macro_rules! main {
    ($name:ident) => {
        libfuzzer_sys::fuzz_target!(init: $crate::write_seeds($crate::targets::$name::seeds), |input: &[u8]| {
            $crate::targets::$name::run(input);
        });
    };
}

/// Writes a target's seeds into the directory `NEXUS_FUZZ_CORPUS`, if that is set.
pub fn write_seeds(seeds: fn() -> Vec<Vec<u8>>) {
    let Some(corpus) = std::env::var_os("NEXUS_FUZZ_CORPUS") else { return };
    for (number, seed) in seeds().iter().enumerate() {
        std::fs::write(Path::new(&corpus).join(format!("seed-{number}")), seed).unwrap();
    }
}

/// Decodes `input`, and asserts that the value survives being encoded and decoded again. The bytes may differ, since a
/// value can have several encodings.
fn round_trip<T: PartialEq + Debug, B: AsRef<[u8]>>(
    input: &[u8],
    decode: impl Fn(&[u8]) -> Result<T>,
    encode: impl Fn(&T) -> Result<B>,
) -> Option<T> {
    decode(input).ok().inspect(|value| assert_eq!(decode(encode(value).unwrap().as_ref()).as_ref(), Ok(value)))
}

/// Replaces the last four bytes with the big-endian CRC-32C of the others.
fn seal_trailer(bytes: &mut [u8]) {
    if let Some((body, crc)) = bytes.split_last_chunk_mut() {
        *crc = crc32c::crc32c(body).to_be_bytes();
    }
}
