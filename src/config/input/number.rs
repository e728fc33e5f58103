//! Exact decimal numbers, the first part of every size, rate, duration and count.

use super::{clean, is_blank};

/// The reason given for a value that overflows.
pub(super) const TOO_LARGE: &str = "it is too large";

/// A non-negative number: `digits / divisor`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Decimal {
    digits: u128,
    divisor: u128,
}

impl Decimal {
    /// Splits the number off the start of `text`, and returns it with the rest. `expected` is the error for
    /// text that does not start with a number.
    pub(super) fn split<'a>(text: &'a str, expected: &'static str) -> Result<(Decimal, &'a str), &'static str> {
        if text.starts_with(['-', '−']) {
            return Err("it cannot be negative");
        }
        let text = text.strip_prefix('+').unwrap_or(text);
        let end = text.find(|c: char| !c.is_ascii_digit() && !".,_".contains(c)).unwrap_or(text.len());
        let (number, rest) = text.split_at(end);
        let number = without_separators(number)?;
        let (whole, fraction) = number.split_once('.').unwrap_or((&number, ""));
        if fraction.contains('.') || whole.is_empty() && fraction.is_empty() {
            return Err(expected);
        }
        if rest.is_empty() && fraction == "000" {
            return Err("the point may be a decimal point or a thousands separator; leave it out");
        }
        let (exponent, rest) = split_exponent(rest)?;
        let power = |exponent: usize| 10u128.checked_pow(u32::try_from(exponent).ok()?);
        let digits = format!("{whole}{fraction}").parse::<u128>().ok();
        let digits = digits.and_then(|digits| digits.checked_mul(power(exponent)?)).ok_or(TOO_LARGE)?;
        let divisor = power(fraction.len()).ok_or("it has too many digits")?;
        Ok((Decimal { digits, divisor }, rest.trim_start_matches(is_blank)))
    }

    /// Whether it has no fractional part.
    pub(super) fn is_whole(self) -> bool {
        self.digits.is_multiple_of(self.divisor)
    }

    /// The product with `unit`, rounded down.
    pub(super) fn times(self, unit: u128) -> Result<u128, &'static str> {
        Ok(self.digits.checked_mul(unit).ok_or(TOO_LARGE)? / self.divisor)
    }
}

/// Removes thousands separators, and turns a decimal comma into a point.
fn without_separators(number: &str) -> Result<String, &'static str> {
    let number = number.replace('_', "");
    let (whole, has_point) = number.split_once('.').map_or((number.as_str(), false), |(whole, _)| (whole, true));
    let groups: Vec<usize> = whole.split(',').map(str::len).collect();
    match groups.as_slice() {
        [_] if !number.contains(',') => Ok(number),
        [(1..), 1 | 2] if !has_point => Ok(number.replace(',', ".")),
        [1..=3, rest @ ..]
            if rest.iter().all(|digits| *digits == 3)
                && rest.len() + usize::from(has_point) > 1
                && rest.len() == number.matches(',').count() =>
        {
            Ok(number.replace(',', ""))
        }
        _ => Err("the comma may be a decimal comma or a thousands separator; use a point, or leave it out"),
    }
}

/// Splits off an exponent such as `e6`. An `E` without digits is a unit.
fn split_exponent(text: &str) -> Result<(usize, &str), &'static str> {
    let Some(after) = text.strip_prefix(['e', 'E']) else { return Ok((0, text)) };
    let after = after.strip_prefix('+').unwrap_or(after);
    match after.split_at(after.find(|c: char| !c.is_ascii_digit()).unwrap_or(after.len())) {
        ("", _) => Ok((0, text)),
        (digits, rest) => Ok((digits.parse().map_err(|_| TOO_LARGE)?, rest)),
    }
}

/// Parses a whole number: `8`, `1_000`, `1e3`.
pub fn count(text: &str) -> Result<u64, String> {
    const EXPECTED: &str = "expected a whole number";
    let parsed = Decimal::split(clean(text), EXPECTED).and_then(|(number, rest)| {
        if !rest.is_empty() || !number.is_whole() {
            return Err(EXPECTED);
        }
        u64::try_from(number.times(1)?).map_err(|_| TOO_LARGE)
    });
    parsed.map_err(|why| format!("invalid number {text:?}: {why}"))
}
