//! Sizes in bytes, and rates in bytes or bits per second.

use super::number::{Decimal, TOO_LARGE};
use super::{clean, strip_suffix_ignore_case};

const EXPECTED_SIZE: &str = "expected a number and a unit, such as 512M or 1.5G";
const EXPECTED_RATE: &str = "expected bytes or bits per second, such as 10M, 10 MiB/s or 100Mbit/s";
const BITS_OR_BYTES: &str = "the unit may mean bits or bytes; write it like 100Mbit/s for bits, or 100MB/s for bytes";

/// The letter, decimal name and binary name of each unit prefix, in rising order.
const PREFIXES: [[&str; 3]; 6] = [
    ["k", "kilo", "kibi"],
    ["m", "mega", "mebi"],
    ["g", "giga", "gibi"],
    ["t", "tera", "tebi"],
    ["p", "peta", "pebi"],
    ["e", "exa", "exbi"],
];

/// Ways to write "per second". The last two are how `store ls` prints limits.
const PER_SECOND: [&str; 8] = ["/s", "/sec", "/second", "ps", "per second", "a second", "a second up", "a second down"];

/// A unit, taken apart.
struct Unit {
    /// 0 without a prefix, 1 for K, 2 for M, and so on.
    power: u32,
    /// Whether the prefix says that it is binary, as `Mi` does.
    is_binary: bool,
    /// Whether it is spelled out as bits.
    is_bits: bool,
}

impl Unit {
    fn parse(text: &str) -> Option<Unit> {
        let text = text.to_ascii_lowercase();
        let (prefix, base) = ["bytes", "byte", "bits", "bit", "b", ""]
            .into_iter()
            .find_map(|base| Some((text.strip_suffix(base)?, base)))?;
        let is_bits = base.starts_with("bit");
        if prefix.is_empty() {
            return Some(Unit { power: 0, is_binary: false, is_bits });
        }
        PREFIXES.iter().zip(1..).find_map(|([letter, decimal, binary], power)| {
            let is_binary = prefix == *binary || prefix.strip_suffix('i') == Some(letter);
            (is_binary || prefix == *letter || prefix == *decimal).then_some(Unit { power, is_binary, is_bits })
        })
    }

    /// So many of this unit, in bytes. Bytes have binary prefixes; bits have decimal ones, as line speeds do.
    fn bytes(&self, number: Decimal) -> Result<u64, &'static str> {
        if self.power == 0 && !number.is_whole() {
            return Err("a fraction needs a unit, as in 1.5G");
        }
        let base: u128 = if self.is_bits && !self.is_binary { 1000 } else { 1024 };
        let amount = number.times(base.pow(self.power))?;
        u64::try_from(if self.is_bits { amount / 8 } else { amount }).map_err(|_| TOO_LARGE)
    }
}

/// Parses a size, in bytes: `64M`, `1.5G`, `256 MiB`, `512Mi`, `1048576`. All units are binary.
pub fn size(text: &str) -> Result<u64, String> {
    let parsed = Decimal::split(clean(text), EXPECTED_SIZE)
        .and_then(|(number, unit)| Unit::parse(unit).filter(|unit| !unit.is_bits).ok_or(EXPECTED_SIZE)?.bytes(number));
    parsed.map_err(|why| format!("invalid size {text:?}: {why}"))
}

/// Parses a rate, in bytes per second: `10M`, `10 MiB/s`, `100Mbit/s`, `100Mbps`.
pub fn rate(text: &str) -> Result<u64, String> {
    parse_rate(clean(text)).map_err(|why| format!("invalid rate {text:?}: {why}"))
}

fn parse_rate(text: &str) -> Result<u64, &'static str> {
    let (number, rest) = Decimal::split(text, EXPECTED_RATE)?;
    let stripped = PER_SECOND.iter().find_map(|suffix| strip_suffix_ignore_case(rest, suffix));
    let (name, suffix) = rest.split_at(stripped.map_or(rest.len(), str::len));
    let name = name.trim_end();
    let mut unit = Unit::parse(name).ok_or(EXPECTED_RATE)?;
    // Only the case of a lone `b` tells bits from bytes, so it counts only where the writer minded case.
    if name.ends_with('b') {
        let minds_case = name.starts_with(|c: char| c.is_ascii_uppercase());
        unit.is_bits = match (minds_case, unit.is_binary, suffix) {
            (_, false, "ps") => true,
            (true, false, suffix) if !suffix.is_empty() => true,
            (false, _, "") | (false, true, _) => false,
            _ => return Err(BITS_OR_BYTES),
        };
    } else if !unit.is_bits && suffix.eq_ignore_ascii_case("ps") && !(name.ends_with('B') && suffix == "ps") {
        return Err(BITS_OR_BYTES);
    }
    unit.bytes(number)
}
