//! The CRC-32C of two pieces in a row, from theirs. The crate that computes them builds its matrices anew for each such
//! call, which takes longer than a small write does.

/// The polynomial of CRC-32C without x³²; the highest bit stands for x⁰, as in all numbers here.
const CASTAGNOLI: u32 = 0x82f6_3b78;

/// What a checksum is multiplied by when 1, 2, 4 and so on bytes follow: x⁸, x¹⁶, x³².
static SHIFTS: std::sync::LazyLock<Vec<u32>> = std::sync::LazyLock::new(|| {
    std::iter::successors(Some(1 << (31 - 8)), |shift| Some(product(*shift, *shift))).take(64).collect()
});

/// The checksum of bytes with the checksum `first`, followed by `len` bytes with the checksum `second`.
pub fn combine(first: u32, second: u32, len: u64) -> u32 {
    let shifts = SHIFTS.iter().enumerate().filter(|(bit, _)| len >> bit & 1 == 1);
    shifts.fold(first, |sum, (_, shift)| product(sum, *shift)) ^ second
}

/// Of two polynomials, modulo [`CASTAGNOLI`], by Horner's rule.
fn product(a: u32, b: u32) -> u32 {
    (0..32).fold(0, |sum, bit| (sum >> 1) ^ ((sum & 1) * CASTAGNOLI) ^ ((a >> bit & 1) * b))
}

#[cfg(test)]
mod tests {
    use crc32c::{crc32c, crc32c_combine};

    use super::*;

    #[test]
    fn it_is_the_checksum_of_both() {
        let bytes: Vec<u8> = (0..70_000u32).map(|at| (at % 251) as u8).collect();
        for at in [0, 1, 4464, 65_904, 69_999, 70_000] {
            let (first, second) = bytes.split_at(at);
            assert_eq!(combine(crc32c(first), crc32c(second), second.len() as u64), crc32c(&bytes), "cut at {at}");
        }
        assert_eq!(combine(7, 9, u32::MAX.into()), crc32c_combine(7, 9, u32::MAX as usize));
    }
}
