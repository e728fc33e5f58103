//! Combines the CRC-32C checksums of two consecutive byte ranges.
//!
//! The `crc32c` crate rebuilds its matrices on every such call, which takes longer than a small write.

/// The CRC-32C polynomial without x³². In all values here the highest bit is the coefficient of x⁰.
const CASTAGNOLI: u32 = 0x82f6_3b78;

/// The factors that shift a checksum by 1, 2, 4, ... bytes: x⁸, x¹⁶, x³², ...
static SHIFTS: std::sync::LazyLock<Vec<u32>> = std::sync::LazyLock::new(|| {
    std::iter::successors(Some(1 << (31 - 8)), |shift| Some(product(*shift, *shift))).take(64).collect()
});

/// Returns the checksum of a concatenation, given the checksums of both parts and the length of the second.
pub fn combine(first: u32, second: u32, len: u64) -> u32 {
    let shifts = SHIFTS.iter().enumerate().filter(|(bit, _)| len >> bit & 1 == 1);
    shifts.fold(first, |crc, (_, shift)| product(crc, *shift)) ^ second
}

/// Multiplies two polynomials modulo [`CASTAGNOLI`], using Horner's rule.
fn product(a: u32, b: u32) -> u32 {
    (0..32).fold(0, |crc, bit| (crc >> 1) ^ ((crc & 1) * CASTAGNOLI) ^ ((a >> bit & 1) * b))
}

#[cfg(test)]
mod tests {
    use crc32c::{crc32c, crc32c_combine};
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn combine_equals_the_checksum_of_the_concatenation() {
        let bytes: Vec<u8> = (0..70_000u32).map(|at| (at % 251) as u8).collect();
        for at in [0, 1, 4464, 65_904, 69_999, 70_000] {
            let (first, second) = bytes.split_at(at);
            assert_eq!(combine(crc32c(first), crc32c(second), second.len() as u64), crc32c(&bytes), "split at {at}");
        }
        assert_eq!(combine(7, 9, u32::MAX.into()), crc32c_combine(7, 9, u32::MAX as usize));
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn combine_matches_the_reference_implementation(first: u32, second: u32, len in 1..=u32::MAX) {
            prop_assert_eq!(combine(first, second, len.into()), crc32c_combine(first, second, len as usize));
        }
    }
}
